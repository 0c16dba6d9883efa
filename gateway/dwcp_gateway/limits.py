"""The limits and intervals of one gateway process."""

from dataclasses import dataclass

from dwcp_runtime.listener import TRUSTED, PoolLimits


@dataclass(slots=True)
class GatewayLimits:
    """Sizes and times that users cannot set. Tests pass other values, to reach a limit quickly."""

    trusted: PoolLimits = TRUSTED
    """The limits that all connections of authenticated callers share."""
    requests_bytes_max: int = 128 * 1024 * 1024
    """The memory for a connection's open streams and unread requests. Further streams are reset.

    HTTP/2's flow control cannot enforce this. A client could fill the window with incomplete
    requests, and none of them could then finish.
    """
    health_timeout_ms: int = 3000
    renewal_wait_s_max: float = 0.25
    """How long a lease renewal may wait to be batched. etcd's Go client retries after 500 ms."""
    join_wait_ms: int = 25
    """How long a request for a busy lock may wait to be batched with the lock's release."""
    counts_max: int = 1024
    """How many paginated range reads have their number of remaining keys cached."""

    # Watches
    responses_waiting_max: int = 64
    """The limit for the items in one stream's queue. Its watches wait while the queue is full."""
    item_bytes: int = 16 * 1024
    """Small responses are combined into one item of that queue, up to this size."""

    # Users and roles
    accounts_read_s: float = 1.0
    """How often the gateway reads the users and roles from the cluster."""
    accounts_valid_s: float = 5.0
    """How long it relies on them after its last successful read."""
    login_wait_s: float = 1.0
    """How long a login waits for a new read, before it uses the last known users."""
