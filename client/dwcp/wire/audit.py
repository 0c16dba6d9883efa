"""The rows of the audit trail, and the operations that read and archive them.

The *trail* records who changed what. It has separate *logs* for each client, and drops old rows
when it is full. To keep the rows, an auditor copies them to an *archive*, one *part* at a time. The
members build each part and keep only its hash, so that even future members can confirm that it is
genuine.

    auditor                                    members
    ArchivePrepareRequest  ─────────────────>  build the next part, remember it as prepared
    stores the part        <─────────────────
    ArchiveCommitRequest   ─────────────────>  add its hash to the archive

After a crash at any point, the archive lists only parts that the auditor has stored. The commit
does not read the rows again, so it succeeds even if the trail has dropped them in the meantime.

The parts form binary hash trees, as in a skew-binary list (Myers 1983): if the two newest trees
have the same size, the next part becomes their parent. The members keep O(log n) roots. Each hash
comes with the range of times and revisions in its tree, so a search can skip whole trees.

All these operations need the right `audit`.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import StrEnum
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct

from dwcp.wire.signing import Count, Hash, digest

ARCHIVE_ID_BYTES: Final = 8
ArchiveId = Annotated[bytes, Meta(min_length=ARCHIVE_ID_BYTES, max_length=ARCHIVE_ID_BYTES)]
NO_ARCHIVE: Final = "none"
"""In metrics, this stands for the id of an archive that does not exist yet."""

# --- rows -----------------------------------------------------------------------------------------

CHANGES: Final = 0
ATTEMPTS: Final = 1
"""The two kinds of rows. An attempt has changed nothing."""
OK: Final = "ok"
"""The outcome of a TrailChange that took effect."""
SITE_OWNER: Final = b"site:"
"""The prefix of an owner that is a site (an organization). No client's name has a colon."""
EXPIRED: Final = "expired:"
"""Expired leases are logged under a made-up client name: this prefix and the leases' owner."""
FORGOTTEN: Final = "forgotten:"
"""The made-up client name of a log that shows how much of former clients' logs was deleted."""


class Detail(StrEnum):
    """A code for extra information in a row. The program that shows the row turns it into words."""

    COMPARISON_FAILED = "comparison-failed"
    TXN_REFUSED = "txn-refused"
    AUTH_ON = "auth-on"
    AUTH_OFF = "auth-off"
    BELOW_REVISION = "below-revision"
    ACTIVATE = "activate"
    DEACTIVATE = "deactivate"
    ARCHIVE = "archive"


class Request(Struct, frozen=True, array_like=True, gc=False):
    """The request behind some rows: its position in the log, and its sender's name at that time.

    `wall_ms` is the leader's clock, which nobody checks. `client` and `site` are empty if a lease
    has expired or the configuration has changed.
    """

    index: int
    place: int
    epoch: int
    wall_ms: int
    client: str = ""
    site: str = ""


class TrailChange(Struct, array_like=True, gc=False):
    """A row of the audit trail: one effect of an operation.

    - `position`: the number of the operation in its request, from 1.
    - `revision`: the revision of the change. If no key changed, the newest revision at that time.
    - `range_end`: set if the row is about a range. With the outcome OK, `count` keys were deleted.
    - `lease`: the lease that was granted or has ended, or that the key has after a put.
    - `owner`: the client or site whose lease has ended.
    - `outcome`: OK, "no_change", "comparison_failed", or the name of a gRPC code.
    - `detail`: a Detail, and its value or "".
    - `user`: for whom the client claims to have acted.
    """

    revision: int
    operation: str
    key: bytes = b""
    lease: int = 0
    range_end: bytes = b""
    count: int = 1
    owner: bytes = b""
    outcome: str = OK
    detail: tuple[str, int | str] | None = None
    user: bytes = b""
    position: int = 0

    def concerns(self, key: bytes) -> bool:
        """True if the row is about this key, or about a range that has it."""
        if not self.range_end:
            return self.key == key
        return self.key <= key and (key < self.range_end or self.range_end == b"\0")


Record = tuple[Request, list[TrailChange]]
Row = tuple[Request, TrailChange]
Log = tuple[int, str, str]
"""The name of a log: (kind of rows, site, client)."""


def row_order(row: Row) -> tuple[int, int, int, int]:
    """The sort key that puts the rows of all logs in the order of their execution."""
    request, change = row
    return request.index, request.place, change.position, change.revision


class Span(Struct, frozen=True, array_like=True):
    """The lowest and the highest revision and time of some rows."""

    revision_min: int
    revision_max: int
    wall_ms_min: int
    wall_ms_max: int

    @staticmethod
    def around(spans: Sequence[Span]) -> Span:
        """The smallest span that contains all of these."""
        return Span(
            min(span.revision_min for span in spans),
            max(span.revision_max for span in spans),
            min(span.wall_ms_min for span in spans),
            max(span.wall_ms_max for span in spans),
        )


