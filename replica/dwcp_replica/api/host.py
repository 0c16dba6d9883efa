"""The interfaces through which the HTTP handlers reach the replica, without importing `node`.

    Host               the process, even before it has joined a cluster   node/process.py
    ClientService      the key-value store of a running member            node/clients/admission.py
    DocumentService    the shared documents of a running replica          node/documents/

Clients send *envelopes* (signed operations for the log), *queries* (reads that bypass the log) and
*pulls* (requests for a watch's next events). The *genesis* is the cluster's first record, and each
change of its configuration adds an *epoch record*. A *site* is one of several independent parties
that run a cluster together.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Sequence
from typing import Protocol

from dwcp.crdt import Operation
from dwcp.wire.chain import EntryHeader
from dwcp.wire.documents.gossip import ClientGossip
from dwcp.wire.documents.operations import Receipt
from dwcp.wire.envelope import Envelope, Rejected
from dwcp.wire.epoch_chain import CertifiedRecord
from dwcp.wire.query import Query
from dwcp.wire.records import EpochRecord, Identity, SignedGenesis
from dwcp.wire.signing import Verifier
from dwcp.wire.sites import SitesOrder
from dwcp.wire.status import EvidenceView, HistoryQuery, StatusView
from dwcp.wire.watch import Pull
from dwcp_replica.api.reply_routes import Answer, ReplyRoutes
from dwcp_replica.consensus.log.shares import KeyOwners
from dwcp_replica.consensus.outline import Outline
from dwcp_replica.limits import NodeLimits
from dwcp_replica.store.backup.documents import Holding
from dwcp_replica.store.records import View
from dwcp_runtime.wire.backup import ResultMarks, Versions, Witness
from dwcp_runtime.wire.log import Entry
from dwcp_runtime.wire.rekey import KeyRequest, NextKey
from dwcp_runtime.wire.switch import AdminOrder

STOPPING = "stopping"
"""The readiness of a replica that was asked to stop."""


class ClientService(Protocol):
    """A running replica, as its clients see it."""

    @property
    def genesis(self) -> EpochRecord:
        """The record that began the cluster."""
        ...

    @property
    def identity(self) -> bytes:
        """This replica's public key."""
        ...

    @property
    def verifier(self) -> Verifier:
        """Checks the signatures of clients that connect."""
        ...

    def is_client(self, key: bytes) -> bool:
        """True if the key belongs to a current client."""
        ...

    @property
    def replies(self) -> ReplyRoutes:
        """Delivers replies to the clients that wait for them."""
        ...

    @property
    def shares(self) -> KeyOwners:
        """Which site each client belongs to."""
        ...

    def in_turn(
        self, client: bytes, take: Callable[[bytes], None], frame: bytes
    ) -> Awaitable[None] | None:
        """Call `take` with a frame. If the client's site must wait, return an awaitable for it."""
        ...

    def admit(
        self, envelope: Envelope, answer: Callable[[Answer], None], sender: bytes | None = None
    ) -> None:
        """Accept a decoded envelope. Never waits. `sender` is the connection's key, if it has one.

        `answer` is called at most once, now or later: with Busy, with Rejected, or with the reply
        if the request was executed before. The reply to a new request is sent through `replies`.
        """
        ...

    def ask(
        self, query: Query, answer: Callable[[Answer], None], sender: bytes | None = None
    ) -> None:
        """Accept a decoded query. Never waits; `answer` is called at most once, now or later."""
        ...

    def watch(
        self,
        client: bytes,
        pull: Pull,
        answer: Callable[[Answer], None],
        has_room: Callable[[], bool],
    ) -> None:
        """Answer a pull when something matches, or after a while. Never waits.

        A connection's pulls are forgotten by `unwatch`.
        """
        ...

    def unwatch(self, answer: Callable[[Answer], None]) -> None:
        """Forget the pulls of the closed connection that gave this `answer`."""
        ...

    def unreadable(self, reason: str, message: str) -> Rejected:
        """Count a frame that contains no valid envelope, and return a signed rejection."""
        ...


class DocumentsFullError(Exception):
    """The memory for documents has no room for an edit. The message says what to do."""


class DocumentsBusyError(Exception):
    """This caller's share of the documents' queue is full, or the replica is stopping."""


