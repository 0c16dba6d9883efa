"""The desired clients, and how a change to them is described."""

from __future__ import annotations

import msgspec

from dwcp.identity import Ed25519Verifier
from dwcp.wire.epoch_chain import CertifiedRecord, RecordChain
from dwcp.wire.records import ClientIdentity
from dwcp_operator.cluster.clients import changes, is_revoked, roster_of
from support.store.driver import ALICE, BOB, GENESIS

NEW = b"n" * 32


def test_a_key_that_an_earlier_epoch_had_counts_as_revoked() -> None:
    chain = RecordChain(GENESIS, Ed25519Verifier())
    assert not is_revoked(chain, BOB.public_key)
    clients = (ClientIdentity("alice", ALICE.public_key), ClientIdentity("bob", NEW))
    following = msgspec.structs.replace(GENESIS, epoch=1, clients=clients)
    chain.add(CertifiedRecord(following, 0, ()))
    assert [is_revoked(chain, key) for key in (BOB.public_key, NEW, b"x" * 32)] == [
        True,
        False,
        False,
    ]


def test_a_client_is_present_only_while_the_epoch_has_its_key() -> None:
    wanted = {"alice": ALICE.public_key, "bob": NEW, "carol": b"c" * 32}
    clients = roster_of(GENESIS, wanted)
    assert clients.present == {"alice"}, "bob has another key, and is to come with it"
    assert clients.keys == wanted
    leaving = roster_of(GENESIS, {"alice": ALICE.public_key})
    assert leaving.present == {"alice", "bob"}, "who is to leave may still help"


def test_added_revoked_and_rekeyed_clients_are_described() -> None:
    before, after = {"a": b"1", "b": b"2", "c": b"3"}, {"a": b"1", "b": b"9", "d": b"4"}
    assert list(changes(before, after)) == [
        "client b has a new key, and the old one is revoked",
        "client c is revoked",
        "client d is added",
    ]
