"""Takes real backups from members that serve a `Ledger`, and that may lag or lie."""

from __future__ import annotations

import asyncio
import base64
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Thread
from typing import Any

import msgspec
import pytest
from aiohttp import ClientSession, web
from aiohttp.test_utils import TestServer

from dwcp.proofs.trust_sources import SHARED_VERIFIER
from dwcp_maintenance.backups import attempt, download
from dwcp_maintenance.backups.catalog import Catalog
from dwcp_maintenance.backups.download import PERMIT_HEADER
from dwcp_maintenance.backups.replay import Replay, Verified
from dwcp_maintenance.backups.storage import DirectoryStorage
from dwcp_protocol.cluster.backup import BackupEnd, BackupPart, DocumentPart, Versions, framed
from dwcp_protocol.crdt import Document, Rules
from dwcp_protocol.crdt.authors import EpochAuthors
from dwcp_protocol.messages.epoch_chain import RecordsPage
from dwcp_protocol.messages.operations import PutRequest
from dwcp_protocol.messages.records import Settings, scope_of
from dwcp_protocol.messages.status import StatusView, StoreView
from dwcp_protocol.trusted_history import TrustedHistory
from dwcp_replica.store.backup.documents import document_parts, holdings_of, witness_of
from dwcp_runtime.progress import Progress
from support.backups.clock import Clock
from support.backups.ledger import WALL_MS, Ledger
from support.client.members import Members, signer

QUOTA_BYTES = 4 * 1024**2
STORE_BYTES = 12_345


class FailingStorage(DirectoryStorage):
    """Each kind of request fails for the names with the given endings."""

    unreadable: tuple[str, ...] = ()
    unwritable: tuple[str, ...] = ()
    undeletable: tuple[str, ...] = ()

    def read(self, name: str) -> Iterator[bytes]:
        _fail_for(name, self.unreadable)
        return super().read(name)

    def write(self, name: str, pieces: Iterator[bytes]) -> None:
        _fail_for(name, self.unwritable)
        super().write(name, pieces)

    def delete(self, name: str) -> None:
        _fail_for(name, self.undeletable)
        super().delete(name)


def _fail_for(name: str, endings: tuple[str, ...]) -> None:
    if name.endswith(endings):
        raise OSError("the store is busy")


@dataclass
class Sender:
    """How one member behaves. By default, it is honest and up to date."""

    ledger: Ledger | None = None
    documents: list[Document] = field(default_factory=list)
    tamper: Callable[[list[BackupPart]], list[BackupPart]] = list
    refuses: tuple[str, ...] = ()
    """The endings of the paths at which it fails."""


