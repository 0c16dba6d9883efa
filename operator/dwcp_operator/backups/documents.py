"""Joins the documents of several members into the documents of one backup.

No member is trusted. The result is the union of all valid operations, so a liar can neither remove
an edit that another member has, nor add anything that a client has not signed.
"""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import islice
from pathlib import Path

from dwcp.crdt import Document, Rules, Store
from dwcp.wire.backup import (
    BackupDamagedError,
    BackupPart,
    BackupWitnesses,
    HeldVersion,
    Witness,
    framed,
    parts_of,
)
from dwcp.wire.documents.frontiers import Frontier, image_digest
from dwcp_operator.backups.replay import Replay
from dwcp_replica.node.restore_backup import pieces_of
from dwcp_replica.store.backup import BackupFaultError
from dwcp_replica.store.backup.documents import (
    Holding,
    covers,
    document_parts,
    holdings_in,
    holdings_of,
    inventory_of,
)

Source = Callable[[], Iterable[Holding]]
"""Reads one member's documents, any number of times."""
Versions = dict[str, HeldVersion | None]


def union(sources: Mapping[bytes, Source], replay: Replay) -> Store:
    """Merge everything valid. `sources` are by the members' keys.

    A source is read up to its first error or forgery.
    """
    documents, frontiers = replay.importer.documents, replay.importer.frontiers
    store = Store(documents.rules)
    holders: defaultdict[tuple[str, bytes], set[bytes]] = defaultdict(set)

    def take_agreed_image(key: bytes, holding: Holding) -> None:
        name = holding.name
        holders[name, image_digest(holding.image or b"")].add(key)
        if name not in frontiers or name in store:
            return
        if (image := _agreed_image(holding, frontiers[name], documents.rules)) is not None:
            store.document(name).adopt(image)

    def take_attested_image(_key: bytes, holding: Holding) -> None:
        """Members may compact during the backup. Then only the newer image has all edits."""
        known, image = store.find(holding.name), holding.image
        if image is None or image == known.image:
            return
        if documents.is_attested(holders[holding.name, image_digest(image)]):
            attested = Document(holding.name, documents.rules)
            attested.adopt(image)
            if attested.compactions > known.compactions:
                store.put(attested)

    # Twice, because a member with a newer image has operations that follow those of the others.
    merge = partial(_merge, store)
    for take in (take_agreed_image, take_attested_image, merge, merge):
        for key, source in sources.items():
            with suppress(BackupDamagedError, BackupFaultError):
                for holding in source():
                    take(key, holding)
    return store


def _merge(store: Store, _key: bytes, holding: Holding) -> None:
    document = store.find(holding.name)
    for operation in holding.operations:
        if document.receive(operation).reason == "signature":
            raise BackupFaultError("an edit is forged")
    if len(document.graph):
        store.keep(document)


def _agreed_image(holding: Holding, frontier: Frontier, rules: Rules) -> bytes | None:
    """The member's image, or the one that it is about to compute. None if that is not agreed."""
    image = holding.image
    if image_digest(image or b"") != frontier.image:
        document = Document(holding.name, rules)
        try:
            if image is not None:
                document.adopt(image)
            for operation in holding.operations:
                document.receive(operation)
            image = document.image_input(frontier.heads).image()
        except Exception:  # noqa: BLE001 - a liar's image can cause any error
            return None
    return image if image_digest(image or b"") == frontier.image else None


def joined_parts(files: Mapping[bytes, Path], replay: Replay) -> list[BackupPart]:
    """The parts that add the members' downloads to a replay's documents. `files` are by key."""
    documents = replay.importer.documents
    store = union({key: partial(_holdings, file) for key, file in files.items()}, replay)
    witnessed: dict[Witness, Versions] = {}
    for key, file in sorted(files.items()):
        with suppress(BackupDamagedError, BackupFaultError):
            witness, versions = _witness(file), Versions()
            for holding in _holdings(file):
                name, (held,) = holding.name, holding.versions
                if held is None or not covers(store.find(name), held):
                    raise BackupFaultError("it names a version that nobody has")
                versions[name] = held
            is_signed = witness.key == key and documents.is_witness(witness)
            if is_signed and inventory_of(versions.items()) == witness.inventory:
                witnessed[witness] = versions
    lacking = (
        _without(holding, documents.store.find(holding.name), witnessed.values())
        for holding in holdings_of(store)
    )
    return list(document_parts(list(witnessed), lacking))


def _witness(file: Path) -> Witness:
    match next(parts_of(pieces_of(file))):
        case BackupWitnesses((witness,)):
            return witness
        case _:
            raise BackupFaultError("these are not a member's documents")


def _holdings(file: Path) -> Iterator[Holding]:
    return holdings_in(islice(parts_of(pieces_of(file)), 1, None), 1)


def _without(holding: Holding, known: Document, witnessed: Iterable[Versions]) -> Holding:
    """Leave out what the earlier backups of the chain contain."""
    return replace(
        holding,
        versions=tuple(versions.get(holding.name) for versions in witnessed),
        image=None if holding.image == known.image else holding.image,
        operations=[one for one in holding.operations if not known.has(one)],
    )


def insert(parts: Iterable[BackupPart], file: Path) -> None:
    """Write parts in front of the last part of a valid backup. Raises OSError."""
    with file.open("r+b") as out:
        last = 0
        while length := out.read(4):
            last = out.tell() - len(length)
            out.seek(int.from_bytes(length, "big"), os.SEEK_CUR)
        out.seek(last)
        end = out.read()
        out.seek(last)
        out.writelines(map(framed, parts))
        out.write(end)
