"""A window's edit is based on the version that it showed, also after a compaction."""

from __future__ import annotations

from typing import Any

import pytest

from dwcp import errors
from dwcp.client import Client
from dwcp.documents._sync.synchronizer import Documents
from dwcp.documents.doc import Doc
from dwcp_console.documents import OpenDocument, Splice
from support.client.members import Members


async def test_a_keystroke_that_crosses_a_compaction_lands_where_it_was_typed() -> None:
    members = Members()
    client = Client.connect(members.genesis, members.client)
    doc = Doc(Documents(client._driver._hooks(), None, None), "notes")
    backend: Any = None
    window = OpenDocument(backend, doc, b"documents/notes")

    def splice(version: int, at: int, remove: int, insert: str) -> int:
        with doc.edit() as edit:
            window._apply(
                edit, Splice(path=("body",), version=version, at=at, remove=remove, insert=insert)
            )
        return window._record_version()

    def compact() -> None:
        doc.document.collect(doc.heads)
        window._record_version()

    version = splice(splice(window._record_version(), 0, 0, "old"), 0, 3, "")
    compact()
    version = splice(version, 0, 0, "Hello")
    compact()  # forgets "old", so "Hello" gets other numbers
    splice(version, 2, 2, "r")
    assert doc.view() == {"body": "Hero"}
    compact()
    with pytest.raises(errors.Refused, match="too old"):
        splice(version, 0, 0, "x")
