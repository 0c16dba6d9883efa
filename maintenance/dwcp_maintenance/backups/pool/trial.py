"""Executes the pooled log, to find out whether the members of a new cluster could do the same.

An entry is *stuck* if it hangs, fails, or has results that cannot be repeated. Only a user-defined
state machine can have such results. Each volume has the result marks that its member computed. No
quorum has signed the marks, so a hostile volume could invent them to make us leave out good
commands. It could also copy our results, or an honest volume could match them by chance. So we
replay the log with each volume's marks, and an entry is stuck in these cases:

- More than f members have other results.
- All volumes have other results. They could just as well have withheld the entry.
- Two of our own replays have different results. No volume can cause that.
"""

from __future__ import annotations

import signal
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, replace
from enum import Enum, auto
from pathlib import Path
from typing import Final

from dwcp_maintenance.backups.continuity import StoreFingerprint, break_in_changes
from dwcp_maintenance.backups.errors import BackupError
from dwcp_maintenance.backups.pool.contents import Contents, Start, Volume
from dwcp_maintenance.backups.pool.edits import EditPool
from dwcp_maintenance.backups.replay import Replay, Verified
from dwcp_protocol.cluster.backup import (
    FORMAT,
    BackupEnd,
    BackupEntries,
    BackupHead,
    BackupLinks,
    ResultMarks,
    SkippedCommands,
)
from dwcp_protocol.cluster.log import Entry
from dwcp_protocol.messages.chain import EntryHeader
from dwcp_protocol.messages.epoch_chain import PackedRecords
from dwcp_protocol.messages.quorum import liars
from dwcp_replica.store.backup.errors import BackupFaultError
from dwcp_replica.store.backup.loss import Loss
from dwcp_replica.store.backup.state import record_parts
from dwcp_replica.store.failed_steps import MachineError
from dwcp_replica.store.machine import OtherResultsError
from dwcp_replica.store.store import Store
from dwcp_runtime.files.atomic import replacing

REPLAYS_IN_DOUBT: Final = 8
"""How often we repeat a replay if only a few volumes contradict it."""
_TICKS_PER_LIMIT: Final = 20
_OTHER_RESULTS: Final = (
    "gives other results than before, so the state machine is not deterministic or was changed "
    "(if you changed it, go back to the previous code instead)"
)


class Cause(Enum):
    """Why an entry is stuck."""

    TOO_SLOW = auto()
    FAILS = auto()
    NO_CODE = auto()
    MARKS_DIFFER = auto()
    REPLAYS_DIFFER = auto()


class StuckError(Exception):
    """A log entry cannot be executed."""

    def __init__(self, index: int, cause: Cause, reason: str) -> None:
        super().__init__(f"entry {index} {reason}")
        self.index = index
        self.cause = cause


class IncompleteStateError(Exception):
    """The volumes lack a piece of this state. Another state may be complete."""


class _TimeLimitExceeded(BaseException):
    """An entry took too long. This is a BaseException, so that the store does not catch it."""


@dataclass(frozen=True, slots=True)
class Cut:
    """What to leave out: the entries after `until`, and the machine's commands from an entry on."""

    until: int | None = None
    skip_commands_from: int | None = None


@dataclass(frozen=True, slots=True)
class Output:
    """Where to write the backup. For the other fields, see `Replay`."""

    file: Path
    starts_cluster: bool = False
    revision: int | None = None


