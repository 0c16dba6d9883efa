"""What a client's file syncs to disk."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

from dwcp.documents._sync.client_file import ClientFile
from support.client.documents import write
from support.client.inside import database_of
from support.crdt.people import document

NORMAL = (1,)
FULL = (2,)


async def test_an_edit_is_synced_to_disk_although_a_confirmation_is_not(tmp_path: Path) -> None:
    operation = write(document("notes"), "text")
    with closing(ClientFile(tmp_path / "documents.db")) as file:
        file.note_done([operation.hash()])
        await file.save_queued()
        assert database_of(file).execute("PRAGMA synchronous").fetchone() == NORMAL
        file.save_own("notes", [operation], is_never_sent=False)
        assert database_of(file).execute("PRAGMA synchronous").fetchone() == FULL
