"""Takes a backup from the volumes (data directories) of stopped members.

This rescues the data when the members cannot run. For example, a bad log entry may make every
member hang. The user can then end the backup just before that entry.

Volumes are not trusted. Each volume is verified in the same way as a download from a running
member. The backup gets the longest valid log. Edits of shared documents bypass the log, so they are
merged from all volumes.
"""

from __future__ import annotations

import signal
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import BinaryIO, Final

from dwcp.crdt import Rules
from dwcp.trusted_history import TrustedHistory
from dwcp.wire.records import EpochRecord
from dwcp.wire.signing import Signer
from dwcp_operator.admin.directory import Warn
from dwcp_operator.backups.documents import union
from dwcp_operator.backups.errors import BackupError
from dwcp_operator.backups.replay import Replay, Verified, keep_newest
from dwcp_replica.node.stopped_member import backup_of, documents_of, has_key, volumes_in
from dwcp_replica.store.backup.documents import Holding, document_parts, holdings_of, witness_of
from dwcp_replica.store.backup.errors import BackupFaultError
from dwcp_replica.store.backup.loss import Loss
from dwcp_replica.store.failed_steps import MachineError
from dwcp_runtime.files import replacing
from dwcp_runtime.wire.backup import BackupEntries, BackupHead, BackupLinks, BackupPart

ENTRY_S_MAX: Final = 60.0


class _TimeLimitExceeded(BaseException):
    """An entry took too long. This is a BaseException, so that the store does not catch it."""


class _StuckError(Exception):
    """A log entry cannot be executed.

    `has_machine` is True if a user-defined state machine was in use, and so may be the cause.
    """

    def __init__(self, index: int, reason: str, *, has_machine: bool) -> None:
        super().__init__(f"entry {index} {reason}")
        self.index = index
        self.has_machine = has_machine


