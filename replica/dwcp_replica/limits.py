"""The limits and intervals of one replica process."""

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
    """For all connections of an owner. Without sites, one key often serves all programs."""
    site_unread_bytes_max: int = 32 * 1024 * 1024
    client_unread_bytes_max: int = 256 * 1024 * 1024
    """For the frames on all connections of an owner that are incomplete, or wait for their turn."""
    doc_connections_max: int = 1024
    doc_unsent_bytes_max: int = 8 * 1024 * 1024
    """Only refusals can pile up. Other messages wait until the socket has room."""
    witness_s_max: float = 10.0
    """The time for a witness, in addition to the time for its bytes."""

    # Watches and reads
    progress_s: float = 5.0
    """After this time, a pull gets an empty answer."""
    pulls_max: int = 16_384
    page_bytes_max: int = 1024 * 1024
    page_events_max: int = 10_000
    """The maximum number of events scanned for one page. The client pulls again for the rest."""
    read_wait_s_max: float = 1.0
    """A query that has waited longer is refused. Its client may have left, or asked the log."""
    read_slice_s_max: float = 0.01
    """Reading yields to the event loop after this long."""
    index_pause_s: float = 1.0

    # Execution and the disk
    execute_s_max: float = 0.01
    """Execution yields to the event loop after this long."""
    disk_full_retry_s: float = 1.0
    quick_sync_s_max: float = 0.002
    """If half of the latest syncs took less, the event loop waits for the next one."""
    sync_stall_s_max: float = 0.05
    """The event loop waits at most this long, and then for no sync for a while."""
    disk_stalled_s_min: float = 2.0
    """A disk is reported as stalled if a write takes longer than this and a request timeout."""
    syncs_remembered: int = 16
    log_entries_max: int = 4096
    """A start reads every entry of the log, so many small entries also make a compaction due."""
    unsaved_bytes_max: int = 128 * 1024 * 1024
    volume_poll_s: float = 1.0
    settle_s: float = 10.0
    """Space goes back only after it has been unused for this long."""

    # Documents
    doc_queue_bytes: int = 4 * WINDOW_BYTES
    """The queue limit of one member, one client, or the log. An honest sender stays in its window.

    All clients of a site count as one.
    """
    frontier_check_s: float = 5.0

    # The status
    former_shown_max: int = 8
    """A status lists this many of the former members."""
