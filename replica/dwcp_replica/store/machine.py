"""The interface for a state machine of your own: apply, snapshot, restore (Schneider 1990).

Every replica receives the same commands in the same order, and each command exactly once. A client
accepts an answer if f+1 replicas gave the same one.

Your machine must be *deterministic*: answers and changes may depend only on the state, the command
and the `Moment`. Don't use a clock, random numbers, floating-point operations that differ between
platforms, the order of a set, or any other input. If a replica deviates, its digest differs from
the others at the next checkpoint, and it stops.

There are two ways to write a machine:

- `RecordsMachine`: keep the state in `self.records`, an ordered map from bytes to bytes, and write
  only `apply`. The cost depends on the changes, and the state can be larger than memory.
- `StateMachine`: keep the state in any form and write all four methods. The whole state is compared
  and stored at every checkpoint, so the cost depends on its size.

The machine's state counts towards the store's quota. If the store is full, a command that enlarges
the state is undone and fails with NOSPACE. Other commands still work.

The machine's state and the client sessions are stored, digested and transferred together. A
restored state therefore still knows which commands were executed.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Final, Protocol, runtime_checkable

import msgspec

from dwcp.wire.codes import Code
from dwcp.wire.operations import Failure
from dwcp_replica.store import failures
from dwcp_replica.store.kv.keystore import KeyStore
from dwcp_replica.store.layout import RECORD_OVERHEAD_BYTES, record_bytes
from dwcp_replica.store.meter import Meter
from dwcp_replica.store.records import Records, Section
from dwcp_replica.store.undo import UndoRecords

Piece = tuple[bytes, bytes]
"""A part of a state: a key of 1 to 479 bytes, and a value of at most 8 MiB."""


@dataclass(frozen=True, slots=True)
class Moment:
    """When and for whom a command is executed. The values are the same on every replica.

    - `index`: the index of the log entry
    - `stamp_ms`: the agreed time: for how long the cluster has run. It never goes back.
    - `client`: the public key that signed the command (32 bytes)
    """

    index: int
    stamp_ms: int
    client: bytes


class CommandRefusedError(Exception):
    """Raise this in `apply` to answer with an error. The machine must not have changed anything.

    `code` is a gRPC status `Code`, such as NOT_FOUND or FAILED_PRECONDITION.
    """

    def __init__(self, message: str, code: int = Code.INVALID_ARGUMENT) -> None:
        super().__init__(message)
        self.code = code


@runtime_checkable
class StateMachine(Protocol):
    """A deterministic state machine. A new instance must be in the initial state."""

    def apply(self, command: bytes, moment: Moment) -> bytes:
        """Execute a command and return its answer. Raises CommandRefusedError.

        After any other exception, the command is undone and answered with `Internal`.
        """
        ...

    def snapshot(self) -> Iterator[Piece]:
        """Return the whole state in pieces with different keys, in any order."""
        ...

    def restore(self, pieces: Iterable[Piece]) -> None:
        """Replace the state by the one in these pieces of a snapshot."""
        ...

    def digest(self) -> bytes:
        """32 bytes that are equal if and only if the states are equal."""
        ...


class RecordsMachine:
    """A machine that keeps all its state in `records`. Subclasses write `apply`.

    A subclass can keep a cache elsewhere, and must rebuild it in `loaded`.
    """

    records: Records

    def attach(self, records: Records) -> None:
        """Use these records from now on."""
        self.records = records
        self.loaded()

    def loaded(self) -> None:
        """Called when the records were replaced. Drop everything that you derived from them."""

    def apply(self, command: bytes, moment: Moment) -> bytes:
        """See StateMachine."""
        raise NotImplementedError

    def snapshot(self) -> Iterator[Piece]:
        """See StateMachine."""
        return self.records.scan(b"")

    def restore(self, pieces: Iterable[Piece]) -> None:
        """See StateMachine."""
        for key in [key for key, _ in self.records.scan(b"")]:
            self.records.remove(key)
        for key, value in pieces:
            self.records.set(key, value)
        self.loaded()

    def digest(self) -> bytes:
        """See StateMachine."""
        return self.records.digest()


_ABOUT: Final = b"\x03"
_PIECES: Final = b"\x04"
"""The kinds of records that this module uses. store.py lists all kinds."""
UNSAVED_COMMANDS_MAX: Final = 4096
"""A `StateMachine` is saved after this many commands, because undoing one repeats the others."""
UNMEASURED_BYTES_MIN: Final = 64 * 1024
"""Measuring a `StateMachine` takes a snapshot. So that waits until the commands since the last time
have this size, and an eighth of the machine's."""


class RestoreFaultError(Exception):
    """The machine's `restore` does not match its `snapshot`, or another machine wrote the state."""