class DocumentService(Protocol):
    """A running replica's documents. Every coroutine can raise DocumentsBusyError."""

    def allows(self, client: bytes, document: str, *, write: bool) -> bool:
        """True if a client's current role lets it read or write a document."""
        ...

    def within_quota(self, operations: Sequence[Operation]) -> tuple[Operation, ...]:
        """The operations that fit their authors' quotas."""
        ...

    def rights(self, client: bytes) -> bytes | None:
        """Identifies a client's current permissions; None while the state is unavailable."""
        ...

    def join(self, client: bytes, wake: Callable[[], None]) -> int | None:
        """Register a client's connection. `wake` is called when `next_frame` has a frame for it.

        Returns a *link*, the number of the connection until `leave`. Returns None if the client's
        queue is full.
        """
        ...

    def leave(self, link: int) -> None:
        """A client's connection has ended."""
        ...

    def next_frame(self, member: int) -> bytes | None:
        """The next frame for a link. After None, wait for the call of `wake`."""
        ...

    def receive_from_client(self, link: int, message: ClientGossip, size_bytes: int) -> bool:
        """Queue a permitted message from a client. False if the client's queue is full."""
        ...

    async def submit(self, document: str, operations: Sequence[Operation]) -> list[Receipt]:
        """Apply operations. Returns receipts for the valid ones, once they are durable."""
        ...

    def count(self) -> int:
        """The number of documents."""
        ...

    async def holdings(
        self, state: bytes, site: str | None = None, known: Versions | None = None
    ) -> tuple[list[Holding], Witness]:
        """A copy of all documents for a backup, and this member's signature on their list.

        The signature also covers `state`, the digest of the saved state. If another site asks,
        `site` names it, and the work waits in that site's queue.
        The content of the `known` versions is left out.
        """
        ...

    async def view(self, client: bytes, document: str) -> bytes | None:
        """JSON of a document's heads and content, with strategies applied; None if missing."""
        ...

    async def conflicts(self, client: bytes, document: str | None) -> bytes:
        """JSON of open conflicts, history and statistics: of one document, or all readable ones."""
        ...

    async def changed(self, client: bytes, document: str, version: bytes | None) -> bytes | None:
        """Wait until a document's version differs from this one, and return the new version."""
        ...


class Host(Protocol):
    """The replica process in any phase."""

    limits: NodeLimits

    def readiness(self) -> str | None:
        """Why this replica does not vote; None when it does."""
        ...

    def has_leader(self) -> bool:
        """True if this replica is healthy, and has just heard from a quorum."""
        ...

    def identity(self) -> Identity | None:
        """The signed key and certificate; None when the data directory cannot be used."""
        ...

    def genesis(self) -> SignedGenesis | None:
        """The complete genesis, or None while waiting for it."""
        ...

    def offer_genesis(self, offer: SignedGenesis, mac: bytes) -> SignedGenesis:
        """Store a genesis durably, and return it with this replica's signature.

        Raises RequestError.
        """
        ...

    def service(self) -> ClientService | None:
        """The running replica, or None while there is none."""
        ...

    def documents(self) -> DocumentService | None:
        """The running replica's documents, or None while there is none."""
        ...

    def certified(self) -> tuple[CertifiedRecord, ...] | None:
        """The epoch records after genesis, with their certificates; None while not running."""
        ...

    def retained_entries(
        self, after: int, last: EntryHeader, records: dict[int, CertifiedRecord]
    ) -> Iterator[Entry] | None:
        """Read entries and their epoch records from disk (RetainedLog.entries). Blocks."""
        ...

    def results(self, after: int) -> ResultMarks:
        """The hashes of a custom state machine's results, for the entries above this index."""
        ...

    def backup(self) -> tuple[Outline, View | None] | None:
        """The proof of the saved state, and a snapshot that the caller must close.

        None if there is no proof yet.
        """
        ...

    def invite(self, encoded: bytes, mac: bytes) -> None:
        """Store an invitation durably. Raises RequestError."""
        ...

    def order(self, order: AdminOrder | SitesOrder) -> tuple[str, str] | None:
        """Accept an order of the admin or of sites, or return a reason code and a message."""
        ...

    def next_key(self, request: KeyRequest) -> NextKey | tuple[str, str]:
        """Create and store the next identity key, or return the existing one.

        If refused, returns a reason code and a message.
        """
        ...

    def status(self, query: HistoryQuery | None = None) -> StatusView:
        """The replica's status."""
        ...

    def sign_status(self, payload: bytes) -> bytes | None:
        """This replica's signature over a status, or None while it has no genesis."""
        ...

    def evidence(self) -> list[EvidenceView]:
        """The proofs against members that this replica holds."""
        ...

    def refresh_metrics(self) -> None:
        """Update the gauges."""
        ...
