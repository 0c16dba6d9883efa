"""Takes a backup from the volumes (data directories) of stopped members.

This rescues the data when the members cannot run. Volumes are not trusted, and may be damaged. The
backup is put together from the intact pieces of all of them (pool/), and is verified in the same
way as a download from a running member.

A bad log entry may make every member hang. A backup then needs a *cut*. `take` uses the cut that
the user has chosen. `recover` finds the smallest cut: it first leaves out only the commands for the
user's state machine, which keeps all writes to keys. If that does not help, it ends the log early.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from dwcp.proofs.trust_sources import SHARED_VERIFIER
from dwcp_maintenance.admin.directory import Warn
from dwcp_maintenance.backups.errors import BackupError
from dwcp_maintenance.backups.pool.contents import Contents
from dwcp_maintenance.backups.pool.edits import EditPool
from dwcp_maintenance.backups.pool.reader import VolumeSource, is_reader
from dwcp_maintenance.backups.pool.states import StatePool
from dwcp_maintenance.backups.pool.trial import (
    Cause,
    Cut,
    IncompleteStateError,
    Output,
    StuckError,
    Trial,
)
from dwcp_maintenance.backups.replay import Verified
from dwcp_protocol.messages.records import EpochRecord
from dwcp_protocol.trusted_history import TrustedHistory
from dwcp_replica.durable.faults import DiskFull
from dwcp_replica.node.stopped_member import is_retired, volumes_in
from dwcp_replica.store.backup.documents import DocumentImporter
from dwcp_replica.store.backup.errors import BackupFaultError
from dwcp_replica.store.backup.loss import Loss
from dwcp_runtime.files.large_files import scratch_directory
from dwcp_runtime.progress import OnProgress, ignore_progress

ENTRY_S_MAX: Final = 60.0


@dataclass(slots=True)
class Volumes:
    """The volumes in the directory `path`, or in a list of directories and readers' URLs.

    - `until`: the last log entry to include. None includes all entries that the members agreed on
    - `entry_s_max`: the time limit for executing one entry
    - `option`: the command's option that sets `until`, for error messages
    - `warn`: called for each damaged volume
    - `skip_commands_from`: from this entry on, skip all commands for the user's state machine
    - `is_for_resource`: if True, error messages mention DWCPBackup fields instead of options
    - `tls`: a directory with the certificates for connecting to readers
    """

    path: Path | Sequence[str]
    until: int | None
    entry_s_max: float
    option: str
    warn: Warn
    skip_commands_from: int | None = None
    is_for_resource: bool = False
    tls: Path | None = None
    on_progress: OnProgress = ignore_progress

    def take(self, genesis: EpochRecord, trusted: TrustedHistory, file: Path) -> Verified:
        """Back up the longest valid log to `file`. Raises BackupError, OSError."""
        assert trusted.genesis == genesis.hash(), "the history belongs to this cluster"
        return self.write(trusted, Output(file))

    def write(self, trusted: TrustedHistory, output: Output) -> Verified:
        """Like `take`, for a caller that may not know the cluster's genesis."""
        cut = Cut(self.until, self.skip_commands_from)
        with self._read(trusted, output) as (contents, edits):
            try:
                return self._back_up(contents, edits, cut, output)
            except StuckError as stuck:
                advice = self._way_around(stuck, contents, cut)
                raise BackupError(f"{stuck}. {advice}") from None

    def recover(self, trusted: TrustedHistory, output: Output) -> Verified:
        """Like `take`, but leave out what cannot be executed, and add that to the losses."""
        cut = Cut(self.until, self.skip_commands_from)
        reasons: dict[int, str] = {}
        with self._read(trusted, output) as (contents, edits):
            while True:  # each round leaves out more, or fails
                try:
                    verified = self._back_up(contents, edits, cut, output)
                    break
                except StuckError as stuck:
                    reasons[stuck.index] = str(stuck)
                    cut = _deeper_cut(stuck, contents, cut)
        losses = (
            Loss("stuck-entry", index, reason)
            for index, reason in sorted(reasons.items())
            if index == cut.skip_commands_from or index - 1 == cut.until
        )
        return replace(verified, losses=(*losses, *verified.losses))

    def _sources(self) -> list[VolumeSource]:
        names = [str(self.path)] if isinstance(self.path, Path) else self.path
        locations = []
        for name in names:
            if is_reader(name):
                locations.append(name)
            else:
                volumes = volumes_in(Path(name))
                locations += [str(volume) for volume in volumes if not is_retired(volume)]
        if not locations:
            raise BackupError(
                f"{', '.join(names)} contains no usable volume of this cluster. A local cluster's "
                "volumes are in the folder `members` of its directory. If they are lost, recover "
                "from a backup with --backup"
            )
        return [VolumeSource(location, self.tls) for location in locations]

    @contextmanager
    def _read(self, trusted: TrustedHistory, output: Output) -> Iterator[tuple[Contents, EditPool]]:
        try:
            with scratch_directory() as scratch, closing(StatePool(self.on_progress)) as states:
                contents = Contents(
                    self._sources(), trusted, states, scratch, starts_cluster=output.starts_cluster
                )
                documents = DocumentImporter(contents.chain, SHARED_VERIFIER)
                documents.follow_epochs()
                edits = EditPool(contents.volumes, documents.rules)
                shown = contents.warnings()
                for warning in shown:
                    self.warn(warning)
                yield contents, edits
                # The records of a large state have been read only now.
                for warning in contents.warnings():
                    if warning not in shown:
                        self.warn(warning)
        except (sqlite3.Error, DiskFull) as error:
            raise OSError(
                f"the volumes' data cannot be kept in the temporary directory ({error}): free "
                "some space, or set TMPDIR"
            ) from None
        except BackupFaultError as error:
            raise BackupError(str(error)) from None

    def _back_up(self, contents: Contents, edits: EditPool, cut: Cut, output: Output) -> Verified:
        """Write a backup from the best start whose state is complete. Also raises StuckError."""
        problems = []
        for start in contents.starts:
            if cut.until is not None and cut.until < start.index:
                problems.append(
                    f"the state at entry {start.index} cannot go back further: "
                    f"{self._how_to_end} {start.index} or higher"
                )
                continue
            if cut.skip_commands_from is not None and cut.skip_commands_from <= start.index:
                problems.append(
                    f"with the state at entry {start.index}, only later commands can be skipped"
                )
                continue
            if cut.until is not None and cut.until > start.last_index:
                problems.append(
                    f"the volumes can be verified only up to entry {start.last_index}: add other "
                    f"members' volumes, or {self._how_to_end} {start.last_index}"
                )
                raise BackupError("; ".join(problems))
            if contents.is_disputed(start):
                holders = ", ".join(
                    volume.source.name
                    for volume in contents.volumes
                    if volume.state == start.table.digest
                )
                raise BackupError(
                    f"the data on {holders} may be forged: only former members have signed the "
                    f"state at entry {start.index}, and the other volumes have another state. "
                    f"Try again without {holders}. If you trust that data more, use only it"
                )
            try:
                verified = Trial(contents, edits, start, cut, self.entry_s_max).run(output)
            except IncompleteStateError as error:
                problems.append(str(error))
                continue
            return replace(verified, losses=(*verified.losses, *edits.losses(verified.record)))
        raise contents.failure(problems)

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

    def _way_around(self, stuck: StuckError, contents: Contents, cut: Cut) -> str:
        if _may_run_commands(stuck.index, contents, cut):
            return (
                "To keep all writes to keys, and leave out only the machine's commands from this "
                f"entry on, {self._how_to_skip} {stuck.index}"
            )
        return f"To leave out this entry and all later ones, {self._how_to_end} {stuck.index - 1}"


def _may_run_commands(index: int, contents: Contents, cut: Cut) -> bool:
    started = [record for record in contents.chain.records if record.start_index < index]
    is_skipped = cut.skip_commands_from is not None and index >= cut.skip_commands_from
    return started[-1].settings.machine is not None and not is_skipped


def _deeper_cut(stuck: StuckError, contents: Contents, cut: Cut) -> Cut:
    """Leave out as little more as may get past this entry. Raises BackupError."""
    if stuck.cause is Cause.NO_CODE:
        # The data is fine, and installing the code loses nothing.
        raise BackupError(
            f"{stuck}. If the code is lost, take a backup with `backup create --volumes` and "
            f"--skip-commands-from {stuck.index}, and recover from that backup"
        ) from None
    if _may_run_commands(stuck.index, contents, cut):
        return replace(cut, skip_commands_from=stuck.index)
    skips_earlier = cut.skip_commands_from is not None and cut.skip_commands_from < stuck.index
    return Cut(stuck.index - 1, cut.skip_commands_from if skips_earlier else None)
