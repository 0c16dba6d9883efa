"""The base class for a state machine of your own, which a cluster runs beside its keys.

Every member executes the same commands in the same order, each exactly once. Name your subclass in
`spec.machine`, and send it commands with `Client.command`.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import ClassVar

from dwcp.wire.codes import Code

__all__ = ["CommandRefusedError", "Machine", "Moment", "Records"]


@dataclass(frozen=True, slots=True)
class Moment:
    """When and for whom a command is executed. The values are the same on every member.

    Attributes:
        index: The index of the log entry. It starts at 1 again after a restore.
        stamp_ms: The agreed time: for how long the cluster has run. It never goes back.
        client: The name of the client that sent the command. It stays the same after a new key
            and after a restore. With sites, it is `NAME.SITE`.
    """

    index: int = 1
    stamp_ms: int = 0
    client: str = "default"


class CommandRefusedError(Exception):
    """Raise this in `apply` to answer with an error. The members undo the command's changes.

    `code` is a `Code`, such as `NOT_FOUND` or `FAILED_PRECONDITION`. The client gets the first
    1,000 characters of the message.
    """

    def __init__(self, message: str, code: int = Code.INVALID_ARGUMENT) -> None:
        super().__init__(message)
        self.code = code


class Records:
    """A machine's state: an ordered map from bytes to bytes.

    In a cluster it is on disk, and counts towards the quota. One that you create is in memory.
    """

    def __init__(self) -> None:
        self._written: dict[bytes, bytes | None] = {}

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a key, or None."""
        return self._written.get(key)

    def set(self, key: bytes, value: bytes | None) -> None:
        """Set a key, or delete it with None. A key can have up to 16 KiB, and a value 8 MiB."""
        if type(key) is not bytes or not isinstance(value, bytes | None):
            raise TypeError("a machine's keys and values must be bytes")
        self._written[key] = value

    def scan(
        self, low: bytes = b"", high: bytes | None = None, limit: int | None = None
    ) -> list[tuple[bytes, bytes]]:
        """Return the first `limit` keys from `low` up to but without `high`, with their values."""
        keys = sorted(key for key in self._written if low <= key and (high is None or key < high))
        existing = [(key, value) for key in keys if (value := self.get(key)) is not None]
        return existing[:limit]


class Machine(ABC):
    """A replicated service of your own. Write `apply`, and keep all state in `records`.

    Members create a new instance for each command. A test needs no cluster:
    `Ledger(version=1).apply(command, Moment())`.

    Attributes:
        versions: All versions that this code can execute. Once a version has run in a cluster,
            its answers and its writes must never change. Add a version instead.
        version: The version to execute now. Old commands are replayed with their original version.
        records: The state.
    """

    versions: ClassVar[tuple[int, ...]] = (1,)

    def __init__(self, records: Records | None = None, version: int | None = None) -> None:
        self.records = records or Records()
        self.version = version or max(self.versions)

    @abstractmethod
    def apply(self, command: bytes, moment: Moment) -> bytes:
        """Execute a command and return its answer.

        It may depend only on the arguments, `records` and `version`: not on a clock, random
        numbers, files or the order of a set. After an unexpected exception, the command is undone
        and answered with `INTERNAL`.

        Raises:
            CommandRefusedError: To answer with an error.
        """

    def migrate(self, previous: int) -> None:  # noqa: B027 - most versions need none
        """Convert the records that version `previous` has left. By default, nothing changes.

        It runs before the first command of a new version. `previous` is the last version that
        executed a command, or 0. After an exception, that command fails and the next tries again.
        Replays run it for older versions too, including the first. So put the conversion to
        version 2 under `if previous < 2 <= self.version:`.
        """
