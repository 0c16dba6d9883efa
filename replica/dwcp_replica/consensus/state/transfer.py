"""What a state transfer has asked for and still lacks. transfer/state_transfer.py runs it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from dwcp.wire.members.peer import Certificate
from dwcp.wire.members.state import StateChunk, StatePage, StateRange
from dwcp_replica.consensus.state_ranges import page_span

SAVE_BYTES: Final = 4 * 1024 * 1024
"""After this many written bytes, the progress is saved."""


@dataclass(frozen=True, slots=True)
class PartsRequest:
    """The parts that one member was asked for, each with its expected hash, and when."""

    since_ms: int
    root: bool
    pages: Mapping[int, bytes]
    ranges: Mapping[int, StateRange]


class StateTransfer:
    """A running transfer to the state of `certificate`.

    Invariants:

    - Each part that is known to be missing is either in `root`, `pages` or `ranges`, or in one
      request in `asked`. A member that stays silent or lies cannot make a part disappear.
    - Each expected hash comes from a verified parent. The root has none, and is checked
      against the digest in the certificate.
    - A member has at most one open request.
    """

    def __init__(self, certificate: Certificate, liars: Iterable[int] = ()) -> None:
        self.certificate = certificate
        self.index = certificate.header.index
        self.walking = False
        """True while parts are fetched: the shell has stopped executing, and some are missing."""
        self.root = False
        """True if the root is missing, and nobody is being asked for it."""
        self.pages: dict[int, bytes] = {}
        """The hashes of the pages that nobody is being asked for, by number."""
        self.ranges: dict[int, StateRange] = {}
        """The ranges that nobody is being asked for, by number."""
        self.asked: dict[int, PartsRequest] = {}
        self.liars = set(liars)
        """The members that sent an invalid part."""
        self.received_bytes = 0
        self._unsaved_bytes = 0

    @property
    def unasked(self) -> int:
        """The number of missing parts that nobody is being asked for."""
        return self.root + len(self.pages) + len(self.ranges)

    @property
    def left(self) -> int:
        """The number of parts that are known to be missing."""
        asked = sum(one.root + len(one.pages) + len(one.ranges) for one in self.asked.values())
        return self.unasked + asked

    def begin_walk(self) -> None:
        """Begin with the root."""
        self.walking = self.root = True

    def end_walk(self) -> None:
        """Note that the state is complete."""
        self.walking = False

    def want_page(self, number: int, hash_: bytes) -> None:
        """Note a page that differs from this replica's."""
        self.pages[number] = hash_

    def want_ranges(self, page: StatePage, mine: Iterable[StateRange]) -> None:
        """Note the ranges of a page that differ from this replica's."""
        pairs = enumerate(zip(page.ranges, mine, strict=True), page_span(page.number).start)
        self.ranges.update({number: wanted for number, (wanted, own) in pairs if wanted != own})

    def ask(self, member: int, count: int, now_ms: int) -> PartsRequest:
        """Assign up to `count` parts to a member.

        Ranges go first, which keeps their list short. A member gets at most one page, because
        aligning a page can mean reading all its records.
        """
        assert member not in self.asked, "one request for each member"
        ranges = dict(self.ranges.popitem() for _ in range(min(count, len(self.ranges))))
        pages = dict([self.pages.popitem()] if self.pages and len(ranges) < count else [])
        request = self.asked[member] = PartsRequest(now_ms, self.root, pages, ranges)
        self.root = False
        return request

    def cancel(self, member: int) -> None:
        """End a member's request without an answer, so that others are asked for its parts."""
        request = self.asked.pop(member)
        self.root |= request.root
        self.pages.update(request.pages)
        self.ranges.update(request.ranges)

    def complete(self, member: int, answer: StateChunk) -> None:
        """End a member's request with a verified answer. Parts that it left out are asked again."""
        self.cancel(member)
        if answer.root:
            self.root = False
        for page in answer.pages:
            del self.pages[page.number]
        for part in answer.ranges:
            del self.ranges[part.number]

    def exclude(self, member: int) -> None:
        """Note that a member sent an invalid part."""
        self.liars.add(member)

    def count_received(self, size_bytes: int) -> bool:
        """Count written bytes. Returns True if it is time to save them."""
        self.received_bytes += size_bytes
        self._unsaved_bytes += size_bytes
        is_due = self._unsaved_bytes >= SAVE_BYTES
        if is_due:
            self._unsaved_bytes = 0
        return is_due
