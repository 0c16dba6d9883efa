"""Edits that are repeated after a restore replace what their author had seen, and nothing else."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dwcp.crdt import Document
from dwcp.crdt.resign import resign
from support.crdt.people import document, rules, signers

DEVICE, NEW_KEY, _ = signers(3)


def report(copy: Document, state: str, person: int = 0) -> None:
    with copy.edit(signers(3)[person], 0) as edit:
        edit.set("state", state, "mv")
        edit.set(("vms", "a"), state)
        edit.discard("tags", "busy")
        edit.add("tags", "busy")


def restored_from(image: bytes) -> Document:
    restored = Document("notes", replace(rules(), genesis=b"r" * 32))
    restored.adopt(image)
    return restored


@pytest.mark.parametrize("has_new_key", [False, True])
@pytest.mark.parametrize("compactions", [0, 1, 2])
def test_the_only_author_sees_its_edits_unchanged(compactions: int, has_new_key: bool) -> None:
    old = document()
    report(old, "in the backup")
    with old.edit(DEVICE, 0) as edit:
        edit.set(("disk", "size"), 1)
    _, image = old.restored_image()
    report(old, "lost")
    with old.edit(DEVICE, 0) as edit:
        edit.set("disk", "lost")
    for _ in range(compactions):
        old.collect(old.heads)
    with old.edit(DEVICE, 0) as edit:
        edit.set("state", "newest", "mv")
        edit.remove(("vms", "a"))
        edit.discard("tags", "busy")
        edit.set("disk", "none")
    assert edit.operation is not None

    restored = restored_from(image)
    signer = NEW_KEY if has_new_key else DEVICE
    (repeated,) = resign(restored, [edit.operation], signer, 0, before_restore=old)
    member = restored_from(image)
    member.receive(repeated)
    assert member.view() == {"state": ["newest"], "vms": {}, "tags": [], "disk": "none"}


@pytest.mark.parametrize("arrives", ["never", "as an edit", "in an image"])
def test_content_that_the_author_had_not_seen_stays(arrives: str) -> None:
    old = document()
    member = document()
    report(member, "unseen", person=2)
    _, image = member.restored_image()
    report(old, "lost")
    with old.edit(DEVICE, 0) as edit:
        edit.set("state", "newest", "mv")
        edit.remove("vms")
        edit.discard("tags", "busy")
    assert edit.operation is not None
    if arrives != "never":
        old.receive(next(member.operations()))
    if arrives == "in an image":
        old.collect(member.heads)

    restored = restored_from(image)
    resign(restored, [edit.operation], DEVICE, 0, before_restore=old)
    assert restored.get("state", "mv") in (["newest", "unseen"], ["unseen", "newest"])
    assert restored.get("vms", "map") == {"a": "unseen"}
    assert restored.get("tags", "or-set") == ["busy"]
