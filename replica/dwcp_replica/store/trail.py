"""The audit trail: who changed what, without values. It is part of the replicated state.

The trail has two *kinds* of rows, each with a share of the quota: the changes, and the *attempts*,
which changed nothing. So a client that may not write cannot push out a change.

Each site has a *log* of each kind, and so has the empty name, for rows without a site. If a share
is full, its longest log drops its oldest records. A site that floods the trail to hide a change
then loses its own rows first, and the others can still prove that they did not make that change.

A log is a series of blocks, each named by its offset in the log. A block has the records of many
requests, because hashing and storing each alone would cost more than the write that it describes.
The blocks are written like keys, so a failed step undoes them too.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from heapq import merge
from itertools import islice
from typing import Any, Final, TypeVar

from msgspec import Struct

from dwcp.wire import operations as wire
from dwcp.wire.codes import Code
from dwcp.wire.operations import reads_only
from dwcp.wire.records import EpochRecord
from dwcp.wire.sites import sites_of
from dwcp_replica.store.kv.mvcc import PUT_DONE, Mvcc
from dwcp_replica.store.kv.operations import OPERATIONS
from dwcp_replica.store.layout import OK, TRAIL, TrailChange, decoder, encode, number
from dwcp_runtime.wire.volume import trail_bytes

CHANGES: Final = 0
ATTEMPTS: Final = 1
BLOCK_BYTES: Final = 15 * 1024
"""A block of this size takes no further record. Only a record with one row can be larger."""
ATTEMPTED_KEYS_MAX: Final = 8


class Request(Struct, frozen=True, array_like=True, gc=False):
    """An envelope: its log entry, its place there, and the names that its client had then.

    `wall_ms` is only the leader's claim. The names are empty for an expiry and a switch.
    """

    index: int
    place: int
    epoch: int
    wall_ms: int
    client: str = ""
    site: str = ""


Row = tuple[Request, TrailChange]
Log = tuple[int, str]
"""The kind and the site."""
Listener = Callable[[Iterable[Row]], None]
_Result = TypeVar("_Result")
_decode_block = decoder(list[tuple[Request, list[TrailChange]]])


class Trail:
    """Writes and reads the trail. The offsets of its logs are in the KeyHead."""

    def __init__(self, keys: Mvcc) -> None:
        self._keys = keys
        self._records = keys.records
        self.users: Sequence[bytes] = ()
        """Those of the current step's envelope."""
        self.noted: list[TrailChange] = []
        """The rows of the latest step."""

    def enter(self, record: EpochRecord) -> None:
        """Use an epoch's clients and quota. This changes no state."""
        site_of = dict(sites.owners()) if (sites := sites_of(record)) else {}
        self.names = {one.key: (one.name, site_of.get(one.key, "")) for one in record.clients}
        self._bytes_max = trail_bytes(record.settings.quota_bytes)

    # --- writing ---------------------------------------------------------------------------------

    def record(self, request: Request, step: Callable[[], _Result]) -> _Result:
        """Run a step, and store what it notes."""
        self.noted, self.users = [], ()
        result = step()
        attempts = [one for one in self.noted if one.outcome != OK]
        changes = [one for one in self.noted if one.outcome == OK] if attempts else self.noted
        self._append((CHANGES, request.site), request, changes)
        self._append((ATTEMPTS, request.site), request, attempts)
        return result

    def note(self, position: int, operation: wire.Operation, result: wire.Result) -> None:
        """Take what the envelope's operation number `position` has just done."""
        changed, users = self._keys.changed, self.users
        if result is PUT_DONE and not users:  # the usual case, and much faster
            changed[0].position = position
            self.noted.append(changed.pop())
            return
        for change in changed or self._without_effect_on_keys(operation, result):
            change.position = position
            if type(result) is wire.TxnResponse and changed and not result.succeeded:
                change.detail = "comparison failed"
            if position <= len(users):
                change.user = users[position - 1]
            self.noted.append(change)
        changed.clear()

    def note_switch(self) -> TrailChange:
        """Note an order. The next epoch's record has its content, but no date and no revision."""
        self.noted.append(change := TrailChange(self._keys.revision, "switch"))
        return change

    def _without_effect_on_keys(
        self, operation: wire.Operation, result: wire.Result
    ) -> Iterator[TrailChange]:
        if type(result) is wire.Deferred:
            return
        for one in islice(_writes(operation), ATTEMPTED_KEYS_MAX):
            if (audit := OPERATIONS[type(one)].audit) is None:
                continue
            fields: dict[str, Any] = {"operation": one.__struct_config__.tag, **audit(one, result)}
            change = TrailChange(self._keys.revision, **fields)
            if type(result) is wire.Failure:
                # Only the code, because a machine's message may quote its command.
                change.outcome = Code(result.code).name.lower()
            elif type(result) is wire.TxnResponse and not result.succeeded:
                change.outcome = "comparison_failed"
            yield change

    def _append(self, log: Log, request: Request, changes: list[TrailChange]) -> None:
        if not changes:
            return
        record = encode((request, changes))
        # Each log keeps its newest block, so large blocks would exceed the share.
        if len(record) > BLOCK_BYTES and (half := len(changes) // 2):
            self._append(log, request, changes[:half])
            self._append(log, request, changes[half:])
            return
        first, last = self._keys.head.trail.get(log, (0, 0))
        block = self._block(log, last)
        if len(block) >= BLOCK_BYTES:
            last, block = last + len(block), b""
        # A block is a MessagePack array: the byte dd, four bytes for its length, and the records.
        count = int.from_bytes(block[1:5], "big") + 1
        block = b"".join((b"\xdd", count.to_bytes(4, "big"), memoryview(block)[5:], record))
        self._records.set(_block_key(log, last), block)
        self._keys.head.set_trail(log, first, last)
        self._make_room(log[0], len(block))

    def _make_room(self, kind: int, block_bytes: int) -> None:
        head = self._keys.head
        sizes = {log: last - first for log, (first, last) in head.trail.items() if log[0] == kind}
        # After the quota was lowered, no single request has to delete all the excess.
        goal = max(self._bytes_max[kind] - block_bytes, sum(sizes.values()) - 2 * block_bytes, 0)
        while sum(sizes.values()) > goal:
            _, log = max((size_bytes, log) for log, size_bytes in sizes.items())
            first, last = head.trail[log]
            size_bytes = len(self._block(log, first))
            assert size_bytes, "the blocks of a log have no gap"
            self._records.remove(_block_key(log, first))
            head.set_trail(log, first + size_bytes, last)
            sizes[log] -= size_bytes

    # --- reading ---------------------------------------------------------------------------------

    def rows(self) -> Iterator[Row]:
        """All stored changes and attempts, in the order of their execution."""
        logs = map(self._rows, self._keys.head.trail)
        return merge(*logs, key=lambda row: (row[0].index, row[0].place, row[1].position))

    def complete_after(self) -> dict[Log, Row]:
        """The oldest row of each log that has dropped any since the genesis.

        Nothing after this row is missing. Earlier rows of its entry and revision may be.
        """
        return {log: next(self._rows(log)) for log, at in self._keys.head.trail.items() if at[0]}

    def _rows(self, log: Log) -> Iterator[Row]:
        offset = self._keys.head.trail[log][0]
        while block := self._block(log, offset):
            offset += len(block)
            for request, changes in _decode_block(block):
                yield from ((request, change) for change in changes)

    def _block(self, log: Log, offset: int) -> bytes:
        return self._records.get(_block_key(log, offset)) or b""


def _block_key(log: Log, offset: int) -> bytes:
    return TRAIL + b"%c%s\0" % (log[0], log[1].encode()) + number(offset)


def _writes(operation: wire.Operation) -> Iterator[wire.Operation]:
    """The puts and deletes in both branches of a transaction, or any other write itself."""
    if type(operation) is wire.TxnRequest:
        for one in operation.success + operation.failure:
            yield from _writes(one)
    elif not reads_only(operation):
        yield operation
