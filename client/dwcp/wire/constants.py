"""The numbers that must be equal on all members. They belong to the cluster version.

Members of two releases run side by side during an update. They must accept the same entries, and
compute the same results and digests. Even a batch size matters: it decides which entry deletes a
record. So a value here can change only with a new cluster version (docs/design/versions.md).

A number that a process may tune, such as a timeout or the size of a cache, is defined where it is
used. So is an encoding: the width and the bounds of a field are part of its type.

A name that ends in PART is a divisor: 8 means an eighth. Most headings name the module that uses
the numbers below them, and that module explains their terms.
"""

from typing import Final

SIXTEENTHS: Final = 16
"""The whole, for the shares that are given in sixteenths."""

# --- Versions -------------------------------------------------------------------------------------

CLUSTER_VERSION: Final = 1
"""The highest cluster version that this code supports (docs/design/versions.md)."""
STATE_FORMAT: Final = 3
"""Marks clusters and backups. Data of any other format is refused (docs/design/versions.md)."""

# --- Messages and requests ------------------------------------------------------------------------

MAX_FRAME_BYTES: Final = 16 * 1024 * 1024
"""A longer frame is counted and closes the connection."""
MESSAGE_DEPTH_MAX: Final = 300
"""No valid message has more levels of arrays and maps. The deepest transaction has about 260."""
MAX_ENVELOPE_BYTES: Final = 1_572_864
"""1.5 MiB, like etcd's default request limit."""
MAX_ENVELOPE_OPERATIONS: Final = 4096
USER_BYTES_MAX: Final = 64
REPLICA_WINDOW: Final = 64
"""How many envelopes of one session may wait for the client to acknowledge their replies."""
MAX_KEY_BYTES: Final = 16 * 1024
"""The maximum length of a key. etcd limits only the size of the request."""
MAX_TXN_OPERATIONS: Final = 128
"""etcd's default limit. It also limits how deeply transactions can nest: see MAX_TXN_DEPTH."""
MAX_TXN_DEPTH: Final = MAX_TXN_OPERATIONS + 1
"""The maximum depth of nested transactions.

etcd's count of operations leaves one operation less for each level, so at most an empty transaction
can be nested inside 128 others. Anything deeper is rejected as malformed, because Python versions
differ in how deep they can decode.
"""
MAX_QUERY_BYTES: Final = 256 * 1024
"""The maximum size of a query's body. Queries contain only keys, so this is enough for many."""
ACCOUNTS_BYTES_MAX: Final = 1024 * 1024
ACCOUNTS_SUMMARY_LENGTH_MAX: Final = 256

# --- Which entries and votes a member accepts (consensus/rules/proposals.py) ----------------------

IN_FLIGHT_MAX: Final = 4
"""The maximum number of proposed entries that are not final yet. A few hide the time of a round."""
BATCH_BYTES_MAX: Final = 2 * 1024 * 1024
BATCH_ENVELOPES_MAX: Final = 512
BODY_BYTES_MAX: Final = BATCH_BYTES_MAX + MAX_ENVELOPE_BYTES + 65_536
"""The maximum size of an entry's body. It must fit into a message."""
WINDOW_INTERVALS: Final = 2
"""The distance between the water marks, in checkpoint intervals (L = 2K in the PBFT paper)."""
PROPOSED_INTERVALS: Final = 3
"""A leader waits if the log after the stable checkpoint is this many checkpoint intervals large."""
ACCEPTED_INTERVALS: Final = 6
"""The same limit for followers. It is higher, as the leader may see a stable checkpoint first."""
MEMBER_REQUEST_BYTES_MAX: Final = 64 * 1024
AHEAD_MS: Final = 40_000
"""How far a proposal's time may be ahead of a follower's clock.

It also limits how far a member's clock may run ahead of the last final entry.
"""
BEHIND_MS: Final = 20_000
"""How far a proposal may be behind a backup's clock."""
INHERITED_MS: Final = 2 * AHEAD_MS
"""How far an entry of an earlier view may be ahead: the clock that accepted it may be ahead too."""
VIEW_CHANGE_HEADERS_MAX: Final = 8192
"""The maximum number of headers in a VIEW-CHANGE. A quorum of them must fit into one message."""
TERM_JUMP_MAX: Final = 2**20
"""How far above its own term a member votes, so that a liar cannot use up the term numbers."""
SLOT_VIEWS_MAX: Final = 10_000
"""No honest member is this many views ahead."""

