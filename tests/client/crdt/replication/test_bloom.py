"""The Bloom filter has no false negatives, and few false positives."""

from __future__ import annotations

from random import Random

from dwcp.crdt.replication.bloom import BITS_PER_ENTRY, filter_of, may_hold


class TestFilter:
    def names(self, count: int, kind: str) -> list[bytes]:
        random = Random(kind)
        return [random.randbytes(32) for _ in range(count)]

    def test_a_filter_has_no_false_negatives(self) -> None:
        held = self.names(3000, "held")
        filter_ = filter_of(held, 12345)
        assert all(may_hold(filter_, name) for name in held)

    def test_false_positives_are_below_two_percent(self) -> None:
        filter_ = filter_of(self.names(3000, "held"), 99)
        false = sum(may_hold(filter_, name) for name in self.names(20_000, "other"))
        assert false / 20_000 < 0.02
        assert len(filter_.bits) <= 3000 * BITS_PER_ENTRY // 8 + 1

    def test_another_salt_gives_other_false_positives(self) -> None:
        held = self.names(500, "held")
        others = self.names(20_000, "other")
        first = filter_of(held, 1)
        colliding = [name for name in others if may_hold(first, name)][:20]
        assert len(colliding) >= 5
        again = filter_of(held, 2)
        assert sum(may_hold(again, name) for name in colliding) <= 2

    def test_an_empty_filter_holds_nothing(self) -> None:
        assert not may_hold(filter_of([], 0), b"n" * 32)
