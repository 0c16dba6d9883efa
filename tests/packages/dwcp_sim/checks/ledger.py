"""Records everything that an honest member has stored and signed, to find broken promises.

A message may be sent only after everything that it depends on is on disk. And a member must never
contradict what it has signed, not even after a crash (epochs.md, Invariants). The ledger therefore
survives the member's crashes.
"""

from __future__ import annotations

import msgspec

from dwcp.wire.chain import Certificate, EntryHeader
from dwcp.wire.constants import IN_FLIGHT_MAX
from dwcp_replica.consensus.effects import (
    BaseRecord,
    CertificateRecord,
    ElectionRecord,
    EnteredRecord,
    EntryRecord,
    EvidenceRecord,
    Record,
    TermRecord,
    ViewChangeRecord,
)
from dwcp_runtime.wire.epochs import Seal
from dwcp_runtime.wire.log import DoubleVote, Entry, Equivocation, Fork
from dwcp_runtime.wire.peer import (
    Append,
    CheckpointVote,
    Commit,
    NewView,
    PeerMessage,
    Prepare,
    PrePrepare,
    ViewChange,
    Vote,
    VoteRequest,
)

Place = tuple[int, bytes]
"""An index of the log, and the hash of the entry there."""


class BrokenPromiseError(Exception):
    """The member broke a promise. The message says which one."""


Shared = tuple[set[bytes], set[Place], dict[int, bytes], set[bytes]]
"""The data that all epochs share: entries, certified positions, states by index, and proofs."""


