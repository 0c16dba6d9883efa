"""The bounded queue of operations that wait for a place in an envelope."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Final

import msgspec
from msgspec import Struct

from dwcp.errors import INVALID_ARGUMENT, Busy, Refused, TooLarge
from dwcp.wire.envelope import MAX_ENVELOPE_BYTES, MAX_ENVELOPE_OPERATIONS
from dwcp.wire.operations import (
    CloseSession,
    OpenSession,
    Operation,
    TxnRequest,
    nests_too_deep,
)

ENVELOPE_OVERHEAD_BYTES: Final = 256
"""An upper bound for an envelope without operations: key, signature, three counts, framing."""
GROUP_BYTES_MAX: Final = MAX_ENVELOPE_BYTES - ENVELOPE_OVERHEAD_BYTES
REPLICA_WINDOW: Final = 64
_encode = msgspec.msgpack.Encoder().encode


class Limits(Struct, frozen=True):
    """The limits of one client. Sizes refer to the encoded operations.

    An envelope is closed at `envelope_bytes_max`; one group of operations that is larger (up to
    what a replica accepts) is sent alone. `window` is how far sequence numbers run ahead of the
    acknowledged ones: replicas keep that many replies of a session, at most 64. `open_ms_max` is
    how long one request to open a session is repeated: replicas accept it while its time is within
    ten minutes of theirs. `read_ms` is how long replicas may take to agree on a read that bypasses
    the log. While a request is in flight, the next one is sent `apart_ms` later at the earliest
    (request_pacer.py); with 0 nothing waits for others.
    """

    in_flight_max: int = 4
    window: int = 48
    envelope_operations_max: int = 1024
    envelope_bytes_max: int = 512 * 1024
    waiting_operations_max: int = 65_536
    waiting_bytes_max: int = 64 * 1024 * 1024
    retry_ms: int = 1000
    retry_ms_max: int = 8000
    open_ms_max: int = 5 * 60 * 1000
    session_idle_ms_max: int = 20 * 60 * 1000
    read_ms: int = 250
    apart_ms: int = 50

    def __post_init__(self) -> None:
        assert self.in_flight_max >= 1, "nothing could be sent"
        assert 1 <= self.window <= REPLICA_WINDOW, "replicas would refuse what is sent"
        assert 1 <= self.envelope_operations_max <= MAX_ENVELOPE_OPERATIONS
        assert 1 <= self.envelope_bytes_max <= GROUP_BYTES_MAX
        assert 1 <= self.retry_ms <= self.retry_ms_max


class Group(Struct, frozen=True):
    """Operations submitted together: they share an envelope, in order, under one ticket.

    `encoded` is the MessagePack of each.
    """

    ticket: int
    operations: tuple[Operation, ...]
    encoded: tuple[msgspec.Raw, ...]
    size_bytes: int


class OperationQueue:
    """A bounded queue of groups. Withdrawn groups are skipped."""

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self._groups: deque[Group] = deque()
        self._waiting: dict[int, Group] = {}
        self._operations = 0
        self._bytes = 0

    def __len__(self) -> int:
        return len(self._waiting)

    def __contains__(self, ticket: int) -> bool:
        return ticket in self._waiting

    def add(self, ticket: int, operations: Sequence[Operation]) -> None:
        """Append a group. Raises Refused when it can never be sent, Busy when the queue is full."""
        encoded, size_bytes = _encoded(operations)
        group = Group(ticket, tuple(operations), encoded, size_bytes)
        limits = self._limits
        if (
            self._operations + len(group.operations) > limits.waiting_operations_max
            or self._bytes + group.size_bytes > limits.waiting_bytes_max
        ):
            raise Busy(
                f"{self._operations} operations ({self._bytes} bytes) are waiting already: "
                "wait for some of them, or send from fewer tasks"
            )
        self._groups.append(group)
        self._waiting[ticket] = group
        self._operations += len(group.operations)
        self._bytes += group.size_bytes

    def withdraw(self, ticket: int) -> bool:
        """Remove a queued group. Returns False if it is not in the queue."""
        group = self._waiting.get(ticket)
        if group is None:
            return False
        self._forget(group)
        while self._groups and self._groups[0].ticket not in self._waiting:
            self._groups.popleft()
        return True

    def fold(self) -> tuple[Group, ...]:
        """Take the groups of the next envelope: at least one, unless none waits."""
        taken: list[Group] = []
        operations = size_bytes = 0
        while self._groups:
            group = self._groups[0]
            if group.ticket in self._waiting:
                operations += len(group.operations)
                size_bytes += group.size_bytes
                if taken and (
                    operations > self._limits.envelope_operations_max
                    or size_bytes > self._limits.envelope_bytes_max
                ):
                    break
                taken.append(group)
                self._forget(group)
            self._groups.popleft()
        return tuple(taken)

    def drain(self) -> tuple[int, ...]:
        """Remove all groups, and return their tickets in order."""
        tickets = tuple(self._waiting)
        self._groups.clear()
        self._waiting.clear()
        self._operations = self._bytes = 0
        return tickets

    def _forget(self, group: Group) -> None:
        del self._waiting[group.ticket]
        self._operations -= len(group.operations)
        self._bytes -= group.size_bytes


def _encoded(operations: Sequence[Operation]) -> tuple[tuple[msgspec.Raw, ...], int]:
    """Encode each operation, and total the sizes. Raises Refused if replicas would refuse them."""
    if not operations:
        raise Refused(INVALID_ARGUMENT, "cannot send an empty group: give one operation or more")
    if len(operations) > MAX_ENVELOPE_OPERATIONS:
        raise Refused(
            INVALID_ARGUMENT,
            f"{len(operations)} operations do not fit one envelope: send at most "
            f"{MAX_ENVELOPE_OPERATIONS} together",
        )
    kinds = set(map(type, operations))
    if not kinds.isdisjoint((OpenSession, CloseSession)):
        raise Refused(INVALID_ARGUMENT, "the client opens and closes its sessions by itself")
    if TxnRequest in kinds and any(map(nests_too_deep, operations)):
        raise Refused(INVALID_ARGUMENT, "etcdserver: too many operations in txn request")
    encoded = [_encode(operation) for operation in operations]
    size_bytes = sum(map(len, encoded))
    if size_bytes > GROUP_BYTES_MAX:
        raise TooLarge(size_bytes, GROUP_BYTES_MAX)
    return tuple(map(msgspec.Raw, encoded)), size_bytes