@dataclass(slots=True)
class Volumes:
    """The volumes in the directory `path`.

    - `until`: the last log entry to include. None includes all entries that the members agreed on
    - `entry_s_max`: the time limit for executing one entry
    - `option`: the command's option that sets `until`, for error messages
    - `warn`: called for each volume that cannot be used
    - `skip_commands_from`: from this entry on, skip all commands for the user's state machine
    - `is_for_resource`: if True, error messages mention DWCPBackup fields instead of options
    """

    path: Path
    until: int | None
    entry_s_max: float
    option: str
    warn: Warn
    skip_commands_from: int | None = None
    is_for_resource: bool = False
    _stuck: _StuckError | None = None
    _held: list[tuple[list[Holding], Signer]] | None = None
    _volumes: dict[bytes, Path] = field(default_factory=dict)
    _states: dict[bytes, bytes] = field(default_factory=dict)

    def take(self, genesis: EpochRecord, trusted: TrustedHistory, file: Path) -> Verified:
        """Back up the volume with the longest valid log to `file`. Raises BackupError, OSError."""
        draft = file.with_name(f"{file.name}.tmp")
        best = keep_newest(self._read_all(genesis, trusted, draft), draft, file)
        draft.unlink(missing_ok=True)
        stuck = self._stuck
        # A volume is *stuck* if one of its entries could not be executed. Fail if the best backup
        # ends before that entry. Otherwise the user would lose entries without knowing it.
        if stuck is not None and stuck.index > (0 if best is None else best.origin.index):
            raise BackupError(f"{stuck}. {self._way_around(stuck)}")
        if best is None:
            raise BackupError(
                f"{self.path} contains no usable volume of this cluster. A local cluster's "
                "volumes are in the folder `members` of its directory"
            )
        if self.until not in (None, best.origin.index):
            raise BackupError(
                f"the volumes can be verified only up to entry {best.origin.index}: "
                "add other members' "
                f"volumes, or {self._how_to_end} {best.origin.index}"
            )
        # If a volume got stuck, we now know that the best backup got past that entry. So only warn.
        # If we raised an error, one malicious volume could prevent the backup.
        if stuck is not None:
            self.warn(f"a volume is not used, because its {stuck}")
            checkpoint = best.importer.checkpoint
            if stuck.has_machine and (checkpoint is None or checkpoint.header.index < stuck.index):
                self.warn(
                    "the new members must execute that entry too, and will not start if the "
                    f"machine is not deterministic. {self._way_around(stuck)}"
                )
        return best

    def recover(self, genesis: EpochRecord, trusted: TrustedHistory, file: Path) -> Verified:
        """Like `take`, but leave out what cannot be executed, and add that to the losses."""
        losses: tuple[Loss, ...] = ()
        while True:
            self._stuck = None
            try:
                verified = self.take(genesis, trusted, file)
                return replace(verified, losses=(*losses, *verified.losses))
            except BackupError:
                stuck = self._stuck
                if stuck is None:
                    raise
                losses = (Loss("stuck-entry", stuck.index, str(stuck)),)
                if stuck.has_machine:
                    self.skip_commands_from = stuck.index
                else:
                    self.until = stuck.index - 1

    @property
    def _how_to_end(self) -> str:
        if self.is_for_resource:
            return "set spec.fromVolume.until to"
        return f"run the command again with {self.option}"

    @property
    def _how_to_skip(self) -> str:
        if self.is_for_resource:
            return "set spec.fromVolume.skipCommandsFrom to"
        return "run the command again with --skip-commands-from"

    def _way_around(self, stuck: _StuckError) -> str:
        if stuck.has_machine:
            return (
                "To keep all writes to keys, and leave out only the machine's commands from this "
                f"entry on, {self._how_to_skip} {stuck.index}"
            )
        return f"To leave out this entry and all later ones, {self._how_to_end} {stuck.index - 1}"

    def _read_all(
        self, genesis: EpochRecord, trusted: TrustedHistory, draft: Path
    ) -> Iterator[tuple[str, Verified]]:
        revisions: dict[int, int] = {}
        for volume in volumes_in(self.path):
            if not has_key(volume):
                self.warn(f"{volume} is not used: it has no key, as is usual for a former member")
                continue
            try:
                with replacing(draft) as out:
                    verified = self._read(volume, genesis, trusted, out)
                # Two volumes with the same log normally reach the same revision. With
                # `skip_commands_from`, they may not. Skipping commands changes the store's size, so
                # the replay cannot tell when the original store was full. The replay must rely on
                # each volume's record of refused writes, and a volume may lie.
                revision = revisions.setdefault(verified.origin.index, verified.revision)
                if revision != verified.revision:
                    self.warn(
                        f"{volume} ends at revision {verified.revision}, and the same log on "
                        f"another volume ends at {revision}: leave out the one that you distrust"
                    )
                yield str(volume), verified
            except _StuckError as error:
                if self._stuck is None or error.index > self._stuck.index:
                    self._stuck = error
            except Exception as error:  # noqa: BLE001 - a liar's volume must not block the others
                self.warn(f"{volume} is not used: {str(error) or 'it is damaged'}")

    def _read(
        self, volume: Path, genesis: EpochRecord, trusted: TrustedHistory, out: BinaryIO
    ) -> Verified:
        replay = Replay(trusted, out=out)
        with closing(backup_of(volume, genesis, self.skip_commands_from)) as parts:
            log: list[BackupPart] = []
            for part in parts:
                if log or isinstance(part, BackupEntries):
                    log.append(part)
                else:
                    replay.take_part(part)
        for entry in (e for part in log if isinstance(part, BackupEntries) for e in part.entries):
            if self.until is None or entry.header.index <= self.until:
                replay.importer.look_ahead(entry)
        for part in log:
            self._use(replay, part)
        if self.until is not None and replay.index > self.until:
            raise BackupError(
                f"it has a checkpoint at entry {replay.index}, and cannot go back further: use "
                f"{self.option} {replay.index} or higher"
            )
        for part in self._documents(replay, trusted):
            replay.take_part(part)
        return replay.finish()

    def _documents(self, replay: Replay, trusted: TrustedHistory) -> Iterator[BackupPart]:
        """Merge the documents of all volumes, even if a volume's key-value state is unusable."""
        documents = replay.importer.documents
        if self._held is None:
            self._held = list(self._read_documents(documents.rules))
        sources = [(signer.public_key, holdings.copy) for holdings, signer in self._held]
        joined = holdings_of(union(sources, replay))
        voters = replay.importer.signers.state
        if voters and not self._states and not trusted.judge("the state", voters).is_proven:
            self._read_states(documents.chain.genesis)  # this is costly: it copies each volume
        # A backup needs *witnesses*: statements in which members sign their list of documents and
        # their state digest. The members are stopped, so we sign with the keys on their volumes.
        genesis = documents.rules.genesis
        now_ms = int(time.time() * 1000)
        signed = (
            witness_of(joined, genesis, signer, now_ms, self._states.get(signer.public_key, b""))
            for _, signer in self._held
        )
        witnesses = list(filter(documents.is_witness, signed))
        for_all = (
            replace(holding, versions=holding.versions * len(witnesses)) for holding in joined
        )
        return document_parts(witnesses, for_all)

    def _read_states(self, genesis: EpochRecord) -> None:
        """Read the state digest from each volume's checkpoint.

        Each member's witness (see `_documents`) must name the state on that member's own volume.
        """
        for key, volume in self._volumes.items():
            # `_read_all` reports a volume that cannot be read.
            with suppress(Exception), closing(backup_of(volume, genesis, None)) as parts:
                head = next(parts)
                if isinstance(head, BackupHead) and head.checkpoint is not None:
                    self._states[key] = head.checkpoint.state

    def _read_documents(self, rules: Rules) -> Iterator[tuple[list[Holding], Signer]]:
        for volume in filter(has_key, volumes_in(self.path)):
            try:
                holdings, signer = documents_of(volume, rules)
                self._volumes[signer.public_key] = volume
                yield holdings, signer
            except Exception as error:  # noqa: BLE001 - a liar's volume must not block the others
                self.warn(f"the documents of {volume} are not used: {error}")

    def _use(self, replay: Replay, part: BackupPart) -> None:
        if not isinstance(part, BackupEntries):
            replay.take_part(part)
            return
        (entry,) = part.entries
        index = entry.header.index
        if self.until is not None and index > self.until:
            replay.take_part(BackupLinks((entry.header,)))
        # The first access to `replay.index` verifies the loaded state, which can be slow. So access
        # it here, before the entry's time limit starts.
        elif index == replay.index + 1:
            machine = replay.importer.record(entry.header.epoch).settings.machine
            is_skipped = self.skip_commands_from is not None and index >= self.skip_commands_from
            stuck = partial(_StuckError, index, has_machine=machine is not None and not is_skipped)
            try:
                with _time_limit(self.entry_s_max):
                    replay.take_part(part)
                    replay.importer.flush()
            except _TimeLimitExceeded:
                raise stuck(f"takes longer than {self.entry_s_max:g} s") from None
            except BackupFaultError as error:
                if isinstance(error.__cause__, MachineError):  # the volume is not to blame
                    raise stuck(f"cannot be executed: {error}") from None
                raise
            except (MemoryError, RecursionError) as error:
                raise stuck(f"causes a {type(error).__name__}") from None


@contextmanager
def _time_limit(seconds: float) -> Iterator[None]:
    def interrupt(*_: object) -> None:
        raise _TimeLimitExceeded

    before = signal.signal(signal.SIGALRM, interrupt)
    signal.setitimer(signal.ITIMER_REAL, seconds)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)