class Ledger:
    """The promises of one member in the log of one epoch.

    `window` is how far above its checkpoint the member may vote.
    """

    def __init__(self, window: int, shared: Shared) -> None:
        self.entries, self.certified, self.states, self._evidence = shared
        self.changes: dict[int, bytes] = {}
        self.stable = 0
        self.start = 0
        self._window = window
        self._elections: set[bytes] = set()
        self._log: dict[int, tuple[bytes, int]] = {}
        self._top = 0
        self._prepared: dict[int, int] = {}
        self._committed: dict[int, int] = {}
        self._first: dict[int, int] = {}
        self.votes: dict[int, bytes] = {}
        """Raft: the member's encoded vote in each term, once it is on disk."""
        self._signed: dict[tuple[str, int, int], bytes] = {}
        self._acked: dict[tuple[int, int], bytes] = {}
        self._highest_term_asked = 0
        self._led: dict[int, int] = {}

    # --- on disk -------------------------------------------------------------------------------

    def durable(self, record: Record) -> None:
        """A record is on disk."""
        match record:
            case EntryRecord(entry):
                self._entry(entry.header)
            case EnteredRecord(_, _, Entry() as first):
                self.entries.add(first.header.hash())
            case BaseRecord(index, hash_, term, _, _):
                self._log = {index: (hash_, term)}
                self._top = index
                self.stable = max(self.stable, index)
                self.certified.add((index, hash_))
            case CertificateRecord(certificate):
                header = certificate.header
                if certificate.kind == "prepare":
                    self._prepared[header.term] = max(
                        self._prepared.get(header.term, 0), header.index
                    )
                elif certificate.kind == "checkpoint":
                    self.stable = max(self.stable, header.index)
                self._certify(header.index, header.hash())
            case ViewChangeRecord(change):
                self.changes[change.view] = msgspec.msgpack.encode(change)
            case ElectionRecord(election):
                self._elections.add(election.digest())
            case TermRecord(term, vote):
                if vote is not None:
                    self.votes[term] = msgspec.msgpack.encode(vote)
            case EvidenceRecord(proof):
                self._evidence.add(msgspec.msgpack.encode(proof))

    def _entry(self, header: EntryHeader) -> None:
        hash_ = header.hash()
        for index in range(header.index + 1, self._top + 1):
            self._log.pop(index, None)
        below = self._log.get(header.index - 1)
        if below is None or below[1] != header.term:
            self._first[header.term] = header.index
        self._top = header.index
        self._log[header.index] = (hash_, header.term)
        self.entries.add(hash_)

    def _certify(self, index: int, hash_: bytes) -> None:
        held = self._log.get(index)
        if held is None or held[0] != hash_:
            return
        while held is not None and (index, held[0]) not in self.certified:
            self.certified.add((index, held[0]))
            index -= 1
            held = self._log.get(index)

    # --- sent ------------------------------------------------------------------------------------

    def sent(self, message: PeerMessage, incarnation: int, *, mute: bool) -> None:
        """The member sends a message. Raises BrokenPromiseError if it must not."""
        if mute:  # it may forward proofs, but must not sign anything
            own = PrePrepare | Prepare | Commit | CheckpointVote | ViewChange | Vote | Append
            if isinstance(message, own):
                raise BrokenPromiseError(f"a mute replica signed {type(message).__name__}")
            return
        match message:
            case PrePrepare(entry):
                self._leads(entry.header, incarnation)
                self._require_durable(
                    entry.header.hash() in self.entries, "PRE-PREPARE", "its entry"
                )
            case NewView(election, first):
                self._require_durable(
                    election.digest() in self._elections, "NEW-VIEW", "its election"
                )
                self._require_durable(
                    first.header.hash() in self.entries, "NEW-VIEW", "its first entry"
                )
            case Prepare(header, _, _):
                self._vote("prepare", header)
                self._require_one_chain(header)
                self._require_durable(header.hash() in self.entries, "PREPARE", "its entry")
                self._require_within_window(header)
            case Commit(header, _, _):
                self._vote("commit", header)
                covered = self._prepared.get(header.term, 0) >= header.index
                before = self._committed.get(header.term, 0)
                self._committed[header.term] = max(before, header.index)
                self._require_durable(
                    covered and header.hash() in self.entries, "COMMIT", "its prepared certificate"
                )
            case ViewChange():
                self._change(message)
            case CheckpointVote(header, state, _, _):
                self._require_unique("checkpoint", 0, header.index, state)
                executed = self.states.get(header.index) == state
                self._require_durable(executed, "CHECKPOINT", "an execution with this digest")
            case Equivocation() | DoubleVote() | Fork():
                shown = msgspec.msgpack.encode(message) in self._evidence
                self._require_durable(shown, "EVIDENCE", "the proof")
            case _:
                self._raft(message, incarnation)

    def _raft(self, message: PeerMessage, incarnation: int) -> None:
        """Check the messages of the Raft driver."""
        match message:
            case Append():
                self._append(message, incarnation)
            case Vote(_, term):
                self._elects(term, msgspec.msgpack.encode(message))
            case VoteRequest(_, term, pre) if not pre:
                self._require_durable(
                    term in self.votes, "VOTE-REQUEST", "the candidate's own vote"
                )
                self._elects(term, self.votes[term])

    def _append(self, message: Append, incarnation: int) -> None:
        """Check a leader's message: the term must be allowed, and its content must be on disk.

        A leader may send an entry of its own term before its disk holds the entry, but only if its
        disk holds the term's first entry.
        """
        self._require_current_term(message.term, "APPEND")
        self._leads_in_one_incarnation(message.term, incarnation)
        for entry in message.entries:
            header = entry.header
            led = header.term == message.term and header.index > self._first.get(header.term, 2**63)
            if header.term == message.term:
                # it may leave before the checkpoint that made room for it is on disk
                self._leads(header, incarnation, early=self._window)
            self._require_durable(led or header.hash() in self.entries, "APPEND", "its entry")
        for certificate in message.certificates:
            if certificate.header.term == message.term:
                self._certifies(certificate)
        for election in message.elections:
            self._require_durable(election.digest() in self._elections, "APPEND", "its election")

    def _elects(self, term: int, encoded: bytes) -> None:
        """A member votes once in a term, stores the vote first, and never votes in a lower term."""
        self._require_durable(self.votes.get(term) == encoded, "VOTE", "itself")
        self._require_unique("vote", term, 0, encoded)
        self._require_current_term(term, "VOTE")
        self._highest_term_asked = max(self._highest_term_asked, term)

    def _require_one_chain(self, header: EntryHeader) -> None:
        """A member's acks in one term must form one growing chain."""
        below = self._acked.get((header.term, header.index - 1))
        if below is not None and below != header.prev:
            raise BrokenPromiseError(f"the ack of {header.index} does not extend the one before")
        self._acked[(header.term, header.index)] = header.hash()

    def _certifies(self, shown: Certificate) -> None:
        self._require_durable(shown.header.hash() in self.entries, "a certificate", "its entry")
        if shown.kind == "commit":
            covered = self._prepared.get(shown.header.term, 0) >= shown.header.index
            self._require_durable(covered, "a final certificate", "its prepared certificate")

    def _leads(self, header: EntryHeader, incarnation: int, early: int = 0) -> None:
        self._require_unique("append", header.term, header.index, header.hash())
        self._require_within_window(header, early)
        self._require_current_term(header.term, "PRE-PREPARE")
        self._leads_in_one_incarnation(header.term, incarnation)

    def _leads_in_one_incarnation(self, term: int, incarnation: int) -> None:
        # A restarted leader may have lost entries that it had sent. Proposing others at the same
        # indexes would be equivocation (epochs.md, Restart).
        if self._led.setdefault(term, incarnation) != incarnation:
            raise BrokenPromiseError(f"kept leading view {term} after a restart")

    def _vote(self, kind: str, header: EntryHeader) -> None:
        self._require_unique(kind, header.term, header.index, header.hash())
        self._require_current_term(header.term, kind)

    def _change(self, change: ViewChange) -> None:
        encoded = msgspec.msgpack.encode(change)
        held = self.changes.get(change.view)
        self._require_durable(held is not None, "VIEW-CHANGE", "itself")
        if held != encoded:
            raise BrokenPromiseError(f"another VIEW-CHANGE for view {change.view}")
        if change.view > self._highest_term_asked:
            self.shows_certificate(change, "VIEW-CHANGE")
        self._require_current_term(change.view, "VIEW-CHANGE")
        self._highest_term_asked = max(self._highest_term_asked, change.view)

    def shows_certificate(self, shown: ViewChange | Seal, what: str) -> None:
        """A statement must show the highest prepared certificate that the member confirmed."""
        if not self._committed:
            return
        term = max(self._committed)
        low = 0 if shown.checkpoint is None else shown.checkpoint.header.index
        prepared = (
            None
            if shown.prepared is None
            else (shown.prepared.header.term, shown.prepared.header.index)
        )
        mine = (term, self._committed[term])
        if mine[1] > low and (prepared is None or prepared < mine):
            raise BrokenPromiseError(f"{what} hides the prepared certificate of term {term}")

    def _require_unique(self, kind: str, term: int, index: int, what: bytes) -> None:
        # Two quorums share an honest member. If it signs twice, both can certify their entry.
        if self._signed.setdefault((kind, term, index), what) != what:
            raise BrokenPromiseError(f"signed two {kind}s for term {term}, index {index}")

    def _require_current_term(self, term: int, what: str) -> None:
        # The next leader relies on this member's statement. A later vote in an older term could
        # commit an entry that the statement doesn't show.
        if term < self._highest_term_asked:
            raise BrokenPromiseError(
                f"signed a {what} of view {term} after asking for {self._highest_term_asked}"
            )

    def _require_within_window(self, header: EntryHeader, early: int = 0) -> None:
        """The index must not be above the high water mark.

        The first entries of a view are always allowed, because `recover` determines their position.
        """
        first = self._first.get(header.term, self.start + 1)
        high = max(self.stable + self._window + early, first + IN_FLIGHT_MAX)
        # Without this limit, a lying leader could use up the indexes and fill the members' memory
        # (Castro and Liskov 1999, section 4.2).
        if header.index > high:
            raise BrokenPromiseError(f"index {header.index} is above the high water mark {high}")

    @staticmethod
    def _require_durable(holds: bool, what: str, by: str) -> None:
        # After a crash, the member would not know that it sent the message, and could contradict it
        # (epochs.md, On disk first).
        if not holds:
            raise BrokenPromiseError(f"{what} was sent before {by} was durable")
