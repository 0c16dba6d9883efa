"""Runs a user's own state machine (dwcp.machine) inside the store, and checks its determinism.

The cluster's settings name the machine's class and version. The same version must always give the
same results, but its author can make mistakes. So the state has a running hash of all answers and
writes. For each recent log entry, `ResultMarks` keeps this hash in a *mark*. Marks are stored
outside the state, because the state is saved only at checkpoints. If a replay of the log gets
another hash, the member stops before it answers, signs a checkpoint or saves anything.

If the results cannot be reproduced, the user can *recover* the cluster. A recovery skips the
commands from a chosen entry on, and executes everything else. A machine cannot touch keys, but it
shares their quota, so its size can decide whether a put succeeds. A skipped command therefore sets
that size from its entry's mark. This is not exact if the entry has several commands, or if a huge
answer deferred a write. So a mark also has the keys' revision, and the recovery warns if it reaches
a different one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from hashlib import sha256
from importlib import import_module
from itertools import islice
from typing import Final

from dwcp import machine as public
from dwcp.wire.codes import Code
from dwcp.wire.constants import MACHINE_CHECKSUM_BYTES, REFUSAL_CHARACTERS_MAX
from dwcp.wire.operations import CommandResult, Failure
from dwcp.wire.reasons import Reason
from dwcp.wire.records import MachineSetting
from dwcp_replica.store import failures
from dwcp_replica.store.failed_steps import MachineError
from dwcp_replica.store.kv.keystore import KeyStore
from dwcp_replica.store.kv.quota import Quota
from dwcp_replica.store.layout import after, decoder, encode
from dwcp_replica.store.records import BulkRecords, WritableRecords, check_record
from dwcp_replica.store.undo import UndoRecords
from dwcp_runtime.wire.backup import RESULTS_HASH_BYTES, ResultMark

_LATEST: Final = b"\x03"
_DATA: Final = b"\x04"
"""The kinds of records that this module uses. store.py lists all kinds."""
_decode_latest: Callable[[bytes], tuple[MachineSetting, bytes]] = decoder(
    tuple[MachineSetting, bytes]
)


class UnnamedMachineError(MachineError):
    """Only a backup names this machine, so its code is not imported."""

    def __init__(self, name: str) -> None:
        super().__init__(
            f"it needs the state machine {name!a}, which only the backup names. Importing a module "
            "runs its code. If this is your machine, name it with --machine, or in a manifest "
            "with spec.bootstrap.backup.machine"
        )


def load_machine(setting: MachineSetting) -> type[public.Machine]:
    """Import the class, which must have this version. Raises MachineError.

    An import runs code, so the setting must come from a trusted record or from the user.
    """
    module, _, name = setting.name.partition(":")
    try:
        found = getattr(import_module(module), name)
        if not (isinstance(found, type) and issubclass(found, public.Machine)):
            problem = "it is not a subclass of dwcp.machine.Machine"
        elif setting.version not in found.versions:
            problem = f"its code has only the versions {list(found.versions)}"
        else:
            return found
    except (Exception, SystemExit) as error:  # noqa: BLE001 - a module can raise anything
        problem = f"it cannot be loaded ({type(error).__name__}: {error})"
    raise MachineError(
        f"version {setting.version} of the machine {setting.name} is needed, but {problem}. "
        "Use an image or a PYTHONPATH that has this version"
    )


class ResultMarks:
    """The hashes that entries had when they were first executed. A member keeps them in a file."""

    def __init__(self) -> None:
        self._marks: dict[int, ResultMark] = {}
        self.expected: ResultMark | None = None
        """The current entry's mark, until it has matched. Nobody may see a result before that."""
        self.skipped_from: int | None = None
        """In a recovery: the first entry whose commands are not executed."""
        self.keys_differ_from: int | None = None
        """The first entry in which skipping commands has changed what happens to keys."""
        self._kept_bytes: int | None = None
        """The true size of the machine's records, while the quota counts skipped commands."""

    def skips_commands(self, index: int) -> bool:
        """True if the commands of this entry are not executed."""
        return self.skipped_from is not None and index >= self.skipped_from

    def skip_command(self, quota: Quota) -> None:
        """Give the quota the values that it had after the current entry's commands."""
        if self.expected is None:
            return  # the member has answered nothing in this entry
        if self._kept_bytes is None:
            self._kept_bytes = quota.head.machine_bytes
        quota.head.set_machine_size(self.expected.machine_bytes)
        quota.head.set_full(full=self.expected.is_full)

    def end_skipping(self, quota: Quota) -> None:
        """Let the quota count only the records that exist."""
        if self._kept_bytes is not None:
            quota.head.set_machine_size(self._kept_bytes)
            quota.update_alarm()

    def expect(self, marks: Iterable[ResultMark]) -> None:
        """Add marks for entries that are executed later."""
        self._marks.update((mark.index, mark) for mark in marks)

    def begin_entry(self, index: int, failed_places: Iterable[int]) -> None:
        """Start an entry. A quorum has reported that its steps at these places failed."""
        mark = self.expected = self._marks.pop(index, None)
        # The mark was made with that step succeeding, so it and all later marks are wrong.
        if mark is not None and any(place <= mark.place for place in failed_places):
            self.clear()

    def reached(self, mark: ResultMark, *, is_certain: bool) -> None:
        """Check or keep the hash after a step. Raises MachineError.

        While a failed step is not confirmed, nothing is answered and the results may still change.
        """
        if self.expected is None:
            if is_certain:
                self.keep(mark)
        elif mark.place == self.expected.place:
            self._compare(mark, self.expected)
            self.expected = None

    def _compare(self, mark: ResultMark, expected: ResultMark) -> None:
        if self.skips_commands(mark.index):
            if mark.revision != expected.revision and self.keys_differ_from is None:
                self.keys_differ_from = mark.index
        elif mark.hash != expected.hash:
            raise MachineError(
                f"the machine gives other results than before at entry {mark.index}. If you have "
                "changed it, go back to the previous code, and put your change in a new version. "
                "If not, it is not deterministic: see docs/how-to/backup.md#if-the-states-differ"
            )

    def keep(self, mark: ResultMark) -> None:
        """Store a mark for the next start. Only a subclass with a file does anything here."""

    def clear(self) -> None:
        """Forget all marks."""
        self._marks = {}
        self.expected = None


