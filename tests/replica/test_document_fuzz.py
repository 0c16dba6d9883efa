"""Mutated document frames, sent to a member and to a client. Neither may trust them."""

from __future__ import annotations

import asyncio
import os
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from random import Random

import msgspec
import pytest

from client.members import Members
from dwcp.client import Client
from dwcp.crdt import Document, Operation, Rules, make_receipt
from dwcp.crdt.authors import EpochAuthors
from dwcp.crdt.receipts import Voters
from dwcp.crdt.sync import SyncState, generate
from dwcp.documents.doc import Doc
from dwcp.documents.documents import Documents
from dwcp.wire.documents import Receipt
from dwcp.wire.gossip import (
    CLAIMS_MAX,
    Claim,
    Denied,
    ImageAsk,
    ImagePart,
    Open,
    Receipts,
    Taken,
    decode_client_gossip,
    decode_frame,
    decode_replica_gossip,
    encode_gossip,
)
from dwcp_replica.api.metrics import ReplicaMetrics
from dwcp_replica.net import throttle
from dwcp_replica.node.documents import MemberDocuments
from dwcp_replica.node.signatures import SignatureGate
from replica.mutations import mutated
from replica.wait import in_loop, until

FRAMES = int(os.environ.get("DWCP_FUZZ_FRAMES", "400"))
SEED = int(os.environ.get("DWCP_FUZZ_SEED", "20261122"))
MEMBERS = Members()


def genuine() -> Document:
    """A document with some edits of the cluster's client."""
    rules = Rules(MEMBERS.genesis.hash(), MEMBERS.verifier, EpochAuthors([MEMBERS.genesis]))
    document = Document("notes", rules)
    for text in ("one", "two ", "three" * 1000):
        with document.edit(MEMBERS.client, 0) as edit:
            edit.insert("body", 0, text)
            edit.set("title", text)
    return document


NOTES = genuine()
OPERATIONS = list(NOTES.operations())
HASHES = tuple(NOTES.graph.hashes)
SYNC = generate(NOTES, SyncState())
FULL = msgspec.structs.replace(SYNC, operations=tuple(OPERATIONS))  # type: ignore[type-var]
FROM_CLIENTS = {
    "Open": Open("notes"),
    "Claim": Claim("notes", HASHES, others=True),
    "Taken": Taken(70_000),
    "SyncMessage": FULL,
    "ImageAsk": ImageAsk("notes", HASHES[0], 0),
}
VOTERS = Voters(0, MEMBERS.scope, [signer.public_key for signer in MEMBERS.signers])
FROM_REPLICAS = {
    "SyncMessage": FULL,
    "Taken": Taken(70_000),
    "Receipt": make_receipt("notes", HASHES[0], 1, VOTERS, MEMBERS.signers[1]),
    "Denied": Denied("notes", "permission", "no"),
    "ImagePart": ImagePart("notes", HASHES[0], 0, 5, b"image"),
}


class Deaf:
    """A stub client connection that accepts everything."""

    def __init__(self) -> None:
        self.receipts: list[Receipt] = []

    def wake(self) -> None:
        """Nothing is fetched."""

    def receipt(self, receipt: Receipt) -> None:
        self.receipts.append(receipt)


def member_at(path: Path, threads: ThreadPoolExecutor) -> tuple[MemberDocuments, SignatureGate]:
    gate = SignatureGate(MEMBERS.verifier, threads)
    member = MemberDocuments(
        path=path,
        genesis=MEMBERS.genesis,
        records=[MEMBERS.genesis],
        me=0,
        signer=MEMBERS.signers[0],
        verifier=MEMBERS.verifier,
        gate=gate,
        metrics=ReplicaMetrics(),
    )
    return member, gate


def only_genuine(found: Document, extra: tuple[Operation, ...] = ()) -> bool:
    return set(found.graph.hashes) <= {*HASHES, *(one.hash() for one in extra)}


@pytest.mark.parametrize("kind", sorted(FROM_CLIENTS))
@in_loop
async def test_a_member_that_hears_mutated_frames_of_clients(tmp_path: Path, kind: str) -> None:
    """It keeps running, trusts nothing unsigned, and still serves well-behaved peers."""
    with ThreadPoolExecutor(1) as threads:
        member, gate = member_at(tmp_path / "documents.db", threads)
        tasks = [asyncio.create_task(part()) for part in (*member.parts(), gate.run)]
        link, draw, heard = member.join(Deaf()), Random(SEED), 0
        frame = encode_gossip(FROM_CLIENTS[kind])  # type: ignore[arg-type]
        for _ in range(FRAMES):
            changed = mutated(frame, draw)
            try:
                message = decode_client_gossip(changed)
            except (msgspec.DecodeError, RecursionError):
                continue
            heard += 1
            member.client_says(link, message, len(changed))
            member.say(link)
            await asyncio.sleep(0)
        assert heard, "nothing decodes: the test shows nothing"
        well, sink = OPERATIONS, Deaf()
        mine = member.join(sink)
        member.client_says(mine, Open("notes"), 10)
        member.client_says(mine, FULL, len(frame))
        member.client_says(mine, Claim("notes", HASHES), 100)
        await until(lambda: len(sink.receipts) >= len(well), what="receipts")
        assert only_genuine(member.store.document("notes"))
        assert member.store.document("notes").view() == NOTES.view()
        assert not any(task.done() for task in tasks)
        member.leave(link)
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
        member.close()


