"""The HTTP endpoints for shared documents, under /dwcp/v1/docs/.

This module checks permissions and quotas, and passes the work to the thread that handles all
documents.

    GET  connect         a client's WebSocket, with the same handshake as in connect.py; the client
                         then syncs the documents that it opens, and asks for receipts
    GET  view/NAME       this replica's version of the document, as JSON
    GET  events/NAME     the same JSON as a server-sent event, whenever the document changes
    GET  conflicts       open and resolved conflicts, with statistics for each resolution strategy
    GET  conflicts/NAME  the same for one document

The JSON endpoints need a signed token (wire.gossip.ReadToken) in the Authorization header. Their
callers have to trust this replica. WebSocket clients verify every author's signature themselves.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable
from contextlib import suppress
from functools import partial
from itertools import compress
from typing import Final

import msgspec
from aiohttp import WSCloseCode, web

from dwcp_protocol.messages.client_keys import keys_of_client
from dwcp_protocol.messages.constants import MAX_OPERATION_BYTES, NAME_MAX
from dwcp_protocol.messages.documents.gossip import (
    MAY_NOT_READ,
    OPENED_MAX,
    READ_DENIED,
    Claim,
    ClientGossip,
    Close,
    Denied,
    ImageRequest,
    Open,
    Processed,
    Subscribe,
    decode_client_gossip,
    encode_gossip,
    read_token,
)
from dwcp_protocol.messages.documents.operations import SyncMessage
from dwcp_replica.api.connect import ClientSockets, serve_frames
from dwcp_replica.api.connection_limit import ConnectionLimit
from dwcp_replica.api.host import (
    ClientService,
    DocumentsBusyError,
    DocumentService,
    Host,
)
from dwcp_replica.api.metrics import ReplicaMetrics
from dwcp_replica.api.problems import RequestError, not_running
from dwcp_replica.api.reply_routes import REVOKED
from dwcp_runtime.net.frame_rules import FrameError
from dwcp_runtime.server.frame_socket import FrameSocket
from dwcp_runtime.server.http_server import exempt, trust

FRAME_BYTES_MAX: Final = MAX_OPERATION_BYTES + 524_288
WRITE_BYTES: Final = 65_536
TOKEN_MS_MAX: Final = 3_600_000
KEEP_ALIVE_S: Final = 15.0
BUSY: Final = "too many requests wait for this replica's documents: try later, or another replica"
QUOTA: Final = (
    "the author's edits exceed spec.documents.clientEditsMib: raise the quota, or wait until "
    "older edits are deleted (keepEditsDays)"
)


class _PermissionsChangedError(Exception):
    """The connection must be closed, because its client's permissions have changed."""


class _FrameSource:
    """Supplies a connection's outgoing frames, until the client's permissions change.

    Permissions are checked when a document is opened. If they change later, we close the
    connection, so that the client has to open its documents again.
    """

    def __init__(self, documents: DocumentService, client: bytes, link: int) -> None:
        self._documents = documents
        self._client = client
        self._link = link
        self._rights = documents.rights(client)

    @property
    def is_outdated(self) -> bool:
        """True if the client's permissions have changed since it connected."""
        return self._documents.rights(self._client) != self._rights

    def __call__(self) -> list[bytes]:
        """The frames that are ready, up to about WRITE_BYTES. Raises _PermissionsChangedError."""
        # While this replica copies the store from other members, it does not know the permissions.
        # We close the connection then too, because the client may have lost its permissions.
        if self.is_outdated:
            raise _PermissionsChangedError
        frames = []
        room_bytes = WRITE_BYTES
        while room_bytes > 0 and (frame := self._documents.next_frame(self._link)) is not None:
            frames.append(frame)
            room_bytes -= len(frame)
        return frames