class _StoredRecords(public.Records):
    """The machine's part of the state, for one command."""

    def __init__(self, records: WritableRecords) -> None:
        super().__init__()
        self._records = records

    def get(self, key: bytes) -> bytes | None:
        return self._records.get(_DATA + key)

    def set(self, key: bytes, value: bytes | None) -> None:
        super().set(key, value)
        if value is None:
            self._records.remove(_DATA + key)
        else:
            check_record(_DATA + key, value)  # now, so that only this command fails
            self._records.set(_DATA + key, value)

    def scan(
        self, low: bytes = b"", high: bytes | None = None, limit: int | None = None
    ) -> list[tuple[bytes, bytes]]:
        found = self._records.scan(_DATA + low, after(_DATA) if high is None else _DATA + high)
        return [(key[1:], value) for key, value in islice(found, limit)]

    def written(self) -> list[tuple[bytes, bytes | None]]:
        """The keys that were set, sorted: a refactoring may change the order of the writes."""
        return sorted(self._written.items())


class MachineRunner:
    """Connects a user's machine to the replicated state. Code is imported only for a command."""

    def __init__(self, records: BulkRecords, answer_bytes_max: int) -> None:
        self.records = UndoRecords(records)
        self._answer_bytes_max = answer_bytes_max
        self.running: public.Moment | None = None
        """The moment of the command that is being executed."""
        self.importable: frozenset[str] | None = None
        """During a restore, the names of the machines that may be imported. None allows all."""

    def latest(self) -> tuple[MachineSetting | None, bytes]:
        """The machine that executed the last command, and the hash of all results so far."""
        data = self.records.get(_LATEST)
        return (None, bytes(RESULTS_HASH_BYTES)) if data is None else _decode_latest(data)

    def apply(
        self,
        setting: MachineSetting,
        command: bytes,
        moment: public.Moment,
        keys: KeyStore,
        salt: bytes,
    ) -> CommandResult | Failure:
        """Execute a command. Returns the answer, or why the command was refused.

        The machine shares the quota of `keys`. After an exception, nothing has changed.
        `salt` is unknown to other clients, so they cannot guess this command from their checksums.
        """
        if self.importable is not None and setting.name not in self.importable:
            raise UnnamedMachineError(setting.name)
        kind = load_machine(setting)
        records = self.records
        latest, results = self.latest()
        before_bytes = records.size_bytes
        migrated = _StoredRecords(records)
        records.mark()
        self.running = moment
        try:
            if latest != setting:
                kind(migrated, setting.version).migrate(latest.version if latest else 0)
            answer, written = self._run(kind, setting.version, command, moment)
            added_bytes = records.size_bytes - before_bytes
            results = sha256(encode((results, salt, migrated.written(), written, answer))).digest()
            records.set(_LATEST, encode((setting, results[:RESULTS_HASH_BYTES])))
        except BaseException as error:
            records.undo()
            # These exceptions normally stop a member. But a command can cause them on all members,
            # for example in json, gzip or argparse, so treat them as a bug in the command. If only
            # this member fails, no quorum confirms the failure, and the member sends no answer.
            if isinstance(error, RecursionError | OSError | SystemExit):
                raise RuntimeError(f"{setting.name} raised {error!r}") from error  # noqa: TRY004
            raise
        finally:
            self.running = None
        if failure := keys.quota.resize_machine(added_bytes):
            records.undo()
            return failure
        records.keep()
        if isinstance(answer, Failure):
            return answer
        # The checksum is the end of the hash, so it does not reveal the stored beginning.
        return CommandResult(answer, results[-MACHINE_CHECKSUM_BYTES:])

    def _run(
        self, kind: type[public.Machine], version: int, command: bytes, moment: public.Moment
    ) -> tuple[bytes | Failure, list[tuple[bytes, bytes | None]]]:
        """The answer and the writes. A refusal undoes the command, but not the migration."""
        stored = _StoredRecords(self.records)
        self.records.mark()
        try:
            answer = kind(stored, version).apply(command, moment)
            assert isinstance(answer, bytes), f"{kind.__name__}.apply must return bytes"
        except BaseException as error:
            self.records.undo()
            if isinstance(error, public.CommandRefusedError):
                code = Code(error.code)  # clients could not decode an unknown one
                assert code != Code.OK, "a refusal cannot have the code OK"
                words = str(error)[:REFUSAL_CHARACTERS_MAX]
                return Failure(code, Reason.COMMAND_REFUSED, (words,)), []
            raise
        if len(answer) > self._answer_bytes_max:
            self.records.undo()  # a client may repeat whatever was refused
            return failures.COMMAND_ANSWER_TOO_LARGE, []
        self.records.keep()
        return answer, stored.written()
