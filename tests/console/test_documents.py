# ruff: noqa: SLF001
"""A window's edit is based on the version that it showed, also after a compaction."""

from __future__ import annotations

import asyncio
import gc
import weakref
from pathlib import Path
from typing import Any

import pytest

from dwcp import errors
from dwcp.client import Client
from dwcp.documents.doc import Doc
from dwcp_console import documents
from dwcp_console.documents import AssignEdit, OpenDocument, SpliceEdit
from dwcp_gateway.backend import Backend
from dwcp_protocol.messages.rights import NO_RIGHTS
from support.client.documents import cluster
from support.client.inside import offline_synchronizer, synchronizer_of
from support.client.members import Members
from support.crdt.people import document, signers


def test_a_window_shows_a_plain_dict_with_its_later_changes() -> None:
    notes = document()
    with notes.edit(signers(1)[0], 0) as edit:
        edit.set("d", {"kept": 1, "count": 5, "gone": 2})
        edit.increment(("d", "count"))
        edit.remove(("d", "gone"))
    fields = documents._objects((), notes.state.root, notes.view())
    assert {path: value for path, _, value in fields} == {("d", "count"): 6, ("d", "kept"): 1}


async def test_a_keystroke_that_crosses_a_compaction_lands_where_it_was_typed() -> None:
    members = Members()
    client = Client.connect(members.genesis, members.client)
    doc = Doc(offline_synchronizer(client), "notes")
    backend: Any = None
    window = OpenDocument(backend, doc, b"documents/notes")

    def splice(version: int, at: int, remove: int, insert: str) -> int:
        with doc.edit() as edit:
            window._apply(
                edit,
                SpliceEdit(path=("body",), version=version, at=at, remove=remove, insert=insert),
            )
        return window.record_version()

    def compact() -> None:
        doc.document.collect(doc.heads)
        window.record_version()

    version = splice(window.record_version(), 0, 0, "old")
    version = splice(version, 0, 3, "")
    compact()
    version = splice(version, 0, 0, "Hello")
    compact()  # forgets "old", so "Hello" gets other numbers
    splice(version, 2, 2, "r")
    assert doc.view() == {"body": "Hero"}
    compact()
    with pytest.raises(errors.Refused, match="too old"):
        splice(version, 0, 0, "x")


async def test_a_keystroke_that_is_repeated_after_a_timeout_is_applied_once() -> None:
    members = Members()
    client = Client.connect(members.genesis, members.client)
    doc = Doc(offline_synchronizer(client), "notes")
    window = OpenDocument(Backend(client, 1), doc, b"documents/notes")
    version = window.record_version()
    for edit_id in ("mine", "mine", "another window's"):
        with pytest.raises(errors.NotEnoughReplies):
            await window.edit(SpliceEdit(("body",), version, 0, 0, "a", edit_id))
    assert doc.view() == {"body": "aa"}


@pytest.mark.slow
async def test_documents_are_dropped_at_the_limit_and_no_edit_is_lost(tmp_path: Path) -> None:
    async with cluster(tmp_path) as members, members.client(0) as client, asyncio.timeout(120):
        backend = Backend(client, 60_000)
        console = documents.OpenDocuments(open_max=4, sync_ms=60_000)
        first = await console.open(backend, "a")
        window = first.versions(backend)
        copy = weakref.ref(synchronizer_of(first.doc))
        await anext(window)
        for name in "bcd":
            await console.open(backend, name)
        editing = asyncio.create_task(first.edit(AssignEdit(("x",), 1)))
        await asyncio.sleep(0)
        await console.open(backend, "e")
        await editing
        assert [version async for version in window] == [], "its window connects again"
        del first, window, editing

        again = await console.open(backend, "a")
        await again.edit(AssignEdit(("y",), 2))
        async for change in again.doc.changes():
            if change.view == {"x": 1, "y": 2}:
                break
        gc.collect()
        assert copy() is None

        windows = [(await console.open(backend, name)).versions(backend) for name in "fg"]
        for open_window in windows:
            await anext(open_window)
        with pytest.raises(errors.Busy, match="close some windows"):
            await console.open(backend, "h")


@pytest.mark.thorough
async def test_an_open_document_is_not_shown_after_the_right_has_ended(tmp_path: Path) -> None:
    async with cluster(tmp_path) as members, members.client(0) as client:
        backend = Backend(client, 60_000)
        console = documents.OpenDocuments(sync_ms=60_000)
        opened = await console.open(backend, "a")
        await members.tasks.set_client(backend.driver.key.name, rights=NO_RIGHTS)
        assert await client.rights() == NO_RIGHTS
        with pytest.raises(errors.Refused, match="permission denied"):
            await console.open(backend, "a")
        with pytest.raises(errors.Refused, match="permission denied"):
            await anext(opened.versions(backend))