class Trial:
    """One attempt to make a backup, from one start and with one cut."""

    def __init__(
        self, contents: Contents, edits: EditPool, start: Start, cut: Cut, entry_s_max: float
    ) -> None:
        self._contents = contents
        self._edits = edits
        self._start = start
        self._cut = cut
        self._entry_s_max = entry_s_max
        self._last_index = start.last_index if cut.until is None else cut.until
        self._results: dict[int, bytes] = {}
        """The hash of the machine's results after each entry, from our first replay."""

    def run(self, output: Output) -> Verified:
        """Raises StuckError, IncompleteStateError, BackupError, BackupFaultError and OSError."""
        marks: ResultMarks = ()
        losses: list[Loss] = []
        if any(record.settings.machine for record in self._contents.chain.records):
            marks, losses = self._choose_marks()
        unconnected = self._unconnected_ends()
        with replacing(output.file) as out:
            replay = Replay(
                self._contents.trusted,
                out=out,
                starts_cluster=output.starts_cluster,
                revision=output.revision,
            )
            self._replay(replay, marks)
            for part in self._edits.parts(replay):
                replay.take_part(part)
            rival = _find_rival(unconnected, replay.importer.flush())
            verified = replay.finish()
        losses += self._contents.losses(self._start, verified.origin.entry, rival)
        return replace(verified, losses=(*verified.losses, *losses))

    def fingerprint(self) -> StoreFingerprint:
        """Execute the log without writing a backup. Raises the same errors as `run`."""
        replay = Replay(self._contents.trusted)
        self._replay(replay, ())
        return StoreFingerprint.of(replay.importer.flush())

    def _unconnected_ends(self) -> dict[EntryHeader, StoreFingerprint]:
        """A volume far behind may just lag, or have the writes that all the others have lost."""
        ends = {}
        for header, start in self._contents.unconnected(self._start).items():
            if self._contents.is_disputed(start):  # a forged state could cause any error
                continue
            trial = Trial(self._contents, self._edits, start, Cut(), self._entry_s_max)
            with suppress(StuckError, IncompleteStateError, BackupFaultError):
                ends[header] = trial.fingerprint()
        return ends

    def _choose_marks(self) -> tuple[ResultMarks, list[Loss]]:
        """Try the marks of each volume. Returns those for the backup, and the remaining doubts."""
        holders: defaultdict[ResultMarks, list[Volume]] = defaultdict(list)
        for volume in self._contents.volumes:
            needed = (
                mark for mark in volume.marks if self._start.index < mark.index <= self._last_index
            )
            holders[tuple(needed)].append(volume)
        revisions: dict[ResultMarks, int] = {}
        votes: Counter[int] = Counter()
        objections: list[tuple[StuckError, Volume]] = []
        for marks, volumes in holders.items():
            try:
                revisions[marks] = self._replay(Replay(self._contents.trusted), marks)
                votes[revisions[marks]] += len(volumes)
            except StuckError as error:
                if error.cause not in (Cause.MARKS_DIFFER, Cause.FAILS):
                    raise
                objections += [(error, volume) for volume in volumes]
        objections.sort(key=lambda objection: objection[0].index)
        self._check_objections(objections)

        # Without the commands, a replay learns from the marks when the store was full and refused
        # writes. Follow the majority. In a tie, keep more writes.
        def rank(marks: ResultMarks) -> tuple[int, int, int]:
            return votes[revisions[marks]], revisions[marks], len(marks)

        chosen = max(revisions, key=rank)
        losses = []
        if len(votes) > 1:
            text = "the volumes disagree about which writes were refused because the store was full"
            losses.append(Loss("disputed-writes", max(votes) - min(votes), text))
        if objections:
            for _ in range(REPLAYS_IN_DOUBT):
                self._replay(Replay(self._contents.trusted), chosen)
            first, volume = objections[0]
            text = (
                f"the volume {volume.source.name} has other results for entry {first.index}, but "
                "too few volumes confirm that, so the entry is kept"
            )
            losses.append(Loss("disputed-entry", first.index, text))
        return chosen, losses

    def _check_objections(self, objections: list[tuple[StuckError, Volume]]) -> None:
        """Raise the first objection that cannot come from liars alone."""
        record = self._contents.chain.current
        members = set()
        for count, (error, volume) in enumerate(objections, 1):
            if volume.signer and record.member_with(volume.signer.public_key) is not None:
                members.add(volume.signer.public_key)
            is_unanimous = count == len(self._contents.volumes)
            if is_unanimous or len(members) > liars(len(record.members), record.trust):
                raise error

    def _replay(self, replay: Replay, marks: ResultMarks) -> int:
        """Load the state and execute the entries. Returns the store's revision."""
        start = self._start
        replay.take_part(self._head(marks))
        try:
            with closing(self._contents.states.read(start.table)) as state_records:
                for part in record_parts(start.table.ranges, lambda _range: next(state_records)):
                    replay.take_part(part)
            store = replay.importer.flush()
        except BackupFaultError as error:
            raise IncompleteStateError(f"the state at entry {start.index}: {error}") from None
        count = self._last_index - start.index
        for entry in start.run.entries[:count]:
            replay.importer.look_ahead(entry)
        for entry in start.run.entries[:count]:
            self._execute(replay, entry)
            index = entry.header.index
            _, results = store.machine.latest()
            if self._results.setdefault(index, results) != results:
                raise StuckError(index, Cause.REPLAYS_DIFFER, _OTHER_RESULTS)
        if pending := store.failed.state.pending:
            (index, _, _), _ = pending[0]
            reason = "fails here, but may have succeeded in the original cluster"
            raise StuckError(index, Cause.FAILS, reason)
        for entry in start.run.entries[count:]:
            replay.take_part(BackupLinks((entry.header,)))
        replay.take_part(BackupEnd(start.run.certificate))
        return store.revision

    def _head(self, marks: ResultMarks) -> BackupHead:
        contents = self._contents
        start = self._start
        records = PackedRecords.of(contents.chain.certified)
        skipped = self._order_to_skip(marks)
        return BackupHead(
            FORMAT, contents.genesis, records, start.checkpoint, start.body, marks, skipped
        )

    def _order_to_skip(self, marks: ResultMarks) -> SkippedCommands | None:
        index = self._cut.skip_commands_from
        if index is None:
            return None
        chain = self._contents.chain
        message = SkippedCommands.signing_bytes(chain.genesis.hash(), index, marks)
        for volume in self._contents.volumes:
            signer = volume.signer
            if signer is not None and chain.current.member_with(signer.public_key) is not None:
                return SkippedCommands(index, signer.public_key, signer.sign(message))
        raise BackupError("only a member's key can leave out commands: add a member's volume")

    def _execute(self, replay: Replay, entry: Entry) -> None:
        index = entry.header.index
        try:
            with _time_limit(self._entry_s_max):
                replay.take_part(BackupEntries((entry,)))
                replay.importer.flush()
        except _TimeLimitExceeded:
            reason = f"takes longer than {self._entry_s_max:g} s"
            raise StuckError(index, Cause.TOO_SLOW, reason) from None
        except BackupFaultError as error:
            if isinstance(error.__cause__, OtherResultsError):
                raise StuckError(index, Cause.MARKS_DIFFER, _OTHER_RESULTS) from None
            if isinstance(error.__cause__, MachineError):
                raise StuckError(index, Cause.NO_CODE, f"cannot be executed: {error}") from None
            raise
        except (MemoryError, RecursionError, OverflowError) as error:
            raise StuckError(index, Cause.FAILS, f"causes {type(error).__name__}") from None


def _find_rival(ends: dict[EntryHeader, StoreFingerprint], store: Store) -> EntryHeader | None:
    for header, fingerprint in ends.items():
        if break_in_changes(fingerprint, store):
            return header
    return None


@contextmanager
def _time_limit(seconds: float) -> Iterator[None]:
    """Limit the time in which this process runs. A pause of any length counts as one tick."""
    ticks_left = _TICKS_PER_LIMIT

    def tick(*_: object) -> None:
        nonlocal ticks_left
        ticks_left -= 1
        if ticks_left == 0:
            raise _TimeLimitExceeded

    before = signal.signal(signal.SIGALRM, tick)
    tick_s = seconds / _TICKS_PER_LIMIT
    signal.setitimer(signal.ITIMER_REAL, tick_s, tick_s)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)
