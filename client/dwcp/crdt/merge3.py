"""Three-way merge of JSON values: a change that only one side made is kept."""

from __future__ import annotations

from typing import Final

from dwcp.crdt.meter import Meter
from dwcp.crdt.values import Value, canonical
from dwcp.wire.constants import MERGE_BYTES_PER_STEP, MERGE_KEY_STEPS, MERGE_STEPS_MAX


class _Absent:
    """Marks a missing key. It differs from every JSON value."""


_ABSENT: Final = _Absent()


def merge3(base: Value, left: Value, right: Value, meter: Meter | None = None) -> Value:
    """Merge two values that were both derived from `base`.

    Objects are merged key by key, at any depth. Lists are not merged. If both sides changed the
    same value differently, a change wins over a removal, and of two changes the greater canonical
    JSON wins. Swapping `left` and `right` gives the same result.

    Raises OverBudget. Several merges can share a `meter`.
    """
    merged = _merge(base, left, right, meter or Meter(MERGE_STEPS_MAX))
    assert not isinstance(merged, _Absent), "two values merge to a value"
    return merged


def _merge(base: Value, left: Value, right: Value, meter: Meter) -> Value:
    of_base, of_left, of_right = (_encoded(value) for value in (base, left, right))
    meter.charge(
        MERGE_KEY_STEPS + (len(of_base) + len(of_left) + len(of_right)) // MERGE_BYTES_PER_STEP
    )
    if of_right in (of_left, of_base):
        return left
    if of_left == of_base:
        return right
    if isinstance(left, dict) and isinstance(right, dict):
        return _merge_objects(base if isinstance(base, dict) else {}, left, right, meter)
    return left if of_left > of_right else right


def _merge_objects(
    base: dict[str, Value], left: dict[str, Value], right: dict[str, Value], meter: Meter
) -> dict[str, Value]:
    merged = {}
    for key in sorted({*left, *right}):
        of_base, of_left, of_right = (one.get(key, _ABSENT) for one in (base, left, right))
        value = _merge(of_base, of_left, of_right, meter)
        if not isinstance(value, _Absent):
            merged[key] = value
    return merged


def _encoded(value: Value) -> bytes:
    """Canonical JSON. That of a missing key is less than all others."""
    return b"" if isinstance(value, _Absent) else canonical(value)
