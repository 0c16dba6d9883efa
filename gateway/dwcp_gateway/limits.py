"""The limits and intervals of one gateway process."""

from dataclasses import dataclass

from dwcp_runtime.listener import TRUSTED, PoolLimits


@dataclass(slots=True)
class GatewayLimits:
    """Sizes and times that users cannot set. Tests pass other values, to reach a limit quickly."""

    trusted: PoolLimits = TRUSTED
    """For all connections of callers that have authenticated."""
    requests_bytes_max: int = 128 * 1024 * 1024
    """The memory for a connection's open streams and unread requests. A stream beyond it is reset.

    Flow control cannot limit this: a client may fill any window with halves of its requests.
    """
    health_timeout_ms: int = 3000
    renewal_wait_s_max: float = 0.25
    """etcd's Go client repeats a renewal that has no answer after 500 ms."""
    join_wait_ms: int = 25
    counts_max: int = 1024
    """The size of `Backend.counts`."""

    # Watches
    responses_waiting_max: int = 64
    """The limit for the items in one stream's queue. Its watches wait while the queue is full."""
    item_bytes: int = 16 * 1024
    """Responses share an item of the queue until it has this size."""

    # Users and roles
    accounts_read_s: float = 1.0
    accounts_valid_s: float = 5.0
    login_wait_s: float = 1.0