# --- Epoch records and sites (site_rules.py) ------------------------------------------------------

CLIENTS_MAX: Final = 256
"""Each record lists all clients, and many records must fit into one answer."""
CLIENTS_BYTES_MAX: Final = 96 * 1024
"""The size limit of all clients with their rights. One frame must hold many copies of the list."""
CLIENT_PREFIXES_MAX: Final = 64
"""A client may have this many prefixes for reading, and as many for writing."""
SITE_MEMBERS_MIN: Final = 3
"""Three of four sites can evict the fourth. One of them may then lie, and none may be down."""
SITES_MAX: Final = 13
"""The maximum number of sites (organizations), and also of the members of all sites together."""
SITE_CLIENTS_MAX: Final = 16
PREFIXES_MAX: Final = 32
VALID_MS: Final = 600_000
"""How long a site's or the admin's signature on a change stays valid."""
MEMBER_BYTES: Final = 16 * 1024**2
"""What each member adds to the quota, so that a site's shares suffice even with small prefixes."""
QUOTA_PER_PREFIX_BYTE: Final = 2
"""With sites, the quota is a multiple of the prefixes' quotas, to leave room for history."""
CHANGES_AT_ONCE: Final = 10
CHANGE_EVERY_MS: Final = 3_600_000
"""Each change pauses the cluster and leaves a record, so a site's own changes are limited.

Changes of members and of clients count separately, so that new clients never delay a repair.
"""
CHANGES_PER_POLICY: Final = 50
"""Invitations and backups contain all these records, and must not outgrow their limits."""
SITE_LIST_BYTES_MAX: Final = 4096
POLICY_BYTES_MAX: Final = 8192

# --- Checkpoints and the state's digest (store/checkpoint_store.py, store/digest.py) --------------

CHECKPOINT_PART: Final = 64
CHECKPOINT_BYTES_MAX: Final = 8 * 1024**2
"""A checkpoint is due when new entries reach this size, or 1/CHECKPOINT_PART of the quota."""
REPLACED_PER_LOG_BYTE: Final = 4
"""Ordinary writes add less history than this for each byte of log."""
PENDING_KEYS_STEP: Final = 16_384
"""A checkpoint is due after this many keys of large deletes were removed, to keep it small."""
RANGE_SIZE_MAX: Final = 1024 * 1024
"""A checkpoint splits each larger range, unless it has only one record (see `record_size`)."""
RECORD_EXTRA_BYTES: Final = 2048
"""What each record adds to a range's size besides its bytes. It limits a range to 512 records."""
PAGE_RANGES: Final = 32
"""The digest hashes its ranges in groups of this many."""
MERGED_RANGE_PART: Final = 2
"""Two neighbors are merged if they fit into this part of a full range."""
SPLIT_RANGE_SIXTEENTHS: Final = 12
"""The pieces of a split range are at most this full."""
REBALANCE_EVERY: Final = 100
"""A restore makes no checkpoints, so it splits the digest's ranges after this many entries."""
KEY_BYTES_MAX: Final = MAX_KEY_BYTES + 16
"""The maximum size of a record's key: a client's key and a prefix."""
VALUE_BYTES_MAX: Final = 8 * 1024 * 1024
"""The maximum size of a value. A record must fit into a message to another replica."""

# --- Budgets, in units of work (store/meter.py, store/limits.py) ----------------------------------

OPERATION_BUDGET: Final = 150_000
"""An operation that needs more work is undone and refused."""
VOTE_BUDGET: Final = 65_536
"""After this much work to delete keys, the rest of a vote is ignored. The member repeats it."""
ENVELOPE_BUDGET: Final = 70_000
"""After this much work, the remaining operations of an envelope are deferred."""
ENTRY_BUDGET: Final = 200_000
SMALL_BUDGET: Final = 256
"""The budget of each further request of a client that has used up ENTRY_BUDGET."""

