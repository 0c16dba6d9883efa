"""A simulated disk. It can be slow, full or damaged, but keeps everything that was synced.

A crash tears the records that were being written, and damage changes one that was synced. Both
happen to the bytes of a real segment, with stand-ins for the records. The code of the real log then
decides what is left, and whether the replica is mute (durable/wal.py).
"""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Final

from dwcp_replica.consensus.effects import Record
from dwcp_replica.durable import segment
from dwcp_sim.world.network import World

SPIKE: Final = 0.03
"""The share of writes that take ten times as long."""

_HEADER: Final = segment.SegmentHeader(1, 1, bytes(segment.BINDING_BYTES), b"a simulated salt")
_STAND_IN: Final = b"record" * 60
_RECORD_BYTES: Final = segment.FRAME_BYTES + len(_STAND_IN)


def _written(count: int) -> bytearray:
    """A segment with one group of records."""
    records = (segment.encode_record(_HEADER, n + 1, _STAND_IN, n) for n in range(count))
    return bytearray(_HEADER.encode() + b"".join(records))


def _torn(count: int, whole: int, random: Random) -> bytearray:
    """The first `whole` records reached the disk, the next did not, and any later sectors did."""
    data = _written(count)
    size = segment.SECTOR_BYTES
    first = segment.HEADER_BYTES + whole * _RECORD_BYTES
    for start in range(first - first % size, len(data), size):
        if start <= first or random.random() < 0.5:
            lost = slice(max(start, first), start + size)
            data[lost] = bytes(len(data[lost]))
    return data[: random.randint(first, len(data))]


class Disk:
    """The log of one member."""

    def __init__(
        self, world: World, random: Random, sync_ms: int, keep: Callable[[Record], None]
    ) -> None:
        self.records: list[Record] = []
        self.busy = False
        self.busy_ms = 0
        """The total time of all writes."""
        self.mute: str | None = None
        self._world = world
        self._random = random
        self._sync_ms = sync_ms
        self._keep = keep
        self.read_only = False
        self._full = False
        self._writing: list[Record] = []
        self._replacement: list[Record] = []
        self._parked: Callable[[], None] | None = None
        self._incarnation = 0

    def write(
        self,
        records: list[Record],
        done: Callable[[], None],
        replacement: list[Record] | None = None,
    ) -> None:
        """Write records and call `done` when they are durable. Only one write runs at a time.

        With `replacement`, the log is compacted: these records replace all earlier ones, which are
        removed once the new ones are durable.
        """
        assert not self.busy, "one group is being written"
        self.busy = True
        self._replacement = replacement or []
        self._writing = records
        if self._full:
            self._parked = done
        else:
            self._begin(done)

    def fill(self) -> None:
        """The disk is full from now on. Writes have to wait."""
        self._full = True

    def free(self) -> None:
        """The disk has free space again."""
        self._full = False
        if self._parked is not None:
            done = self._parked
            self._parked = None
            self._begin(done)

    def crash(self) -> None:
        """The machine crashes.

        Of the records being written, the first few may be on disk, or none.
        """
        writing = len(self._writing) + len(self._replacement)
        torn = self._random.randint(0, writing) if self._random.random() < 0.5 else 0
        if self._parked is None:
            torn = self._recover(_torn(writing, torn, Random(self._world.now_ms)))
            self._store(self._writing[:torn])
            self._store_replacement(self._replacement[: max(0, torn - len(self._writing))])
        self._incarnation += 1
        self.busy = False
        self._writing = []
        self._replacement = []
        self._parked = None

    def damage(self, *, tail: bool) -> None:
        """Damage a record. This is noticed at the next start. An empty log is not changed."""
        if not self.records:
            return
        at = len(self.records) - 1 if tail else self._random.randrange(len(self.records))
        data = _written(1 if tail else 2)
        data[segment.HEADER_BYTES + self._world.now_ms % _RECORD_BYTES] ^= 1
        del self.records[at + self._recover(data) :]

    def _recover(self, data: bytearray) -> int:
        """Read a segment whose sync mark is lost. Returns the number of records that are left."""
        scan = segment.scan_segment(_HEADER, bytes(data))
        if scan.damage not in (None, segment.DamageKind.UNFINISHED):
            self.read_only = scan.damage is segment.DamageKind.MIDDLE
            self.mute = f"damaged {scan.damage}"
        return len(scan.payloads)

    def _begin(self, done: Callable[[], None]) -> None:
        delay = self._sync_ms * 10 if self._random.random() < SPIKE else self._sync_ms
        self.busy_ms += delay
        self._world.after(delay, self._finish, self._incarnation, done)

    def _finish(self, incarnation: int, done: Callable[[], None]) -> None:
        if incarnation != self._incarnation:
            return
        self._store(self._writing)
        if self._replacement and not self.read_only:
            self.records = []
        self._store_replacement(self._replacement)
        self._writing = []
        self._replacement = []
        self.busy = False
        done()

    def _store_replacement(self, records: list[Record]) -> None:
        """Store records of a compacted log. They contain nothing new, so the checker skips them."""
        if not self.read_only:
            self.records += records

    def _store(self, records: list[Record]) -> None:
        if self.read_only:
            return
        self.records += records
        for record in records:
            self._keep(record)