class Embedded:
    """Connects a user's machine to the replicated state."""

    def __init__(self, machine: StateMachine, records: Records) -> None:
        self._machine = machine
        self._name = type(machine).__qualname__
        self._records = records
        self._undoable = UndoRecords(records)
        self._section = Section(self._undoable, _PIECES)
        self._has_records = isinstance(machine, RecordsMachine)
        self._initial = () if self._has_records else tuple(machine.snapshot())
        self._unsaved: list[tuple[bytes, Moment]] = []
        self._marks: list[int] = []

    def apply(self, command: bytes, moment: Moment, keys: KeyStore) -> bytes | Failure:
        """Execute a command. Returns the answer, or why the command was refused.

        The machine shares the quota of `keys`. After an exception, nothing has changed.
        """
        if not keys.access.may_command(moment.client):
            return failures.PERMISSION_DENIED
        head = keys.keys.head
        unmeasured_bytes = head.unmeasured_bytes + len(command) + RECORD_OVERHEAD_BYTES
        is_due = unmeasured_bytes > max(head.machine_bytes // 8, UNMEASURED_BYTES_MIN)
        measures = self._has_records or is_due or head.refuses_writes or keys.quota.machine_overflow
        before_bytes = self._size_bytes(keys.meter) if measures else 0
        self.mark()
        self._unsaved.append((command, moment))
        try:
            answer = self._apply(command, moment)
            added_bytes = self._size_bytes(keys.meter) - before_bytes if measures else 0
        except Exception:
            self.undo()
            raise
        if not measures:
            head.set_machine_sizes(head.machine_bytes, unmeasured_bytes)
        elif failure := keys.quota.resize_machine(
            head.machine_bytes if self._has_records else before_bytes, added_bytes
        ):
            self.undo()
            return failure
        self.keep()
        return answer

    def _size_bytes(self, meter: Meter) -> int:
        """The size of a StateMachine. For a RecordsMachine, only differences have a meaning."""
        if self._has_records:
            return self._undoable.size_bytes
        sizes = [record_bytes(_PIECES + key, value) for key, value in self._machine.snapshot()]
        meter.charge(len(sizes), sum(sizes))
        return sum(sizes)

    def _apply(self, command: bytes, moment: Moment) -> bytes | Failure:
        try:
            answer = self._machine.apply(command, moment)
        except CommandRefusedError as refused:
            return Failure(refused.code, str(refused))
        assert isinstance(answer, bytes | bytearray), f"{self._name}.apply must return bytes"
        return answer

    def mark(self) -> None:
        """Start changes that `keep` or `undo` must end. Marks nest."""
        self._undoable.mark()
        self._marks.append(len(self._unsaved))

    def keep(self) -> None:
        """Keep the changes since the last `mark`."""
        self._undoable.keep()
        self._marks.pop()
        if not self._marks and self._has_records:
            self._unsaved.clear()
        elif not self._marks and len(self._unsaved) >= UNSAVED_COMMANDS_MAX:
            self.save()

    def undo(self) -> None:
        """Undo the commands since the last `mark`, also in the machine's memory."""
        self._undoable.undo()
        if (kept := self._marks.pop()) == len(self._unsaved):
            return
        del self._unsaved[kept:]
        if isinstance(self._machine, RecordsMachine):
            self._machine.loaded()
            return
        is_saved = self._records.get(_ABOUT) is not None
        self._machine.restore(self._section.scan() if is_saved else self._initial)
        for command, moment in self._unsaved:
            self._apply(command, moment)

    def save(self) -> None:
        """Write a state that the machine keeps elsewhere into the records."""
        state = b""
        self._unsaved.clear()
        if not isinstance(self._machine, RecordsMachine):
            pieces = dict(self._machine.snapshot())
            for key in [key for key, _ in self._section.scan() if key not in pieces]:
                self._section.remove(key)
            for key, value in pieces.items():
                if self._section.get(key) != value:
                    self._section.set(key, value)
            state = self._machine.digest()
        about = msgspec.msgpack.encode((self._name, state))
        if self._records.get(_ABOUT) != about:
            self._records.set(_ABOUT, about)

    def load(self) -> None:
        """Restore the machine's state from the records. Raises RestoreFaultError."""
        machine, about = self._machine, self._records.get(_ABOUT)
        name, state = self._name, b""
        self._unsaved.clear()
        if about is not None:
            name, state = msgspec.msgpack.decode(about, type=tuple[str, bytes])
        if name != self._name:
            raise RestoreFaultError(
                f"the state is that of a machine named {name}, not of {self._name}: "
                "start this replica with the machine that its cluster runs"
            )
        if isinstance(machine, RecordsMachine):
            machine.attach(self._section)
        elif about is not None:
            machine.restore(self._section.scan())
            if machine.digest() != state:
                raise RestoreFaultError(
                    f"{name}.restore does not give the state that {name}.snapshot was taken of: "
                    "their digests differ"
                )