@pytest.mark.parametrize("kind", sorted(FROM_REPLICAS))
@in_loop
async def test_a_client_that_hears_mutated_frames_of_members(kind: str) -> None:
    """One member's frames cannot mark an edit as safe, or create content that nobody wrote."""
    client = Client.connect(MEMBERS.genesis, MEMBERS.client)
    documents = Documents(client._hooks(), None, None)
    doc = Doc(documents, "notes")
    documents._open.add("notes")
    documents.exchanges.add(1)
    documents.outbox("notes").add(OPERATIONS[0])
    draw, heard = Random(SEED), 0
    frame = encode_gossip(FROM_REPLICAS[kind])  # type: ignore[arg-type]
    for _ in range(FRAMES):
        try:
            message = decode_replica_gossip(mutated(frame, draw))
        except (msgspec.DecodeError, RecursionError):
            continue
        heard += 1
        documents._on_message(1, message)
        documents.exchanges.say(1, heard)
    assert heard, "nothing decodes: the test shows nothing"
    assert doc.status == "local"
    assert only_genuine(doc.document)
    documents.exchanges.add(2)
    documents._on_message(2, FULL)
    assert doc.view() == NOTES.view()


@in_loop
async def test_a_member_cannot_claim_signatures_without_end(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(throttle, "BURST_S", 1e-6)  # one claim uses up the share
    monkeypatch.setattr(throttle, "SHARE", 1e-9)
    with ThreadPoolExecutor(1) as threads:
        member, _ = member_at(tmp_path / "documents.db", threads)
        tasks = [asyncio.create_task(part()) for part in member.parts()]
        await member.submit(OPERATIONS)
        for peer in (1, 2):
            member.connected(peer)
            for _ in range(10):
                member.receive(peer, Claim("notes", HASHES[:1] * CLAIMS_MAX), 35_000)
            await until(lambda: not member.budget.bytes, what="an empty queue")
        monkeypatch.undo()  # otherwise sending would exceed its share too
        answers = []
        for peer in (1, 2):
            frames = iter(partial(member.say, peer), None)
            answers.append(sum(isinstance(decode_frame(frame), Receipts) for frame in frames))
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
        member.close()
    assert answers == [1, 1]


class Woken(list[int]):
    """The members whose connections were told to send."""

    def wake(self, member: int) -> None:
        self.append(member)


@in_loop
async def test_a_member_cannot_download_without_end(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(throttle, "BURST_S", 1e-9)  # one frame uses up the share
    monkeypatch.setattr(throttle, "SHARE", 1e-12)
    with ThreadPoolExecutor(1) as threads:
        member, _ = member_at(tmp_path / "documents.db", threads)
        for peer in (1, 2):
            member.connected(peer)
        tasks = [asyncio.create_task(part()) for part in member.parts()]
        for peer in (1, 2):
            member.receive(peer, FROM_CLIENTS["ImageAsk"], 50)  # type: ignore[arg-type]
        await until(lambda: not member.budget.bytes, what="an empty queue")
        member.wakes(woken := Woken())
        assert [len(list(iter(partial(member.say, peer), None))) for peer in (1, 2)] == [1, 1]
        await until(lambda: {1, 2} <= set(woken), what="another try")
        monkeypatch.undo()
        await until(lambda: member.say(1), what="the next frame")
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
        member.close()


@in_loop
async def test_a_member_cannot_have_false_operations_checked_without_end(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(throttle, "BURST_S", 1e-6)  # one forged operation uses up the share
    monkeypatch.setattr(throttle, "SHARE", 1e-9)
    replace = msgspec.structs.replace
    forged = replace(FULL, operations=(replace(OPERATIONS[0], sig=bytes(64)),))
    with ThreadPoolExecutor(1) as threads:
        member, gate = member_at(tmp_path / "documents.db", threads)
        tasks = [asyncio.create_task(part()) for part in (*member.parts(), gate.run)]
        for peer, message in ((1, forged), (2, FULL)):
            member.connected(peer)
            for _ in range(5):
                member.receive(peer, message, 1000)
                await until(lambda: not member.budget.bytes, what="an empty queue")
        counts = member.gossip.exchanges.counts
        assert (counts["signature"], counts["dropped"]) == (1, 4)
        assert member.store.document("notes").view() == NOTES.view()
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
        member.close()