# --- Costs, in units of work ----------------------------------------------------------------------

WRITE_UNITS: Final = 16
"""The cost of writing one key, with its history and the digest."""
SEEK_UNITS: Final = 6
"""The cost of finding the start of a range."""
READ_BYTES_PER_UNIT: Final = 4096
WRITTEN_BYTES_PER_UNIT: Final = 512
"""Written bytes cost more, because they are hashed. Answers count as written."""
SCANNED_KEY_BYTES_PER_UNIT: Final = 128
WRITTEN_KEY_BYTES_PER_UNIT: Final = 64
"""Keys cost more than values: the database has an entry for each segment of a long key."""
UNCHARGED_KEYS_MAX: Final = 32
"""A list of keys charges the meter after this many."""
LOOKUP_UNITS: Final = 2
"""A lookup costs more than the next step of a scan."""
GRANTS_PER_UNIT: Final = 32
"""Comparing a key with this many grants is one unit of work."""
SETTINGS_BYTES_PER_UNIT: Final = 64
"""Decoding and encoding this many bytes of settings is one unit of work."""
SEEKS_PER_COUNT: Final = 4
"""The index finds both ends of a range, and passes a few keys at each."""
COUNTED_PER_UNIT: Final = 2048
"""Counting this many keys is one unit of work, because the index only adds up stored counts."""
UNCHARGED_BYTES_MAX: Final = 8192
"""A page charges the meter after this many bytes of keys, because each call takes time."""
OVERLAP_CHECKS_PER_UNIT: Final = 4
"""Checking this many keys of a transaction for duplicate writes is one unit of work."""
PENDING_LIST_UNITS: Final = 2
"""The cost of counting the keys in one list of a large delete."""
TRAIL_ROW_UNITS: Final = 4
"""The cost of making and storing a row of the audit trail."""
TRAIL_RECORD_UNITS: Final = 2
TRAIL_ROWS_PER_UNIT: Final = 4
"""Reading the audit trail costs TRAIL_RECORD_UNITS per record, and one unit for this many rows."""
ARCHIVE_CURSORS_PER_UNIT: Final = 4

# --- Reads and answers (store/kv/ranges.py, store/kv/browse.py) -----------------------------------

RESULT_BYTES_MAX: Final = 8 * 1024**2
"""The maximum size of one operation's result."""
ENVELOPE_RESULTS_BYTES: Final = 1024**2
"""Once an envelope's results are larger, its remaining operations are deferred."""
VERSION_OVERHEAD_BYTES: Final = 64
"""The size of a version in an answer, besides its key and value."""
LEASE_ID_BYTES: Final = 9
LAST_CHANGE_BYTES: Final = 64
"""The sizes that one lease id and one LastChange add to an answer."""
PAGE_BYTES: Final = 1024**2
MAX_PAGE_BYTES: Final = 4 * 1024**2
PREVIEW_BYTES: Final = 512
"""A Preview has at most this many bytes of its value."""
SMALL_PAGE_BYTES: Final = 16 * 1024
PAGE_KEYS_MAX: Final = 4096
"""A member does nothing else while it reads a page. Its limits keep that to about 15 ms."""
READ_HELD_BYTES_MAX: Final = 32 * 1024**2
"""A read holds at most about this much in memory, however large its range is."""
SORTED_KEPT_PART: Final = 2
"""A sorted read gives up if the best keys so far take more than this part of that memory."""
DROPPED_BYTES_PER_BYTE: Final = 16
"""Values that `keys_only` leaves out are still read, so their size counts, divided by this."""
TOMBSTONES_MAX: Final = 256
LATER_EVENTS_MAX: Final = 8192
"""After TOMBSTONES_MAX deleted keys, a read of the past tries up to this many events instead."""
BROWSE_BYTES_MAX: Final = 16 * 1024**2
"""An answer ends early once the values that were read for it have this size."""
HISTORY_KEY_WEIGHT: Final = 8
"""In a history, keys count more, because the answer contains them whole."""
LIST_UNITS_MAX: Final = 40_000
"""A list ends early after this much work (meter.py), which also limits the size of its keys."""

