"""How a member accounts for each author's quota."""

from __future__ import annotations

from dwcp_protocol.crdt import DocumentStore, Operation, Rules
from dwcp_protocol.crdt.authors import EpochAuthors
from dwcp_protocol.messages.documents.operations import Discard, Make, Remove
from dwcp_protocol.messages.documents.strategies import DocumentSettings, StrategiesSetRequest
from dwcp_replica.documents.quotas import Quotas
from dwcp_replica.store.kv.keystore import KeyStore
from dwcp_sim.world.memory_records import MemoryRecords
from support.client.documents import write
from support.client.members import Members, signer
from support.client_changes import with_client
from support.crdt.costly import operation
from support.crdt.people import document, rules, signers


def test_deleted_edits_no_longer_count_towards_the_quota() -> None:
    store = DocumentStore(rules())
    notes = store.document("notes")
    plans = store.document("plans")
    for number, replica in enumerate((notes, notes, plans)):
        with replica.edit(signers(2)[0], epoch=0) as edit:
            edit.insert("body", 0, "x" * (100 + number))
    quotas = Quotas(store)
    author = signers(2)[0].public_key
    stored = [change for replica in store for change in replica.operations()]
    assert quotas.used(author) == sum(len(change.body) for change in stored)
    notes.collect(notes.heads)
    quotas.renew(notes)
    assert quotas.used(author) == sum(len(change.body) for change in plans.operations())
    quotas.bytes_max = quotas.used(author)
    quotas.share_bytes = 2 * quotas.used_bytes
    ratios = {use.limit: use.ratio for use in quotas.uses()}
    assert ratios == {"document-bytes": 0.5, "edit-bytes": 1}


def test_only_the_operations_that_fit_the_quota_are_accepted() -> None:
    replica = document()
    quotas = Quotas(DocumentStore(rules()))
    operations: list[Operation] = []
    for author in (0, 0, 1):
        with replica.edit(signers(2)[author], epoch=0) as edit:
            edit.insert("body", 0, "x" * 100)
        assert edit.operation is not None
        operations.append(edit.operation)
    assert quotas.within(operations) == tuple(operations), "no limit is set"
    keys = limited(max(len(change.body) for change in operations))
    quotas.follow(keys)
    assert quotas.within(operations) == (operations[0], operations[2])


def test_a_new_key_gives_a_client_no_new_quota() -> None:
    members = Members(others=("web",))
    new_key = signer("the new key")
    records = (members.genesis, with_client(members.genesis, "app", key=new_key.public_key))
    store = DocumentStore(Rules(members.genesis.hash(), members.verifier, EpochAuthors(records)))
    quotas = Quotas(store)
    quotas.follow(limited(1500))
    for key, epoch, fits in (
        (members.client, 0, True),
        (new_key, 1, False),
        (signer("web"), 1, True),
    ):
        with store.document("notes").edit(key, epoch) as edit:
            edit.insert("body", 0, "x" * 1000)
        assert bool(quotas.within([edit.operation])) == fits
        quotas.add("notes", edit.operation)


def limited(author_bytes: int) -> KeyStore:
    """A state with this quota per author."""
    keys = KeyStore(MemoryRecords())
    settings = DocumentSettings(author_bytes=author_bytes)
    keys.execute(StrategiesSetRequest(settings), 1000)
    return keys


def test_a_full_share_still_takes_removals_and_some_edits_of_members() -> None:
    notes = document("notes")
    quotas = Quotas(DocumentStore(rules()))
    insertion = write(notes, "text")
    with notes.edit(signers(4)[0], epoch=0) as edit:
        edit.remove("body")
    removal = edit.operation
    assert removal is not None

    quotas.measure(notes)
    quotas.share_bytes = 100_000

    def taken(used_bytes: int) -> list[int]:
        quotas.used_bytes = used_bytes
        cases = (([insertion], False), ([insertion, removal], False), ([insertion], True))
        return [len(quotas.fitting(sent, from_member=is_member)) for sent, is_member in cases]

    assert taken(90_000) == [1, 2, 1]
    assert taken(100_000) == [0, 2, 1]
    assert taken(115_000) == [0, 1, 1]
    assert taken(125_000) == [0, 1, 0]
    assert taken(150_000) == [0, 0, 0]


def test_removals_that_add_content_get_no_room_above_the_share() -> None:
    """Otherwise one client could use up that room for good, and nobody could remove anything."""
    removal = operation([Remove(("body",))])
    discard = operation([Discard(("set",), "2p-set", "x" * 100)])
    quotas = Quotas(DocumentStore(rules()))
    quotas.used_bytes = quotas.share_bytes * 9 // 8
    assert quotas.fitting([removal], from_member=False) == (), "it would create a document"
    quotas.measure(document("notes"))
    assert quotas.fitting([removal, discard], from_member=False) == (removal,)


def test_a_full_share_takes_the_removal_of_a_maps_last_key_but_no_new_map() -> None:
    notes = document("notes")
    store = DocumentStore(rules())
    with notes.edit(signers(1)[0], epoch=0) as edit:
        edit.set(("map", "key"), 1)
    store.document("notes").receive(edit.operation)
    with notes.edit(signers(1)[0], epoch=0) as edit:
        edit.remove(("map", "key"))
    quotas = Quotas(store)
    quotas.measure(notes)
    quotas.used_bytes = quotas.share_bytes * 9 // 8
    new = operation([Remove(("new", "key")), Make(("new",), "map")])
    assert quotas.fitting([edit.operation, new], from_member=False) == (edit.operation,)


def test_a_full_share_takes_the_edits_before_the_removal_of_a_counter() -> None:
    notes = document("notes")
    (author,) = signers(1)
    for _ in range(2):
        with notes.edit(author, epoch=0) as edit:
            edit.increment(("host", "beats"))
    with notes.edit(author, epoch=0) as edit:
        edit.remove("host")
    quotas = Quotas(DocumentStore(rules()))
    quotas.measure(notes)
    quotas.used_bytes = quotas.share_bytes
    operations = tuple(notes.operations())
    assert quotas.fitting(operations, from_member=False) == operations
