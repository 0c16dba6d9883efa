"""Election certificates: who may lead a term, and after which entry it starts (epochs.md, EC).

For a PBFT view, the certificate is a quorum of VIEW-CHANGEs, and `recover` computes the start from
them. For a Raft term, it is a quorum of identical votes, which name the start. The first term of an
epoch needs no certificate. If a chain contains entries of a term, the first of them must follow the
start in such a certificate.

VIEW-CHANGEs name earlier certificates by their digest, so that certificates are not nested. Missing
ones are fetched.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Protocol

from dwcp.wire.chain import Certificate, EntryHeader
from dwcp.wire.constants import IN_FLIGHT_MAX, VIEW_CHANGE_HEADERS_MAX
from dwcp.wire.records import EpochRecord
from dwcp.wire.signing import Scope
from dwcp_replica.consensus.log.certificates import Membership
from dwcp_replica.consensus.log.chain import LogBranch, Point
from dwcp_replica.consensus.log.limits import window
from dwcp_replica.consensus.log.recover_rule import Statement, recover
from dwcp_runtime.wire.log import ElectionRef
from dwcp_runtime.wire.peer import AnyElection, TermStart, ViewChange, VoteCertificate, VoteRequest

HEADER_BYTES = 192
"""The approximate size of a header in a message."""

Starts = Mapping[bytes, tuple[AnyElection, Point]]
"""Verified election certificates by digest, each with the start of its term."""


class InvalidError(Exception):
    """The statement is not valid. The argument is a fixed word."""


class MissingElectionsError(Exception):
    """The statement may be valid, but these certificates have to be fetched first."""

    def __init__(self, digests: tuple[bytes, ...], starts: tuple[TermStart, ...]) -> None:
        super().__init__(f"election certificates are not held: {digests} {starts}")
        self.digests = digests
        self.starts = starts


def size_bytes(election: AnyElection) -> int:
    """The approximate size of a certificate in a message."""
    if isinstance(election, VoteCertificate):
        return (len(election.votes) + 1) * HEADER_BYTES
    headers = sum(len(c.log) + len(c.branch) + 16 for c in election.changes)
    return headers * HEADER_BYTES


def statement(membership: Membership, change: ViewChange, starts: Starts) -> Statement:
    """Check all signatures and links of a VIEW-CHANGE, and return the log that it states.

    Raises InvalidError, or MissingElectionsError if certificates have to be fetched first.
    """
    return shown_statement(membership, change, change.view, starts)


class SignedLog(Protocol):
    """The common fields of a VIEW-CHANGE and a SEAL."""

    @property
    def epoch(self) -> int: ...  # noqa: D102
    @property
    def checkpoint(self) -> Certificate | None: ...  # noqa: D102
    @property
    def log(self) -> tuple[EntryHeader, ...]: ...  # noqa: D102
    @property
    def prepared(self) -> Certificate | None: ...  # noqa: D102
    @property
    def branch(self) -> tuple[EntryHeader, ...]: ...  # noqa: D102
    @property
    def elections(self) -> tuple[ElectionRef, ...]: ...  # noqa: D102
    @property
    def member(self) -> int: ...  # noqa: D102
    @property
    def sig(self) -> bytes: ...  # noqa: D102
    def signing_bytes(self, scope: Scope) -> bytes: ...  # noqa: D102


def shown_statement(
    membership: Membership, shown: SignedLog, below_view: int, starts: Starts
) -> Statement:
    """Check a VIEW-CHANGE or a SEAL.

    All terms in it must be below `below_view`. See `statement`.
    """
    # Terms of different epochs cannot be compared. An old log with a high term would beat every log
    # of this epoch in `recover` (epochs.md, Chain).
    if shown.epoch != membership.record.epoch:
        raise InvalidError("epoch")
    # Statements are passed on inside NEW-VIEWs and slot proposals. Without the signature, a lying
    # primary could write the whole quorum itself, and leave out a final entry (Castro and Liskov
    # 1999, §4.4).
    if not membership.signed(shown.member, shown.signing_bytes(membership.scope), shown.sig):
        raise InvalidError("signature")
    headers = (*shown.log, *shown.branch)
    terms = {header.term for header in headers}
    # Each header costs a signature check, and each reference may cause a fetch. A term needs at
    # most two references: one for the log and one for the branch.
    if len(headers) > VIEW_CHANGE_HEADERS_MAX or len(shown.elections) > 2 * len(terms):
        raise InvalidError("size")
    base = _base(membership, shown.checkpoint)
    known = _TermStarts(starts, shown.elections)
    log = _branch(membership, base, shown.log, below_view, known)
    certified = _certified(membership, shown, below_view, base, log, known)
    return Statement(log, certified, base if shown.checkpoint is not None else None)


def candidate_log(membership: Membership, request: VoteRequest, starts: Starts) -> LogBranch:
    """Check all signatures and links of the log that a candidate shows, and return it.

    Raises InvalidError, or MissingElectionsError if certificates have to be fetched first.
    """
    # Voters compare logs by their last entry. Without these checks a liar could invent a newer log,
    # win the election and overwrite a final entry (epochs.md, VOTE).
    terms = {header.term for header in request.log}
    if len(request.log) > VIEW_CHANGE_HEADERS_MAX or len(request.elections) > 2 * len(terms):
        raise InvalidError("size")
    base = _base(membership, request.checkpoint)
    known = _TermStarts(starts, request.elections)
    return _branch(membership, base, request.log, request.term, known)


class _TermStarts:
    """The known starts of terms, from certificates that are here."""

    def __init__(self, starts: Starts, named: tuple[ElectionRef, ...]) -> None:
        self._starts: dict[int, set[tuple[int, bytes]]] = {}
        for election, start in starts.values():
            self._starts.setdefault(election.view, set()).add((start.index, start.hash))
        self._verified = starts
        self._named = named

    def check(self, term: int, at: Point) -> None:
        """Raise MissingElectionsError unless `term` is known to start after `at`."""
        # The term alone is not enough. A lying leader that was properly elected could attach its
        # entries to another log than the one that its certificate names (epochs.md, EC).
        if (at.index, at.hash) in self._starts.get(term, ()):
            return
        unknown = tuple(
            ref.digest
            for ref in self._named
            if ref.term == term and ref.digest not in self._verified
        )
        raise MissingElectionsError(unknown, (TermStart(term, at.hash),))


def start_of(membership: Membership, election: AnyElection, starts: Starts) -> LogBranch:
    """Check an election certificate, and return the chain from which its term must start.

    Raises InvalidError, MissingElectionsError, or UnsafeStartError if more than f members lied.
    """
    if isinstance(election, VoteCertificate):
        return LogBranch(_voted_start(membership, election), (), ())
    # Honest members sign no VIEW-CHANGEs in a Raft epoch, so this cannot be a real certificate.
    if membership.record.protocol != "pbft":
        raise InvalidError("protocol")
    members = [change.member for change in election.changes]
    if election.epoch != membership.record.epoch:
        raise InvalidError("epoch")
    # With fewer members, or one member twice, the certificate could miss every honest member that
    # has the prepared certificate of a final entry (Castro and Liskov 1999, §4.4). Exactly a
    # quorum, in a fixed order, also limits its size and gives each set of VIEW-CHANGEs one digest.
    if len(members) != membership.quorum or members != sorted(set(members)):
        raise InvalidError("quorum")
    # A VIEW-CHANGE for an earlier view does not show what its sender voted for afterwards. A lying
    # primary could use old ones to start without the entries that have become final since.
    if any(change.view != election.view for change in election.changes):
        raise InvalidError("view")
    return recover([statement(membership, change, starts) for change in election.changes])


def _voted_start(membership: Membership, election: VoteCertificate) -> Point:
    record = membership.record
    members = [vote.member for vote in election.votes]
    if election.epoch != record.epoch:
        raise InvalidError("epoch")
    if record.protocol != "raft":
        raise InvalidError("protocol")
    # A quorum of different voters includes an honest member that has confirmed any given final
    # entry, and that member votes only for a log that contains it (Ongaro 2014, §3.6.1; epochs.md,
    # VOTE).
    if len(members) != membership.quorum or members != sorted(set(members)):
        raise InvalidError("quorum")
    # A term follows only earlier terms, and cannot start among the entries of earlier epochs, which
    # are final.
    if election.last_term >= election.view or election.last_index < record.start_index:
        raise InvalidError("start")
    # The votes name the candidate's last entry. Otherwise a liar could show a good log to win, and
    # then lead from another one (epochs.md, VOTE).
    message = election.signing_bytes(membership.scope)
    if not all(membership.signed(vote.member, message, vote.sig) for vote in election.votes):
        raise InvalidError("signature")
    return Point(election.last_index, election.last_hash, election.last_term)


def _base(membership: Membership, checkpoint: Certificate | None) -> Point:
    if checkpoint is None:
        return Point(membership.record.start_index, membership.record.start_hash, 0)
    # A chain counts as containing everything below its base. With an unproven base, or one that is
    # only prepared, a liar could pass off any log as containing the final entries (epochs.md,
    # Checkpoints).
    if checkpoint.kind != "checkpoint" or not membership.is_valid_certificate(checkpoint):
        raise InvalidError("checkpoint")
    header = checkpoint.header
    return Point(header.index, header.hash(), header.term)


def _branch(
    membership: Membership,
    base: Point,
    headers: Iterable[EntryHeader],
    below_view: int,
    known: _TermStarts,
) -> LogBranch:
    branch = LogBranch.of(base, headers)
    at = first = base
    for header, hash_ in zip(branch.headers, branch.hashes, strict=True):
        # `recover` judges a chain by its last entry. Without the links, a liar could put a real
        # header of a late term on top of a log that lacks final entries.
        if header.index != at.index + 1 or header.prev != at.hash:
            raise InvalidError("link")
        # An honest member that asks for a view has no entry of that view or a later one. Such an
        # entry would outrank all honest logs.
        if not at.term <= header.term < below_view:
            raise InvalidError("term")
        # Otherwise any member could invent entries, and displace committed ones of an honest leader
        # (epochs.md, What breaks without each rule).
        if not membership.is_valid_header(header):
            raise InvalidError("header-signature")
        # A liar can sign entries for any term that belongs to it, without ever being elected. The
        # highest term wins in `recover`, so such a log would replace final entries. The certificate
        # proves that a quorum let the term start exactly here (epochs.md, EC).
        if header.term > at.term:
            first = at
            if header.term == 1:  # the first term has no certificate except the epoch record
                _check_first_term(membership, at)
            else:
                known.check(header.term, at)
        # A lying leader can sign any number of entries of its own term, and the longest log wins.
        # Honest members stop at the high water mark, so a longer run is refused.
        if header.index > first.index + entries_max(membership.record):
            raise InvalidError("window")
        at = Point(header.index, hash_, header.term)
    return branch


def entries_max(record: EpochRecord) -> int:
    """The maximum number of entries of one leader in a statement. Honest members accept no more."""
    return window(record) + IN_FLIGHT_MAX


def is_too_long(record: EpochRecord, base: Point, headers: Iterable[EntryHeader]) -> bool:
    """True if other members would refuse a statement that shows these headers.

    Catch-up can bring this many final entries, if the checkpoints between them are missing.
    """
    first = base.index
    term = base.term
    for header in headers:
        if header.term != term:
            first = header.index - 1
            term = header.term
        if header.index > first + entries_max(record):
            return True
    return False


def _check_first_term(membership: Membership, at: Point) -> None:
    record = membership.record
    # Term 1 needs no votes, so its leader must not be free to choose where it starts (epochs.md,
    # EC).
    if (at.index, at.hash) != (record.start_index, record.start_hash):
        raise InvalidError("election")


def _certified(
    membership: Membership,
    shown: SignedLog,
    below_view: int,
    base: Point,
    log: LogBranch,
    known: _TermStarts,
) -> LogBranch | None:
    if shown.prepared is None:
        # A branch is only there to show a certificate's chain. An honest member sends none without.
        if shown.branch:
            raise InvalidError("branch-without-prepared")
        return None
    header = shown.prepared.header
    if shown.prepared.kind != "prepare" or header.term >= below_view:
        raise InvalidError("prepared")
    # A certificate decides between the chains of its term. With a forged one, a liar's chain would
    # beat the chain with the final entry (epochs.md, Recover).
    if not membership.is_valid_certificate(shown.prepared):
        raise InvalidError("prepared")
    chain = log
    if shown.branch:
        chain = _branch(membership, base, shown.branch, below_view, known)
    # `recover` may choose this chain as the start, so the chain must be shown and must really end
    # at the certified entry.
    if header.index < base.index or chain.hash_at(header.index) != header.hash():
        raise InvalidError("prepared-chain")
    return chain.prefix(header.index)


def refs_for(
    headers: Iterable[EntryHeader], starts: Starts, base_term: int
) -> tuple[ElectionRef, ...]:
    """References to the certificates that these headers need, sorted by term."""
    refs: dict[tuple[int, bytes], ElectionRef] = {}
    at_term = base_term
    for header in headers:
        if header.term != at_term and header.term > 1:
            for digest, (election, start) in starts.items():
                if election.view == header.term and start.hash == header.prev:
                    refs[(header.term, digest)] = ElectionRef(header.term, digest)
                    break
        at_term = header.term
    return tuple(refs[key] for key in sorted(refs))