# --- Sessions (store/sessions.py) -----------------------------------------------------------------

SESSION_PROTECTED_MS: Final = 60 * 1000
"""A session is not evicted for this long after a request."""
SESSION_IDLE_MS: Final = 60 * 60 * 1000
SESSIONS_PER_CLIENT: Final = 1024
"""From this many sessions on, a new one replaces one that is not protected."""
SESSION_REPLY_BYTES: Final = 1024 * 1024
SHORT_REPLY_PART: Final = 8
"""A shortened answer keeps at most this fraction of a session's limit."""
SESSION_BYTES: Final = 512
"""The size of a session without its answers, as it counts towards the budget."""
REPLY_RECORD_BYTES: Final = 200
"""The stored size of an answer without its results."""
SESSIONS_BUDGET_PART: Final = 8
SESSIONS_BUDGET_BYTES_MIN: Final = 8 * 1024**2
"""All sessions together may take 1/SESSIONS_BUDGET_PART of the quota, and at least this size."""
SESSIONS_RESERVED_PART: Final = 4
"""This part of all sessions is reserved, in equal shares for each client."""
REPLIES_KEPT_SIXTEENTHS: Final = 14
"""Once the answers exceed their budget, they are cut to this much of it."""
REPLIES_KEPT_PART: Final = 2
"""Each round of cutting answers shrinks the largest sessions to this part of their size."""

# --- The quota (store/kv/quota.py, store/sites) ---------------------------------------------------

RECORD_OVERHEAD_BYTES: Final = 80
"""What the database and the digest add to each record, besides a second copy of its key."""
TOMBSTONE_BYTES: Final = 160
"""What the deletion of a key adds, besides a third copy of the key."""
LEASE_BYTES: Final = 512
"""The size of a lease for the quota. It has room for the votes of seven members."""
FULL_SIXTEENTHS: Final = 15
RECOVERED_SIXTEENTHS: Final = 14
"""A store is full above FULL_SIXTEENTHS of its quota, until it is down to RECOVERED_SIXTEENTHS."""
QUOTA_EXCESS_BYTES: Final = 4 * 1024**2
"""History is compacted after each request. Until then, the size may exceed the quota by this much.

That is more than a request's overwrites add, unless they copy large values with `ignore_value`.
"""
HISTORY_SIXTEENTHS: Final = 12
"""History may take this much of the room that the data leaves."""
HISTORY_ROOM_PART: Final = 16
"""The room for history counts as at least this part of the quota, even in a full store."""
SITES_SIXTEENTHS: Final = HISTORY_SIXTEENTHS - 1
"""The share of the quota for the sites' prefixes and history. One sixteenth is for leases."""
SITE_BURST_PART: Final = 2
SITE_WINDOW_MS: Final = 5000
"""A site may write 1/SITE_BURST_PART of its share of the history at once, and again per window."""
USAGE_SLICE_BYTES: Final = 2 * 1024**2
"""An entry counts keys of this size for their prefixes. That is at most 8,192 keys."""
TURN_MS_MIN: Final = 30_000
COPIED_BYTES_PER_MS: Final = 20_000
"""A member's turn to defragment is long enough to copy the whole quota at this rate."""

# --- History and its compaction (store/kv/event_log.py, store/kv/compaction.py) -------------------

BLOCK_REVISIONS: Final = 32
BLOCK_EVENT_BYTES_MAX: Final = 1024
"""A larger event has its own record. Otherwise a write or a read would copy too much."""
BLOCK_PLACE_MIN: Final = 4
"""A revision with at most this many events gets no block of its own, as that saves nothing."""
EVENTS_PER_SLICE: Final = 512
IDLE_EVENTS_PER_SLICE: Final = 2048
"""Ordering an entry costs as much as deleting hundreds of events, so an empty one deletes more."""
SLICES_PER_REQUEST: Final = 512
"""Enough to free QUOTA_EXCESS_BYTES, even if the history consists of the smallest events."""
URGENT_SLICES_MAX: Final = 32
"""A nearly full store weighs this many slices of a delete at once, to make room for puts."""
COMPACT_AHEAD_PART: Final = 64
COMPACT_AHEAD_BYTES_MAX: Final = 32 * 1024
"""A request frees a little more than it must, so that most small ones need not compact."""
RETENTION_STEPS: Final = 16
"""A retention period is compacted in this many steps."""
RETENTION_MARKS_MAX: Final = 2 * RETENTION_STEPS
"""After a change of the period, the marks of the old one remain for a while."""
COMPACT_BYTES_MAX: Final = 8 * 1024**2
"""`Mvcc.collect` stops after this many bytes of events."""

