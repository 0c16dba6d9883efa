"""The bounded queue of operations that wait for a place in an envelope."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final, TypeVar, get_args

import msgspec
from msgspec import Struct

from dwcp.errors import Busy, Refused, TooLarge
from dwcp.wire.accounts import AccountsGetRequest
from dwcp.wire.codes import Code
from dwcp.wire.decoders import decoder_of
from dwcp.wire.envelope import MAX_ENVELOPE_BYTES, MAX_ENVELOPE_OPERATIONS
from dwcp.wire.operations import (
    MEMBER_KINDS,
    CloseSession,
    Deferred,
    LeaseGrantRequest,
    LeaseKeepAliveRequest,
    OpenSession,
    Operation,
    PutRequest,
    RangeRequest,
    Result,
    nests_too_deep,
)

ENVELOPE_OVERHEAD_BYTES: Final = 256
"""An upper bound for an envelope without operations: key, signature, three counts, framing."""
GROUP_BYTES_MAX: Final = MAX_ENVELOPE_BYTES - ENVELOPE_OVERHEAD_BYTES
REPLICA_WINDOW: Final = 64
_PLAIN: Final = (PutRequest, RangeRequest)
_CHEAP: Final = (LeaseGrantRequest, LeaseKeepAliveRequest, AccountsGetRequest)
_KINDS: Final = frozenset(get_args(Operation))
_T = TypeVar("_T")
_decode_operations: Callable[[bytes], tuple[Operation, ...]] = decoder_of(tuple[Operation, ...])
_encode = msgspec.msgpack.Encoder().encode


class Limits(Struct, frozen=True):
    """The sizes of a client's queues, and its retry times. The defaults suit most programs.

    Attributes:
        in_flight_max: How many envelopes may wait for their answers at the same time.
        window: How far sequence numbers may run ahead of the acknowledged ones. At most 64,
            because members keep that many replies of a session.
        envelope_operations_max: How many operations of concurrent calls share an envelope.
        envelope_bytes_max: The same limit in encoded bytes. A larger call is sent alone.
        waiting_operations_max: How many operations may wait to be sent. More raise `Busy`.
        waiting_bytes_max: The same limit in encoded bytes.
        retry_ms: The time after which an unanswered envelope is sent to all members. A large
            one gets the time that a slow link needs, up to half of the call's timeout.
        retry_ms_max: The limit for that time, which doubles with each retry.
        session_idle_ms_max: The idle time after which the client opens a new session.
        read_ms: How long members may take to agree on a read before it goes through the log.
            On a slow link, the last f members get twice the time that the others needed.
        apart_ms: How long an envelope in flight may hold back the next one, so that more calls
            share it. Longer if answers usually take long. 0 sends each call at once.
    """

    in_flight_max: int = 4
    window: int = 48
    envelope_operations_max: int = 1024
    envelope_bytes_max: int = 512 * 1024
    waiting_operations_max: int = 65_536
    waiting_bytes_max: int = 64 * 1024 * 1024
    retry_ms: int = 1000
    retry_ms_max: int = 8000
    session_idle_ms_max: int = 20 * 60 * 1000
    read_ms: int = 250
    apart_ms: int = 50

    def __post_init__(self) -> None:
        for name in self.__struct_fields__:
            if type(value := getattr(self, name)) is not int:
                raise TypeError(f"Limits(): {name} must be int, not {type(value).__name__}")
        ranges = {
            "in_flight_max": (1, None),
            "window": (1, REPLICA_WINDOW),
            "envelope_operations_max": (1, MAX_ENVELOPE_OPERATIONS),
            "envelope_bytes_max": (1, GROUP_BYTES_MAX),
            "retry_ms": (1, self.retry_ms_max),
        }
        for name in self.__struct_fields__:
            value, (least, most) = getattr(self, name), ranges.get(name, (0, None))
            if value < least or (most is not None and value > most):
                allowed = f"at least {least}" if most is None else f"from {least} to {most}"
                raise ValueError(f"Limits(): {name} must be {allowed}, not {value}")


class Group(Struct, frozen=True):
    """Operations submitted together: they share an envelope, in order, under one ticket.

    `encoded` is the MessagePack of each. If the replicas have deferred some of the ticket's
    operations, the group has only those, and `done` has the results of the others.
    """

    ticket: int
    operations: tuple[Operation, ...]
    encoded: tuple[bytes, ...]
    size_bytes: int
    done: tuple[Result, ...] = ()
    timeout_ms: int = 0
    """How long the caller waits. It limits the time that is allowed for a slow link."""

    def deferred(self, results: Sequence[Result]) -> Group | None:
        """The operations that must be sent again after these results, or None."""
        kinds = list(map(type, results))
        if Deferred not in kinds:
            return None
        count = kinds.index(Deferred)
        encoded, done = self.encoded[count:], (*self.done, *results[:count])
        operations, size_bytes = self.operations[count:], sum(map(len, encoded))
        return Group(self.ticket, operations, encoded, size_bytes, done, self.timeout_ms)


class OperationQueue:
    """A bounded queue of groups."""

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self.groups: dict[int, Group] = {}
        """The waiting groups by ticket, oldest first. Only this class changes them."""
        self._operations = 0
        self._bytes = 0
        self._has_backlog = False

    def add(self, group: Group) -> None:
        """Append a group. Raises Busy when the queue is full."""
        count, held_bytes = self._operations + len(group.encoded), self._bytes + group.size_bytes
        limits = self._limits
        if count > limits.waiting_operations_max or held_bytes > limits.waiting_bytes_max:
            raise Busy(
                f"{self._operations} operations ({self._bytes} bytes) are waiting already: "
                "wait for some of them, or send from fewer tasks"
            )
        self.groups[group.ticket] = group
        self._operations, self._bytes = count, held_bytes

    def put_back(self, groups: Sequence[Group]) -> None:
        """Return groups to the front, even if the queue is full: they were accepted before."""
        self.groups = {group.ticket: group for group in groups} | self.groups
        self._has_backlog = True
        self._operations += sum(len(group.operations) for group in groups)
        self._bytes += sum(group.size_bytes for group in groups)

    def withdraw(self, ticket: int) -> bool:
        """Remove a queued group. Returns True if it was queued and none of it was executed."""
        group = self.groups.pop(ticket, None)
        if group is not None:
            self._operations -= len(group.operations)
            self._bytes -= group.size_bytes
        return group is not None and not group.done

    def fold(self) -> tuple[Group, ...]:
        """Take the groups of the next envelope: at least one, unless none waits.

        Replicas defer whatever follows a few expensive operations. So while there is a backlog,
        cheap calls go first in their envelope. Otherwise a lease could end while its renewal waits.
        """
        taken = self._take_oldest()
        if not self._has_backlog:
            return taken
        self._has_backlog = bool(self.groups)
        return tuple(sorted(taken, key=_may_be_expensive))

    def _take_oldest(self) -> tuple[Group, ...]:
        operations_max = self._limits.envelope_operations_max
        bytes_max = self._limits.envelope_bytes_max
        if self._operations <= operations_max and self._bytes <= bytes_max:
            return self.drain()
        taken: list[Group] = []
        operations = size_bytes = 0
        for group in self.groups.values():
            operations += len(group.operations)
            size_bytes += group.size_bytes
            if taken and (operations > operations_max or size_bytes > bytes_max):
                break
            taken.append(group)
        for group in taken:
            self.withdraw(group.ticket)
        return tuple(taken)

    def drain(self) -> tuple[Group, ...]:
        """Take all groups."""
        taken = tuple(self.groups.values())
        self.groups.clear()
        self._operations = self._bytes = 0
        return taken


def _may_be_expensive(group: Group) -> bool:
    return not all(
        not one.prev_kv if type(one) is PutRequest else type(one) in _CHEAP
        for one in group.operations
    )


def group_of(ticket: int, operations: Sequence[Operation], timeout_ms: int = 0) -> Group:
    """Check and encode the operations of one call.

    Replicas refuse a whole request for one malformed operation, so none may get into a request that
    other calls share. Raises TypeError, and Refused if the operations can never be sent.
    """
    if len(operations) != 1 or type(operations[0]) not in _PLAIN:
        _check(operations)
    decoded = checked_value(operations, _decode_operations)
    encoded = tuple(map(_encode, decoded))
    size_bytes = sum(map(len, encoded))
    if size_bytes > GROUP_BYTES_MAX:
        raise TooLarge(size_bytes, GROUP_BYTES_MAX)
    return Group(ticket, decoded, encoded, size_bytes, (), timeout_ms)


def checked_value(value: object, decode: Callable[[bytes], _T]) -> _T:
    """Return a value as replicas would decode it. Raises TypeError, or Refused for a bad value."""
    try:
        return decode(_encode(value))
    except (msgspec.DecodeError, OverflowError, UnicodeError, RecursionError) as error:
        text, _, path = str(error.__context__ or error).partition(" - at `$")
        problem = f"invalid {_field_at(value, path)}: {text}"
        if ", got `" in str(error):  # msgspec has one class for wrong types and wrong values
            raise TypeError(problem) from None
        raise Refused(Code.INVALID_ARGUMENT, problem) from None


def _field_at(value: object, path: str) -> str:
    """The name of the field at one of msgspec's paths, such as `[0][3]`."""
    name = "argument"
    with suppress(IndexError):
        for index in map(int, re.findall(r"\d+", path)):
            if isinstance(value, msgspec.Struct):
                tag = ("type",) if value.__struct_config__.tag is not None else ()
                field = (*tag, *value.__struct_fields__)[index]
                name, value = f"{type(value).__name__}.{field}", getattr(value, field, None)
            elif isinstance(value, list | tuple):
                value = value[index]
    return name


def _check(operations: Sequence[Operation]) -> None:
    """Raise Refused if replicas would refuse these operations."""
    if not operations:
        raise Refused(
            Code.INVALID_ARGUMENT, "cannot send an empty group: give one operation or more"
        )
    if len(operations) > MAX_ENVELOPE_OPERATIONS:
        raise Refused(
            Code.INVALID_ARGUMENT,
            f"{len(operations)} operations do not fit one envelope: send at most "
            f"{MAX_ENVELOPE_OPERATIONS} together",
        )
    kinds = set(map(type, operations))
    if unknown := kinds - _KINDS:
        raise TypeError(f"expected an operation such as PutRequest, got {unknown.pop().__name__}")
    if not kinds.isdisjoint(MEMBER_KINDS):
        raise Refused(Code.INVALID_ARGUMENT, "only members can send reports and votes")
    if not kinds.isdisjoint((OpenSession, CloseSession)):
        raise Refused(Code.INVALID_ARGUMENT, "the client opens and closes its sessions by itself")
    if nests_too_deep(operations):
        raise Refused(Code.INVALID_ARGUMENT, "etcdserver: too many operations in txn request")