class Gap(Struct, frozen=True, array_like=True):
    """The trail dropped rows of this log before they were read. They were within `span`."""

    log: Log
    span: Span


class Cursor(Struct, frozen=True, array_like=True):
    """A reader's position in one log, as byte offsets.

    `start` is the beginning of the log, `block` that of the current block, and `offset` the next
    byte to read.
    """

    log: Log
    start: Count
    block: Count
    offset: Count


class TrailPosition(Struct, frozen=True, array_like=True):
    """How far the trail is read.

    Each change of a key up to `revision` was read, or is in a gap. `wall_ms` is the time of the
    last row.
    """

    cursors: tuple[Cursor, ...] = ()
    revision: Count = 0
    wall_ms: Count = 0


class TrailRequest(Struct, frozen=True, array_like=True, tag="trail"):
    """Read the next page of the trail.

    The members may leave out rows that do not concern `key`, or are older than `from_revision`.
    """

    position: TrailPosition = TrailPosition()
    key: bytes = b""
    from_revision: Count = 0


class TrailPage(Struct, frozen=True, array_like=True, tag="trail"):
    """A page of the trail.

    `records` is the MessagePack of a list of Record. `span` covers both the rows and the gaps.
    """

    records: bytes
    rows: Count
    gaps: tuple[Gap, ...]
    span: Span | None
    position: TrailPosition
    is_last: bool


# --- archives -------------------------------------------------------------------------------------


class PartTree(Struct, frozen=True, array_like=True):
    """A hash tree whose root is part `number`, from 1. `parts` and `span` cover the whole tree."""

    number: Count
    hash: Hash
    parts: Count
    span: Span


class Part(Struct, frozen=True, array_like=True):
    """A page of the trail as it is stored. Its rows follow those of its children."""

    children: tuple[PartTree, ...]
    gaps: tuple[Gap, ...]
    records: bytes


def part_hash(encoded: bytes) -> bytes:
    """The hash of an encoded Part."""
    return digest("audit-part", encoded)


class Restore(Struct, frozen=True, array_like=True):
    """The cluster with the hash `genesis` was restored, and went on at `first_revision`.

    In the backup, the archive was complete up to `archived_revision`.
    """

    genesis: Hash
    archived_revision: Count
    first_revision: Count


class Archive(Struct, frozen=True, array_like=True):
    """What the members know of an archive.

    `owner` is the name of the client that may add to it. It counts towards the limit of `holder`,
    which is that client or its site. `is_new` is true until the first run. Rows that were dropped
    before that run do not count as `gaps`.
    """

    id: ArchiveId
    owner: str
    holder: bytes
    trees: tuple[PartTree, ...] = ()
    position: TrailPosition = TrailPosition()
    rows: Count = 0
    gaps: Count = 0
    restores: tuple[Restore, ...] = ()
    is_new: bool = True

    @property
    def parts(self) -> int:
        """The number of its parts."""
        return self.trees[-1].number if self.trees else 0

    def hash(self) -> bytes:
        """The hash by which a commit request identifies this state of the archive."""
        return digest("audit-archive", msgspec.msgpack.encode(self))


class ArchiveListRequest(Struct, frozen=True, array_like=True, tag="archive_list"):
    """Ask for one archive, or with None for all of them without their cursors."""

    id: ArchiveId | None = None


class ArchiveList(Struct, frozen=True, array_like=True, tag="archive_list"):
    """The archives that were found or forgotten."""

    archives: tuple[Archive, ...]


class ArchivePrepareRequest(Struct, frozen=True, array_like=True, tag="archive_prepare"):
    """Ask for the next part of an archive. A new id creates one, which this client owns."""

    id: ArchiveId


class ArchivePrepared(Struct, frozen=True, array_like=True, tag="archive_prepare"):
    """The next encoded Part, which is empty if no row is new. `archive` already includes it."""

    part: bytes
    archive: Archive
    is_last: bool


class ArchiveCommitRequest(Struct, frozen=True, array_like=True, tag="archive_commit"):
    """Confirm that the prepared part is stored. `hash` is the hash of the prepared Archive."""

    id: ArchiveId
    hash: Hash


class ArchiveCommitted(Struct, frozen=True, array_like=True, tag="archive_commit"):
    """The archive after a commit. The members' signatures on this answer prove it offline."""

    archive: Archive


class ArchiveForgetRequest(Struct, frozen=True, array_like=True, tag="archive_forget"):
    """Delete the hashes of an archive. The answer is an ArchiveList."""

    id: ArchiveId


AuditRead = TrailRequest | ArchiveListRequest
AuditWrite = ArchivePrepareRequest | ArchiveCommitRequest | ArchiveForgetRequest
AuditResult = TrailPage | ArchiveList | ArchivePrepared | ArchiveCommitted