# --- Large deletes (store/kv/pending_deletes.py) --------------------------------------------------

DELETE_AT_ONCE_KEYS_MAX: Final = 256
DELETE_AT_ONCE_BYTES_MAX: Final = 4 * 1024**2
"""A revision removes keys up to these limits at once. Further keys are *pending* until later."""
PENDING_KEYS_MAX: Final = 1_000_000
"""Each pending key needs memory: its name, and about 130 bytes."""
PENDING_KEYS_BYTES_MAX: Final = 128 * 1024**2
"""The maximum size of the names of all pending keys."""
PENDING_LIST_KEYS_MAX: Final = 128
PENDING_LIST_BYTES_MAX: Final = 16 * 1024
"""A list ends once its keys have this size, because finishing one key writes the whole list."""
COUNTED_LISTS_MAX: Final = 16_384
"""A count reads at most this many lists. That is enough for PENDING_KEYS_MAX short keys."""
KEY_OVERHEAD_BYTES: Final = 48
"""The size of a pending key or of a gap's edge, besides its length."""
HIDDEN_PASSED_MAX: Final = 8
"""A scan pays for this many hidden records in a row. Then it jumps to the end of their gap."""
DELETE_SLICE_KEYS_MAX: Final = 2048
DELETE_SLICE_BYTES_MAX: Final = 4 * 1024**2
WEIGHED_PER_FINISHED: Final = 4
"""A slice weighs this many times more keys than it finishes, because that is faster."""
SHORT_SLICES_PER_SLICE: Final = 4
"""An entry with requests finishes only a short slice, because its clients wait."""
KEY_BYTE_WEIGHT: Final = 8
"""Towards the size of a slice, a byte of a key counts as much as this many bytes of a value."""

# --- Leases (store/kv/leases.py) ------------------------------------------------------------------

TTL_MIN: Final = 2
"""In seconds. etcd also raises shorter TTLs, to a value that depends on its election timeout."""
TTL_MAX: Final = 9_000_000_000
"""In seconds. This is etcd's limit."""
CREDITS_PER_RENEWAL: Final = 2
CREDITS_PER_VOTE: Final = 32
"""Each vote earns a few credits, so that leases still end after outages have used up the rest."""
RENEWALS_PER_VOTE: Final = 1024
LEASES_MAX: Final = 131_072
LEASES_RESERVED_PART: Final = 8
"""This part of all leases is reserved, so that one owner cannot take them all."""
QUOTA_BYTES_PER_LEASE: Final = 16 * 640
"""Sixteen times the size of a lease, rounded up."""

# --- The audit trail (store/trail.py) -------------------------------------------------------------

TRAIL_CHANGES_PART: Final = 32
TRAIL_CHANGES_BYTES_MAX: Final = 64 * 1024**2
TRAIL_ATTEMPTS_PART: Final = 128
TRAIL_ATTEMPTS_BYTES_MAX: Final = 16 * 1024**2
"""Changes and attempts each get a part of the quota, up to a maximum."""
AUDITED_KEYS_MAX: Final = 1024
"""A larger delete is audited as a range, because a row for each key could fill the trail."""
TRAIL_BLOCK_BYTES: Final = 15 * 1024
"""A block of this size takes no further record. Only a record with one row can be larger."""
TRAIL_BLOCKS_MIN: Final = 2
TRAIL_SHRINK_FACTOR: Final = 2
"""A trail that is too large shrinks by this many times the block that was just written."""
FORMER_LOGS_MAX: Final = 256
"""If former clients have this many logs of one kind, each new log replaces one of them."""
TRAIL_PAGE_BYTES: Final = 768 * 1024
"""After this many bytes, a page ends with the current request."""
TRAIL_PAGE_BYTES_MAX: Final = 896 * 1024
"""After this many bytes, a page ends even within a request, so that a session can store it."""
ARCHIVES_MAX: Final = 64
HELD_ARCHIVES_MAX: Final = 4
"""The maximum number of archives of one client. In a cluster of sites, it applies to each site."""