class DocumentsHandler:
    """Serves documents."""

    def __init__(self, host: Host, metrics: ReplicaMetrics) -> None:
        self._host = host
        self._metrics = metrics
        count_max = host.limits.connections_max
        self.sockets = ClientSockets(host, metrics, count_max, FRAME_BYTES_MAX)
        self._streams = ConnectionLimit(count_max, host.limits)

    def routes(self, app: web.Application) -> None:
        """Register the routes."""
        app.router.add_get("/dwcp/v1/docs/connect", self.connect)
        app.router.add_get("/dwcp/v1/docs/conflicts", self.conflicts)
        app.router.add_get("/dwcp/v1/docs/conflicts/{name:.+}", self.conflicts_of)
        app.router.add_get("/dwcp/v1/docs/view/{name:.+}", self.view)
        app.router.add_get("/dwcp/v1/docs/events/{name:.+}", self.events)

    # --- WebSockets ------------------------------------------------------------------------------

    async def connect(self, request: web.Request) -> web.StreamResponse:
        """Serve one client until it disconnects."""
        service = self._host.service()
        documents = self._host.documents()
        if service is None or documents is None:
            raise not_running(self._host.readiness())
        return await self.sockets.accept(request, partial(self._serve, service, documents, request))

    async def _serve(
        self,
        service: ClientService,
        documents: DocumentService,
        request: web.Request,
        socket: FrameSocket,
        client: bytes,
    ) -> None:
        exempt(request)
        has_more = asyncio.Event()
        link = documents.join(client, has_more.set)
        if link is None:
            self._drop(request, client, "documents-busy")
            return
        opened: set[str] = set()
        later_records = [certified.record for certified in self._host.certified() or ()]
        own_keys = keys_of_client([service.genesis, *later_records], client)
        frames = _FrameSource(documents, client, link)

        def take(frame: bytes) -> None:
            if frames.is_outdated:
                # Let the writer close the connection. A refusal would make `Doc.synced` fail,
                # although the client may only have to connect with its new key.
                has_more.set()
                return
            try:
                message = decode_client_gossip(frame)
            except msgspec.DecodeError as error:
                self._deny(socket, "", "malformed", f"not a message about documents: {error}")
                return
            allowed = self._allowed(documents, client, own_keys, socket, opened, message)
            if allowed is not None and not documents.receive_from_client(link, allowed, len(frame)):
                self._drop(request, client, "documents-busy")

        writer = asyncio.create_task(_write(socket, has_more, frames))
        try:
            await serve_frames(service, socket, client, take)
        finally:
            documents.leave(link)
            writer.cancel()
            await asyncio.wait((writer,))

    def _drop(self, request: web.Request, client: bytes, reason: str) -> None:
        """Abort a connection because of overload. The client will reconnect and send again."""
        self._metrics.refused(reason, client)
        if request.transport is not None:
            request.transport.abort()

    def _allowed(
        self,
        documents: DocumentService,
        client: bytes,
        own_keys: set[bytes],
        socket: FrameSocket,
        opened: set[str],
        message: ClientGossip,
    ) -> ClientGossip | None:
        """The part of a message that this client may send. The rest is refused and counted."""
        if isinstance(message, Processed | Subscribe):
            return message
        name = message.document
        if not documents.allows(client, name, write=False):
            return self._deny(socket, name, READ_DENIED, MAY_NOT_READ)
        match message:
            case Open():
                if len(opened) >= OPENED_MAX and name not in opened:
                    text = f"a connection can open at most {OPENED_MAX} documents"
                    return self._deny(socket, name, "too-many-documents", text)
                opened.add(name)
                return message
            case Close():
                opened.discard(name)
                return message
            case Claim() | ImageRequest():
                return message
            case SyncMessage():
                if name not in opened:
                    return self._deny(socket, name, "not-open", "open the document first")
                # Clients may forward each other's edits, so check the permissions of each edit's
                # author. An author's former key may have been stolen. So we accept an edit signed
                # with a former key only if the author sends the edit directly. `own_keys` holds the
                # connected client's current and former keys.
                authors = (
                    client if operation.author in own_keys else operation.author
                    for operation in message.operations
                )
                may_write = (documents.allows(author, name, write=True) for author in authors)
                permitted = tuple(compress(message.operations, may_write))
                if len(permitted) < len(message.operations):
                    text = "an author lacks the right to write this document"
                    self._deny(socket, name, "permission", text)
                within = documents.within_quota(permitted)
                if len(within) < len(permitted):
                    self._deny(socket, name, "documents-full", QUOTA, client)
                return msgspec.structs.replace(message, operations=within)

    def _deny(
        self,
        socket: FrameSocket,
        document: str,
        reason: str,
        message: str,
        client: bytes | None = None,
    ) -> ClientGossip | None:
        """Refuse a message: count the reason and send it to the client."""
        self._metrics.refused(reason, client)
        # Unsent refusals use memory, so include them in the client's memory limit.
        socket.counts_unsent = True
        unsent_bytes = socket.send(encode_gossip(Denied(document, reason, message[:1000])))
        if unsent_bytes > self._host.limits.doc_unsent_bytes_max:
            socket.abort(FrameError("slow-reader"))
        return None

    # --- requests --------------------------------------------------------------------------------

    async def view(self, request: web.Request) -> web.Response:
        """Return the document and its heads (the hashes of its newest edits) as JSON, or 404."""
        name = request.match_info["name"]
        documents, client = self._reader(request, name)
        return await self._json(documents.view(client, name), name)

    async def events(self, request: web.Request) -> web.StreamResponse:
        """Stream each version of the document as a server-sent event."""
        name = request.match_info["name"]
        documents, client = self._reader(request, name)
        service = self._host.service()
        if service is None:
            raise not_running(self._host.readiness())
        if not self._streams.has_room(client, service.shares):
            text = "too many streams: try another replica"
            raise RequestError(503, "too-many-connections", text)
        stream = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
        # These errors only end the stream. The client has either left, or will reconnect.
        with (
            self._streams.holding(client, service.shares),
            suppress(ConnectionError, DocumentsBusyError),
        ):
            await stream.prepare(request)
            await _stream_versions(documents, client, name, stream)
        return stream

    async def conflicts(self, request: web.Request) -> web.Response:
        """Conflicts of the documents that the client may read."""
        client = self._client(request, "")
        documents = self._documents()
        return await self._json(documents.conflicts(client, None), "")

    async def conflicts_of(self, request: web.Request) -> web.Response:
        """Conflicts of one document. The statistics in the response still cover all documents."""
        name = request.match_info["name"]
        documents, client = self._reader(request, name)
        return await self._json(documents.conflicts(client, name), name)

    async def _json(self, asked: Awaitable[bytes | None], name: str) -> web.Response:
        try:
            body = await asked
        except DocumentsBusyError:
            raise RequestError(503, "documents-busy", BUSY) from None
        if body is None:
            raise RequestError(404, "no-document", f"there is no document {name!r} here")
        return web.Response(body=body, content_type="application/json")

    def _documents(self) -> DocumentService:
        documents = self._host.documents()
        if documents is None:
            raise not_running(self._host.readiness())
        return documents

    def _reader(self, request: web.Request, name: str) -> tuple[DocumentService, bytes]:
        """Check that the caller may read this document. Raises RequestError.

        Returns the document service and the caller's public key.
        """
        if len(name) > NAME_MAX:
            raise RequestError(400, "name", f"a name can have at most {NAME_MAX} characters")
        client = self._client(request, name)
        documents = self._documents()
        if not documents.allows(client, name, write=False):
            raise RequestError(403, "permission", MAY_NOT_READ)
        return documents, client

    def _client(self, request: web.Request, name: str) -> bytes:
        """The client that signed the token. Raises RequestError."""
        service = self._host.service()
        if service is None:
            raise not_running(self._host.readiness())
        token = read_token(request.headers.get("Authorization", ""))
        now_ms = time.time_ns() // 1_000_000
        if token is None:
            text = "sign a read token with a client's key: run `dwcp doc token`"
            raise RequestError(401, "token", text)
        # A token can be replayed by anyone who has seen it, so it must expire soon.
        if not now_ms < token.expires_ms <= now_ms + TOKEN_MS_MAX:
            text = "make a new token: tokens last an hour. If a new token fails, check the clocks"
            raise RequestError(401, "token-expired", text)
        known = service.is_client(token.client)
        # A token is valid for only one cluster and one document, because its signature covers both.
        message = token.signing_bytes(service.genesis.hash(), name)
        if not known or not service.verifier.verify(token.client, message, token.sig):
            raise RequestError(401, "token", "the token does not verify for this document")
        trust(request)
        return token.client


async def _write(socket: FrameSocket, has_more: asyncio.Event, frames: _FrameSource) -> None:
    try:
        while True:
            while not (ready := frames()):
                has_more.clear()
                await has_more.wait()
            socket.send(*ready)
            del ready  # free their memory before waiting for a slow client
            await socket.drain()
    except _PermissionsChangedError:
        await socket.close(WSCloseCode.POLICY_VIOLATION, REVOKED)
    except ConnectionError:
        return  # the task that reads from this socket notices too, and ends the connection


async def _stream_versions(
    documents: DocumentService, client: bytes, name: str, stream: web.StreamResponse
) -> None:
    """Send each version, for as long as the client may read the document."""
    version: bytes | None = None
    while documents.allows(client, name, write=False):
        try:
            async with asyncio.timeout(KEEP_ALIVE_S):
                version = await documents.changed(client, name, version)
        except TimeoutError:
            await stream.write(b": still here\n\n")
            continue
        data = await documents.view(client, name) or b"null"
        # Checked again: the client may have lost its permission while we waited.
        if documents.allows(client, name, write=False):
            await stream.write(b"event: document\ndata: " + data + b"\n\n")
