"""Limits of the key-value store."""

from dataclasses import dataclass

from dwcp_replica.store.kv.index import KEY_WEIGHT


@dataclass(frozen=True, slots=True)
class KeyLimits:
    """Limits of the store. All replicas must use the same values.

    `operation_budget`: the work that one operation may do, see meter.py.
    """

    leases: int = 131_072
    operation_budget: int = 150_000
    vote_budget: int = 65_536
    """After this much work to delete keys, the rest of a vote is ignored. The member repeats it."""
    compact_bytes_max: int = 8 * 1024**2
    """`Mvcc.collect` stops after this many bytes of events."""
    usage_slice_bytes: int = 2 * 1024**2
    """An entry counts keys of this size for their prefixes. That is at most 8,192 keys."""

    # Reads
    held_bytes_max: int = 32 * 1024**2
    """A read holds at most about this much in memory, however large its range is."""
    small_page_bytes: int = 16 * 1024
    page_keys_max: int = 4096
    """A member does nothing else while it reads a page. Its limits keep that to about 15 ms."""
    tombstones_max: int = 256
    browse_bytes_max: int = 16 * 1024**2
    """An answer ends early once the values that were read for it have this size."""
    block_weight: int = 16 * KEY_WEIGHT
    """The weight of an index block that was just counted. At twice as much, it is stale."""

    # Large deletes (pending_deletes.py)
    at_once_keys_max: int = 256
    at_once_bytes_max: int = 4 * 1024**2
    """A revision only lists the deleted keys beyond these limits."""
    pending_keys_max: int = 1_000_000
    """Each needs memory: its name, and about 130 bytes."""
    pending_bytes_max: int = 128 * 1024**2
    """The size of all their names."""
    list_keys_max: int = 128
    slice_keys_max: int = 2048
    weighed_per_finished: int = 4
    """A slice weighs this many times more keys than it finishes, because that is faster."""
    slice_bytes_max: int = 4 * 1024**2
    passed_max: int = 8
    """A scan passes this many hidden records in a row. Then it jumps to the end of their gap."""
    gaps_bytes_min: int = 256 * 1024
    """Gaps of this size are kept, however few keys are pending."""
    large_value_bytes: int = 32 * 1024
    """Scans read a hidden record of this size only once, because they don't pay for it."""