# --- Machines and failed steps (store/machine.py, store/failed_steps.py) --------------------------

REFUSAL_CHARACTERS_MAX: Final = 1000
MACHINE_CHECKSUM_BYTES: Final = 8
REPORTED_STEPS_MAX: Final = 2048
FAILED_REQUESTS_MAX: Final = 1024
FAILED_TASK_PAUSE_MS: Final = 10_000
"""A failed housekeeping task waits this long. Otherwise it would fail again in every entry."""

# --- The choice of the protocol and the leader (store/modes.py) -----------------------------------

REPORTS_LIVE: Final = 12
"""A report counts for this many measuring intervals."""
HAND_OVER_GAP_MS_MIN: Final = 30_000
HAND_OVER_GAP_TIMEOUTS: Final = 15
"""A hand-over to a faulty member stops the service for a few request timeouts."""
FIRST_DWELL_MS: Final = 12_000
"""How long another mode must be better before the first switch of a cluster.

A new cluster has no clients yet that a switch could disturb, and should soon run the right mode.
"""

# --- Which operations on documents are valid (crdt/meter.py) --------------------------------------

MAX_OPERATION_BYTES: Final = 1_048_576
"""The maximum size of an operation's body: 1 MiB."""
MAX_HEADS: Final = 1024
MAX_NAMES: Final = 32_768
MAX_EDITS: Final = 65_536
MAX_DEPTH: Final = 32
"""The maximum depth of a path, and of one JSON value."""
AMOUNT_MAX: Final = 2**53
NAME_MAX: Final = 256
KEY_MAX: Final = 256
"""The lengths of a document's name, and of a key in a document."""
OPERATION_STEPS_MAX: Final = 400_000
CONTAINER_STEPS: Final = 3
"""For an array or a map in the body. Every other MessagePack item is one step."""
KEY_STEPS: Final = 3
"""The extra cost of each key of a path, because it can create a map."""
SPAN_STEPS: Final = 10
"""The extra cost of an insertion, a deleted range, and each SPAN_ELEMENTS_MAX deleted elements."""
OPERATION_LEVELS_MAX: Final = MAX_DEPTH + 5
"""Arrays and maps inside each other: the body, its edits, an edit, its content, and a value."""
SPAN_ELEMENTS_MAX: Final = 1024

# --- Conflicts in documents -----------------------------------------------------------------------

RULES_MAX: Final = 256
AUTHORS_MAX: Final = 64
EXPRESSION_MAX: Final = 4096
RULES_BYTES_MAX: Final = 32_768
"""The maximum size of all encoded rules together.

It limits the size of answers that contain them.
"""
BASE_VALUES_MAX: Final = 1024
"""A conflict of more values has no base. Finding it takes memory for each pair of values."""
MERGE_STEPS_MAX: Final = 400_000
MERGE_KEY_STEPS: Final = 4
MERGE_BYTES_PER_STEP: Final = 16

# --- Images of documents (crdt/image.py, store/kv/frontiers.py) -----------------------------------

FRONTIER_HEADS_MAX: Final = 64
IMAGE_BYTES_MAX: Final = 268_435_456
"""The limit of an image, compressed or not: 256 MiB."""
COMPRESSION_RATIO_MAX: Final = 16
"""Limits decompression bombs: an image must be decompressed before its digest can be checked."""
AUTHOR_SESSIONS_MAX: Final = 1024
"""An image keeps this many of an author's newest sessions open."""
CONTRIBUTION_MAX: Final = 2**62
"""A counter's contribution has 64 bits. A larger sum takes several."""
FRONTIER_VOTES_MAX: Final = 64
FRONTIER_DOCUMENTS_MAX: Final = 65_536
QUOTA_BYTES_PER_DOCUMENT: Final = 24 * 1024
"""These two limit the number of documents. Even an empty one takes 4 KiB of their space."""
