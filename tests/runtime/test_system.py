"""The client's files and connections work on this operating system.

These tests need only the client and pytest, so that they also run on Windows:

    pytest --noconftest -c tests/client/standalone.ini tests/runtime/test_system.py
"""

import asyncio
import socket
import subprocess
import sys
from pathlib import Path

import pytest

import dwcp
from dwcp import Ed25519Signer, SyncClient, errors
from dwcp.crdt import BadEdit
from dwcp_protocol.messages.constants import CLUSTER_VERSION
from dwcp_protocol.messages.records import (
    CLUSTER_ID_BYTES,
    ClientIdentity,
    EpochRecord,
    Member,
    Settings,
)
from dwcp_protocol.messages.rights import ALL_RIGHTS
from dwcp_runtime import system
from dwcp_runtime.documents.errors import DocumentFileBusy

KEY = Ed25519Signer.generate()
TRY_LOCK = """
import sys
from dwcp_runtime import system

with open(sys.argv[1], "rb+") as file:
    try:
        system.lock(file.fileno())
    except BlockingIOError:
        sys.exit(3)
"""


def genesis_at(port: int) -> EpochRecord:
    address = f"127.0.0.1:{port}"
    keys = [Ed25519Signer.generate().public_key for _ in range(4)]
    return EpochRecord(
        cluster_id=bytes(CLUSTER_ID_BYTES),
        cluster="test",
        namespace="default",
        epoch=0,
        protocol="pbft",
        trust="Byzantine",
        members=tuple(
            Member(f"test-{n}", key, key, address, f"https://{address}")
            for n, key in enumerate(keys)
        ),
        clients=(ClientIdentity("app", KEY.public_key, ALL_RIGHTS),),
        admin=Ed25519Signer.generate().public_key,
        encoded_settings=Settings().encoded(),
        start_index=0,
        start_hash=bytes(32),
        leader=0,
        version=CLUSTER_VERSION,
    )


def test_all_public_names_can_be_imported() -> None:
    assert all(hasattr(dwcp, name) for name in dwcp.__all__)


def test_a_key_is_saved_once_and_has_the_same_bytes_everywhere(tmp_path: Path) -> None:
    path = tmp_path / "my clé.key"
    KEY.save(path)
    with pytest.raises(FileExistsError):
        Ed25519Signer.generate().save(path)
    assert path.read_bytes() == KEY.seed.hex().encode() + b"\n"
    assert Ed25519Signer.load(path).public_key == KEY.public_key


@pytest.mark.thorough
def test_a_lock_keeps_other_processes_out_until_its_file_is_closed(tmp_path: Path) -> None:
    command = [sys.executable, "-c", TRY_LOCK, str(tmp_path / "lock")]
    with (tmp_path / "lock").open("wb") as file:
        system.lock(file.fileno())
        assert subprocess.call(command, timeout=60) == 3
    assert subprocess.call(command, timeout=60) == 0


def test_allocated_space_has_the_size_that_was_asked_for(tmp_path: Path) -> None:
    with (tmp_path / "spare").open("wb") as file:
        system.allocate(file, 1_500_000)
    assert (tmp_path / "spare").stat().st_size == 1_500_000


def test_offline_edits_are_kept_in_a_file_that_one_client_uses_at_a_time(tmp_path: Path) -> None:
    genesis = genesis_at(1)
    path = tmp_path / "my données"
    with SyncClient.connect(genesis, KEY, documents_dir=path) as client:
        with client.doc("notes").edit() as edit:
            edit.set("title", "déjà\nvu")
        second = SyncClient.connect(genesis, KEY, documents_dir=path)
        with pytest.raises(DocumentFileBusy, match="give each its own folder"), second:
            second.doc("notes")
    with SyncClient.connect(genesis, KEY, documents_dir=path) as client:
        assert client.doc("notes").view() == {"title": "déjà\nvu"}


@pytest.mark.thorough
def test_closing_warns_of_edits_that_are_only_in_memory(caplog: pytest.LogCaptureFixture) -> None:
    async def write() -> None:
        async with dwcp.Client.connect(genesis_at(1), KEY) as client:
            for title in ("unsent", "still unsent"):
                with client.doc("notes").edit() as edit:
                    edit.set("title", title)

    asyncio.run(write())
    assert "edits of 'notes' were not safe" in caplog.text
    assert caplog.text.count("await doc.synced() first") == 1


def test_a_removal_before_the_document_has_arrived_is_refused() -> None:
    async def remove() -> None:
        async with dwcp.Client.connect(genesis_at(1), KEY) as client:
            notes = client.doc("notes")
            with pytest.raises(BadEdit, match="synced"), notes.edit() as edit:
                edit.remove("title")
            with pytest.raises(BadEdit, match="synced"), notes.edit() as edit:
                edit.discard("tags", "draft")
            assert not notes.unsent()

    asyncio.run(remove())


def test_a_blocking_client_does_not_edit_a_document_that_it_cannot_load() -> None:
    client = SyncClient.connect(genesis_at(1), KEY, deadline_ms=50)
    with client, pytest.raises(errors.TimedOut), client.doc("notes").edit():
        pytest.fail("the block ran")


@pytest.mark.thorough
def test_the_client_begins_tls_and_gives_up_on_silent_members() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(60)
        genesis = genesis_at(server.getsockname()[1])
        with SyncClient.connect(genesis, KEY, deadline_ms=300) as client:
            with pytest.raises((errors.TimedOut, errors.NotEnoughReplies)):
                client.put("colour", "blue")
            with server.accept()[0] as connection:
                connection.settimeout(60)
                assert connection.recv(1) == b"\x16", "a TLS handshake"
