"""The limits of the key-value store, collected in one object so that tests can pass smaller ones.

Most limits affect the results of requests, so all members must use the same values.
"""

from dataclasses import dataclass

from dwcp_protocol.messages.constants import (
    BROWSE_BYTES_MAX,
    COMPACT_BYTES_MAX,
    DELETE_AT_ONCE_BYTES_MAX,
    DELETE_AT_ONCE_KEYS_MAX,
    DELETE_SLICE_BYTES_MAX,
    DELETE_SLICE_KEYS_MAX,
    HIDDEN_PASSED_MAX,
    LEASES_MAX,
    OPERATION_BUDGET,
    PAGE_KEYS_MAX,
    PENDING_KEYS_BYTES_MAX,
    PENDING_KEYS_MAX,
    PENDING_LIST_KEYS_MAX,
    READ_HELD_BYTES_MAX,
    SMALL_PAGE_BYTES,
    TOMBSTONES_MAX,
    USAGE_SLICE_BYTES,
    VOTE_BUDGET,
    WEIGHED_PER_FINISHED,
)
from dwcp_replica.store.kv.index import KEY_WEIGHT


@dataclass(frozen=True, slots=True)
class KeyLimits:
    """Limits on work, reads, deletes and caches. messages/constants.py explains the defaults."""

    leases: int = LEASES_MAX
    operation_budget: int = OPERATION_BUDGET
    vote_budget: int = VOTE_BUDGET
    compact_bytes_max: int = COMPACT_BYTES_MAX
    usage_slice_bytes: int = USAGE_SLICE_BYTES

    # Reads
    held_bytes_max: int = READ_HELD_BYTES_MAX
    small_page_bytes: int = SMALL_PAGE_BYTES
    page_keys_max: int = PAGE_KEYS_MAX
    tombstones_max: int = TOMBSTONES_MAX
    browse_bytes_max: int = BROWSE_BYTES_MAX

    # Large deletes (pending_deletes.py)
    at_once_keys_max: int = DELETE_AT_ONCE_KEYS_MAX
    at_once_bytes_max: int = DELETE_AT_ONCE_BYTES_MAX
    pending_keys_max: int = PENDING_KEYS_MAX
    pending_bytes_max: int = PENDING_KEYS_BYTES_MAX
    list_keys_max: int = PENDING_LIST_KEYS_MAX
    slice_keys_max: int = DELETE_SLICE_KEYS_MAX
    weighed_per_finished: int = WEIGHED_PER_FINISHED
    slice_bytes_max: int = DELETE_SLICE_BYTES_MAX
    passed_max: int = HIDDEN_PASSED_MAX

    # Caches. These limits do not affect results, so they may differ between members.
    block_weight: int = 16 * KEY_WEIGHT
    """The target size of a block in index.py. A block that grows to twice this size is split."""
    gaps_bytes_min: int = 256 * 1024
    """The smallest memory limit for the cache of deleted key ranges (pending_deletes.py)."""
    large_value_bytes: int = 32 * 1024
    """After a large delete, the values stay on disk for a while. Scans remember which of these
    values have at least this size, and skip them next time."""
