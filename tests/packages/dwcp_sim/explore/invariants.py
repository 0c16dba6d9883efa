"""A summary of each engine's state, and the guarantees of all members together.

No member can check these invariants of epochs.md by itself. All final entries are on one chain.
There is one certificate for each position, and one record for each epoch, which includes everything
that was final before. And every quorum of SEALs that the members could send now leads to a log with
all final entries of the epoch.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import combinations, product

from dwcp.wire.quorum import quorum
from dwcp_replica.consensus.log.chain import LogBranch, Point
from dwcp_replica.consensus.log.recover_rule import Statement, UnsafeStartError, recover
from dwcp_replica.consensus.replica import Replica
from dwcp_replica.consensus.rules.statements import shown_certificate


@dataclass(frozen=True, slots=True)
class Executed:
    """An entry that was executed, which cannot be undone.

    `by_record`: the record of a later epoch made it final, and not a certificate of its own epoch.
    """

    index: int
    epoch: int
    hash: bytes
    by_record: bool


@dataclass(frozen=True, slots=True)
class EpochStart:
    """A decided epoch record and its start."""

    epoch: int
    hash: bytes
    start_index: int
    start_hash: bytes


@dataclass(frozen=True, slots=True)
class EngineSummary:
    """A summary of an engine.

    It contains the executed entries, the epoch records, the highest prepared certificate with the
    leader of its term, and the log that the engine's SEAL states. `certified` is the prepared
    certificate's epoch, term, index and hash.
    """

    executed: tuple[Executed, ...]
    records: tuple[EpochStart, ...]
    certified: tuple[int, int, int, bytes] | None
    leader: int | None
    epoch: int
    sealed: bool
    statement: Statement


def summarize(replica: Replica, executed: Sequence[Executed]) -> EngineSummary:
    """Summarize an engine that has executed these entries."""
    core = replica._core
    certificate = core.certificates.highest_prepared
    prepared = None if certificate is None else certificate.header
    return EngineSummary(
        executed=tuple(executed),
        records=tuple(
            EpochStart(r.epoch, r.hash(), r.start_index, r.start_hash)
            for r in (one.record for one in replica.certified)
        ),
        certified=None
        if prepared is None
        else (prepared.epoch, prepared.term, prepared.index, prepared.hash()),
        leader=None if prepared is None else core.record.primary(prepared.term),
        epoch=core.record.epoch,
        sealed=core.phase.sealed,
        statement=statement_of(replica),
    )


def statement_of(replica: Replica) -> Statement:
    """The statement of this engine's SEAL, or of the one that it would send now."""
    core = replica._core
    held = core.ending.statements.get(core.me) if core.phase.sealed else None
    if held is not None:
        return held
    point = core.checkpoints.stable_point
    base = point or Point(core.record.start_index, core.record.start_hash, 0)
    log = LogBranch.of(base, [logged.header for logged in core.log.after(base.index)])
    prepared, headers = shown_certificate(core, core.checkpoints.low)
    certified = None if prepared is None else LogBranch.of(base, headers or log.headers)
    if certified is not None and prepared is not None:
        certified = certified.prefix(prepared.header.index)
    return Statement(log, certified, point)


def violated_invariant(
    n: int,
    summaries: Sequence[EngineSummary],
    lies: Sequence[EngineSummary] = (),
    liar: int | None = None,
) -> str:
    """Check the honest members among n. Returns the violated invariant, or an empty string.

    `lies` are the states of engines with the liar's key. The liar's SEAL can show any of them, or
    nothing.
    """
    violation = _chains(summaries) or _places(summaries) or _records(summaries)
    return violation or _seals(n, summaries, lies, liar)


def _chains(summaries: Sequence[EngineSummary]) -> str:
    chain: dict[int, bytes] = {}
    for one in summaries:
        for entry in one.executed:
            if chain.setdefault(entry.index, entry.hash) != entry.hash:
                return f"agreement: two entries were executed at {entry.index}"
    return ""


def _places(summaries: Sequence[EngineSummary]) -> str:
    places: dict[tuple[int, int, int], bytes] = {}
    for one in summaries:
        if one.certified is not None:
            epoch, term, index, hash_ = one.certified
            if places.setdefault((epoch, term, index), hash_) != hash_:
                return (
                    f"agreement: two prepared certificates in epoch {epoch}, term {term} at {index}"
                )
    return ""


def _records(summaries: Sequence[EngineSummary]) -> str:
    records: dict[int, EpochStart] = {}
    for begun in (one for member in summaries for one in member.records):
        if records.setdefault(begun.epoch, begun) != begun:
            return f"agreement: two records of epoch {begun.epoch}"
    for entry in (one for member in summaries for one in member.executed):
        following = records.get(entry.epoch + 1)
        if following is None:
            continue
        if entry.index > following.start_index:
            return f"final: epoch {following.epoch} starts below the final entry {entry.index}"
        if entry.index == following.start_index and entry.hash != following.start_hash:
            return f"final: epoch {following.epoch} starts on another chain"
    return ""


def _seals(
    n: int, summaries: Sequence[EngineSummary], lies: Sequence[EngineSummary], liar: int | None
) -> str:
    """Check every possible quorum of SEALs: none may lose entries that must be kept.

    These are final entries, and those certified under an honest leader. Once the next record is
    decided, only the SEALs in it count, and entries that it drops are lost legitimately.
    """
    for epoch in sorted({one.epoch for one in summaries}):
        honest = [one.statement for one in summaries if one.epoch == epoch]
        lying = [one.statement for one in lies if one.epoch == epoch]
        lying += [Statement(s.log.prefix(s.log.base.index), None, s.checkpoint) for s in honest[:1]]
        promised = {
            Point(entry.index, entry.hash, 0)
            for one in summaries
            for entry in one.executed
            if entry.epoch == epoch and not entry.by_record
        }
        if all(one.epoch <= epoch for one in summaries):
            promised |= _committed(summaries, epoch, liar)
        for chosen in _choices(honest, lying, quorum(n)) if promised else ():
            if not _extends(chosen, promised):
                return f"final: a quorum of SEALs of epoch {epoch} loses what was promised"
    return ""


def _committed(summaries: Sequence[EngineSummary], epoch: int, liar: int | None) -> set[Point]:
    """Entries with a prepared certificate from a term that an honest member led."""
    return {
        Point(one.certified[2], one.certified[3], 0)
        for one in summaries
        if one.certified is not None and one.certified[0] == epoch and one.leader != liar
    }


def _choices(
    honest: list[Statement], lying: list[Statement], size: int
) -> Iterator[tuple[Statement, ...]]:
    yield from combinations(honest, size)
    for some, lie in product(combinations(honest, size - 1), lying):
        yield (*some, lie)


def _extends(statements: tuple[Statement, ...], finals: Iterable[Point]) -> bool:
    try:
        start = recover(statements)
    except UnsafeStartError:
        return False
    return all(point.index <= start.tip.index and start.contains(point) for point in finals)
