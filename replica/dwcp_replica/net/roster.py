"""The peers of this replica: which may connect, and which it dials.

Peer numbers come from the engine (`Replica.peers`) and stay the same across epochs. There are three
kinds of peers: members of the current record, learners that an order has admitted since, and
former members. Members and learners are always dialed. Former members are dialed until a quorum has
the epoch's start (`settle`). After that they are dialed only while they are connected to us, so
that one that was offline learns of its removal. Later epochs do not change that.

A member that was just removed is *leaving*: for a short time, it may hand its documents over.

A member that rotates its key has two numbers for a while. It keeps its certificate, and is dialed
under its current number.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Sequence

from dwcp.wire.documents.gossip import Claim, ImagePart
from dwcp.wire.documents.operations import SyncMessage
from dwcp.wire.epoch_chain import RecordsPage
from dwcp.wire.records import EpochRecord, Member
from dwcp_replica.net.hello import LocalMember
from dwcp_runtime.wire.epochs import History
from dwcp_runtime.wire.gossip import PeerFrame
from dwcp_runtime.wire.peer import Status
from dwcp_runtime.wire.state import StableCheckpoint, StateChunk


class Roster:
    """Peers and their roles, by number. `local` is this replica."""

    def __init__(self, local: LocalMember, record: EpochRecord) -> None:
        self.local = local
        self.members: tuple[Member, ...] = ()
        self.leaving: set[int] = set()
        self._numbers: dict[bytes, int] = {}
        self._current: frozenset[int] = frozenset()
        self._former: frozenset[int] = frozenset()
        self._retired: frozenset[int] = frozenset()
        self._aliases: frozenset[int] = frozenset()
        self._accounts: dict[int, int] = {}
        self.set_peers(record.members)
        self.enter(local, record)

    def set_peers(self, members: Sequence[Member]) -> None:
        """Update the list of peers. It only grows, but addresses may change."""
        self.members = tuple(members)
        self._numbers = {member.identity: n for n, member in enumerate(members)}
        self._find_aliases()
        self._find_accounts()

    def enter(self, local: LocalMember, record: EpochRecord) -> None:
        """Switch to a new record. Peers that it does not list become former members."""
        self.local = local
        current = {self._numbers[m.identity] for m in record.members if m.identity in self._numbers}
        self._current = frozenset(current)
        self._former = frozenset(self._numbers.values()) - self._current
        self._retired -= self._current
        self._find_aliases()
        self._find_accounts()

    def set_learning(self, number: int, *, may_learn: bool) -> bool:
        """Make a former peer a learner again, or retire a learner. True if that is a change."""
        if number in self._current or may_learn != self.is_former(number):
            return False
        self._former ^= {number}
        self._retired = self._retired - {number} if may_learn else self._retired | {number}
        return True

    def _find_aliases(self) -> None:
        """A non-member with a member's certificate is that member under another key."""
        current = {(self.members[n].name, self.members[n].certificate) for n in self._current}
        self._aliases = frozenset(
            n
            for n, member in enumerate(self.members)
            if n not in self._current and (member.name, member.certificate) in current
        )

    def _find_accounts(self) -> None:
        """A name is that of the site, followed by a number (`site_rules.names_problem`)."""
        first: dict[str, int] = {}
        self._accounts = {
            n: first.setdefault(member.name.rpartition("-")[0], n)
            for n, member in enumerate(self.members)
            if self.local.has_sites and n not in self._current
        }

    def account(self, number: int) -> int:
        """The peer whose limits this one uses. A site's learners and former members share one."""
        return self._accounts.get(number, number)

    def displaces(self, new: int, old: int) -> bool:
        """True if a connection of the peer `new` ends that of `old`.

        A site can collect any number of former keys, so only one that is retired stays connected.
        """
        return new == old or (self.is_retired(old) and self.account(new) == self.account(old))

    def settle(self) -> None:
        """A quorum has the start of the epoch, so former members are no longer needed."""
        self._retired = self._former

    def number_of(self, identity: bytes) -> int | None:
        """The number of the peer with this key; None if the key is unknown."""
        return self._numbers.get(identity)

    def name(self, number: int) -> str:
        """A peer's name, for logs."""
        known = 0 <= number < len(self.members)
        return self.members[number].name if known else f"stranger {number}"

    def is_member(self, number: int) -> bool:
        """True for a member of the current record."""
        return number in self._current

    def is_alias(self, number: int) -> bool:
        """True for another key of a current member."""
        return number in self._aliases

    def is_former(self, number: int) -> bool:
        """True for a former member, or a learner that never joined."""
        return number in self._former

    def is_retired(self, number: int) -> bool:
        """True for a former member that is no longer needed. It may only learn of its removal."""
        return number in self._retired and number not in self.leaving

    def is_denied(self, number: int, message: PeerFrame) -> bool:
        """True if this peer was removed, and may no longer send this."""
        # Old members serve the new ones until a quorum is ready (epochs.md, Changing members).
        # But they get no data, not even for a moment after each restart of this member. A Status
        # still passes, because the answer tells its sender that it was removed.
        if number not in self._former or isinstance(message, Status):
            return False
        if isinstance(message, SyncMessage | Claim | ImagePart):
            return number not in self.leaving
        is_answer = isinstance(message, RecordsPage | History | StableCheckpoint | StateChunk)
        return number in self._retired or not is_answer

    def others(self) -> Iterable[int]:
        """All numbers but our own."""
        mine = self.local.signer.public_key
        return (n for n, m in enumerate(self.members) if m.identity != mine)

    def dialed(self, inbound: Container[int]) -> list[int]:
        """The peers to dial. `inbound` are those that are connected to us."""
        candidates = (n for n in self.others() if n not in self._aliases)
        return [n for n in candidates if n in inbound or n not in self._retired]
