"""The limits and intervals of one replica process, in one place.

Each connection has an *owner*, whose limits it uses. Normally that is the client's key, and the
`client_` limits apply. If several independent sites run the cluster, it is the client's site, and
the `site_` limits apply. The former are higher, because many programs often share one key.
"""

from dataclasses import dataclass

from dwcp.crdt.replication.exchanges import WINDOW_BYTES


@dataclass(slots=True)
class NodeLimits:
    """Sizes and times that don't affect the replicated state. wire/constants.py has the others.

    Users cannot set them. Tests pass other values, so that they reach a limit quickly.
    """

    # The client port
    connections_max: int = 4096
    site_unsent_bytes_max: int = 64 * 1024 * 1024
    client_unsent_bytes_max: int = 256 * 1024 * 1024
    """The answers that may wait to be sent, on all connections of an owner together."""
    site_unread_bytes_max: int = 32 * 1024 * 1024
    client_unread_bytes_max: int = 256 * 1024 * 1024
    """The received data that may wait to be processed, on all connections of an owner together."""
    doc_connections_max: int = 1024
    doc_unsent_bytes_max: int = 8 * 1024 * 1024
    """The unsent data on one connection for documents. Only error messages can pile up there."""
    witness_s_max: float = 10.0
    """The time that another site gets to fetch the list of documents, plus time for its size."""

    # Watches and reads
    progress_s: float = 5.0
    """A watch's request for events (a *pull*) gets an empty answer after this long."""
    pulls_max: int = 16_384
    page_bytes_max: int = 1024 * 1024
    page_events_max: int = 10_000
    """The maximum number of events scanned for one page. The client pulls again for the rest."""
    read_wait_s_max: float = 1.0
    """A read that has waited longer is refused, because its client has probably given up."""
    read_slice_s_max: float = 0.01
    """Reading yields to the event loop after this long."""
    index_pause_s: float = 1.0
    """The pause between updates of the store's key counts."""

    # Execution and the disk
    execute_s_max: float = 0.01
    """Execution yields to the event loop after this long."""
    disk_full_retry_s: float = 1.0
    quick_sync_s_max: float = 0.002
    """If half of the latest syncs were faster than this, the event loop blocks for the next one."""
    sync_stall_s_max: float = 0.05
    """The event loop blocks at most this long. After a slower sync, it avoids blocking."""
    disk_stalled_s_min: float = 2.0
    """A disk counts as stalled if a write exceeds both this time and the request timeout."""
    syncs_remembered: int = 16
    log_entries_max: int = 4096
    """The log is compacted after this many entries, because a restart must read them all."""
    unsaved_bytes_max: int = 128 * 1024 * 1024
    """The changes to the state that may wait in memory while the disk is full."""
    volume_poll_s: float = 1.0
    settle_s: float = 10.0
    """Disk space is returned to the file system only after it has been unused for this long."""

    # Documents
    doc_queue_bytes: int = 4 * WINDOW_BYTES
    """The messages that one member, one owner or the log may have waiting for the documents.

    An honest sender never reaches this limit, because it pauses after WINDOW_BYTES.
    """
    frontier_check_s: float = 5.0
    """How often a member checks whether old edits of documents can be deleted."""

    # The status
    former_shown_max: int = 8
    """A status lists this many of the former members."""