class Schedule:
    """A cluster's directory, its four members, and a folder of backups."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.folder = root / "backups"
        self.folder.mkdir()
        self.storage = FailingStorage(self.folder)
        self.catalog = Catalog(self.storage, None)
        self.clock = Clock()
        self.senders = [Sender() for _ in range(4)]
        self.urls: list[str] = []
        self.permit_file: Path | None = None
        self.permits: set[bytes] = set()
        self.asked: list[int] = []
        """The members that were asked for their state or log during the last attempt."""
        self.reports: list[Progress] = []
        self.removed: list[str] = []
        signer("admin").save(root / "admin.key")

    def new_ledger(self, **genesis: Any) -> Ledger:
        """The start of the cluster's history, with an empty document "notes"."""
        members = Members(urls=self.urls).genesis.members
        genesis.setdefault("encoded_settings", Settings(quota_bytes=QUOTA_BYTES).encoded())
        ledger = Ledger(members=members, **genesis)
        ledger.store.key_store.frontiers.create("notes", b"", 1)
        return ledger

    def start_over(self, **genesis: Any) -> None:
        """Forget all writes. With changes to the genesis, this is another cluster."""
        self.ledger = self.new_ledger(**genesis)
        self.genesis = self.ledger.record
        self.ledger.directory(self.root)

    def put(self, key: bytes = b"key", value: bytes = b"") -> None:
        self.ledger.write(PutRequest(key, value))

    def set_notes(self, *texts: str) -> None:
        """Give each member its copy of the document, with one edit for each letter."""
        rules = Rules(self.ledger.hash, SHARED_VERIFIER, EpochAuthors([self.genesis]))
        for sender, text in zip(self.senders, texts, strict=True):
            notes = Document("notes", rules, 1)
            for position, letter in enumerate(text):
                with notes.edit(signer("ann"), 0) as edit:
                    edit.insert("body", position, letter)
            sender.documents = [notes]

    def take(
        self,
        incremental: int = 0,
        keep: int | None = None,
        keep_days: int = 0,
        series: str = "",
        timeout_s: float | None = 0,
    ) -> dict[str, Any]:
        """Take a backup, and return its summary."""
        self.asked.clear()
        self.reports.clear()
        policy = attempt.BackupPolicy(incremental, keep, keep_days)
        with TemporaryDirectory(dir=self.root) as scratch:
            backup = attempt.Attempt(
                self.root,
                self.permit_file,
                self.catalog,
                Path(scratch),
                series,
                print,
                self.reports.append,
            )
            return backup.run(policy, timeout_s, on_removed=self.removed.append)

    def numbers(self) -> list[list[int]]:
        """The numbers of each chain's files."""
        return [list(chain.files) for chain in self.catalog.chains()]

    def restore(self) -> Verified:
        """Restore the newest chain."""
        replay = Replay(TrustedHistory(self.ledger.hash))
        return replay.read(self.catalog, self.catalog.chains()[-1]).finish()

    async def answer(self, request: web.Request) -> web.Response:
        number = int(request.match_info["member"])
        path = request.match_info["path"]
        sender = self.senders[number]
        if path == "backup":
            self.asked.append(number)
            self.permits.add(base64.b64decode(request.headers[PERMIT_HEADER]))
        if path.endswith(sender.refuses):
            return web.Response(status=503)

        ledger = sender.ledger or self.ledger
        if path == "epochs":
            records = ledger.certified[int(request.query["from"]) :]
            return web.Response(body=msgspec.msgpack.encode(RecordsPage(tuple(records))))
        if path == "status":
            return self._status(number, ledger, bytes.fromhex(request.query["nonce"]))
        if path == "backup/documents":
            return self._documents(
                number, await request.read() if request.method == "POST" else b""
            )
        after = request.query.get("after")
        parts = ledger.checkpoint() if after is None else ledger.after(int(after))
        state = [part for part in parts if not isinstance(part, DocumentPart)]
        if ledger.record.start_index == len(ledger.entries):
            state[-1] = BackupEnd(None)  # the epoch record proves the last entry
        elif after is not None:
            state[-1] = ledger.log()[-1]  # an idle member also proves where its log ends
        return _response(sender.tamper(state))

    def _status(self, number: int, ledger: Ledger, nonce: bytes) -> web.Response:
        store = StoreView(STORE_BYTES, STORE_BYTES, QUOTA_BYTES, full=False, compact_revision=0)
        status = StatusView(name=f"test-{number}", applied_index=len(ledger.entries), store=store)
        body = msgspec.json.encode(status)
        signed = scope_of(self.genesis, self.genesis).signing_bytes("status", nonce + body)
        signature = base64.b64encode(signer(f"member-{number}").sign(signed))
        return web.Response(body=body, headers={"DWCP-Signature": signature.decode()})

    def _documents(self, number: int, body: bytes) -> web.Response:
        known = msgspec.msgpack.decode(body, type=Versions) if body else None
        holdings = holdings_of(self.senders[number].documents, known)
        witness = witness_of(holdings, self.ledger.hash, signer(f"member-{number}"), WALL_MS)
        return _response([*document_parts([witness], holdings), BackupEnd(None)])


def _response(parts: Iterable[BackupPart]) -> web.Response:
    return web.Response(body=b"".join(map(framed, parts)))


@contextmanager
def serving_in_thread(app: web.Application, **options: Any) -> Iterator[TestServer]:
    """Serve an application to code that blocks."""
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        server = TestServer(app)
        runner.run(server.start_server(**options))
        is_done = asyncio.Event()
        thread = Thread(target=runner.run, args=(is_done.wait(),))
        thread.start()
        try:
            yield server
        finally:
            runner.get_loop().call_soon_threadsafe(is_done.set)
            thread.join()
            runner.run(server.close())


def _skip_tls(patch: pytest.MonkeyPatch) -> None:
    """Make aiohttp use plain HTTP. The handshakes would take most of the tests' time."""
    request = ClientSession.request

    def plain_request(session: ClientSession, method: str, url: str, **options: Any) -> Any:
        return request(session, method, url.replace("https:", "http:"), **options)

    patch.setattr(ClientSession, "request", plain_request)


@contextmanager
def scheduled(root: Path) -> Iterator[Schedule]:
    """Attempts use the schedule's clock, and try the members in the order of their numbers."""
    schedule = Schedule(root)
    app = web.Application()
    app.router.add_route("*", "/{member}/dwcp/v1/{path:.*}", schedule.answer)
    with serving_in_thread(app) as server, pytest.MonkeyPatch.context() as patch:
        _skip_tls(patch)
        patch.setattr(attempt, "time", schedule.clock)
        patch.setattr(download, "PATIENCE_S", 60)  # a busy machine must not change the order
        patch.setattr("random.sample", lambda items, count: list(items)[:count])
        schedule.urls = [f"https://127.0.0.1:{server.port}/{number}" for number in range(4)]
        schedule.start_over()
        yield schedule
