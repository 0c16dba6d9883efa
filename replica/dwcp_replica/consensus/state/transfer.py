"""What a state transfer has asked for and still lacks. transfer/state_transfer.py runs it."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from itertools import islice
from typing import Final

from dwcp.wire.chain import Certificate
from dwcp_replica.consensus.state_ranges import page_span
from dwcp_runtime.wire.state import StateChunk, StatePage, StateRange

SAVE_BYTES: Final = 4 * 1024 * 1024
"""After this many written bytes, the progress is saved."""


@dataclass(frozen=True, slots=True)
class PartsRequest:
    """The numbers of the parts that one member was asked for, and when."""

    since_ms: int
    root: bool
    pages: tuple[int, ...]
    ranges: tuple[int, ...]


class StateTransfer:
    """A running transfer to the state of `certificate`.

    Invariants:

    - A missing part stays in `root`, `pages` or `ranges` until some member has sent it.
      So a late answer can be checked, and a liar cannot make a part disappear.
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
        """True if the root is missing."""
        self.pages: dict[int, bytes] = {}
        """The hashes of the missing pages, by number."""
        self.ranges: dict[int, StateRange] = {}
        """The missing ranges, by number."""
        self.asked: dict[int, PartsRequest] = {}
        self.liars = set(liars)
        """The members that sent an invalid part."""
        self.received_bytes = 0
        self._unsaved_bytes = 0

    @property
    def left(self) -> int:
        """The number of parts that are known to be missing."""
        return self.root + len(self.pages) + len(self.ranges)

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

    def ask(self, member: int, count: int, now_ms: int) -> PartsRequest | None:
        """Assign up to `count` parts to a member, if there are any that nobody is asked for.

        Ranges go first, which keeps their list short. A member gets at most one page, because
        aligning a page can mean reading all its records.
        """
        assert member not in self.asked, "one request for each member"
        others = self.asked.values()
        root = self.root and not any(request.root for request in others)
        free = (
            number
            for number in reversed(self.ranges)
            if not any(number in request.ranges for request in others)
        )
        ranges = tuple(islice(free, count))
        free = (
            number
            for number in reversed(self.pages)
            if not any(number in request.pages for request in others)
        )
        pages = tuple(islice(free, int(len(ranges) < count)))
        if root or pages or ranges:
            self.asked[member] = PartsRequest(now_ms, root, pages, ranges)
        return self.asked.get(member)

    def cancel(self, member: int) -> None:
        """End a member's request, so that others are asked for the parts that are still missing."""
        self.asked.pop(member, None)

    def missing_of(self, answer: StateChunk) -> StateChunk:
        """An answer without the parts that are not needed, because others were quicker."""
        pages = tuple(page for page in answer.pages if page.number in self.pages)
        ranges = tuple(part for part in answer.ranges if part.number in self.ranges)
        root = answer.root if self.root else b""
        return StateChunk(answer.index, answer.state, root, pages, ranges)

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
