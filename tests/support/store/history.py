"""A short history that creates the usual kinds of records."""

from __future__ import annotations

import msgspec

from dwcp.wire.envelope import Envelope, EnvelopeBody
from dwcp.wire.operations import (
    CloseSession,
    CompactionRequest,
    Compare,
    DeleteRangeRequest,
    LeaseGrantRequest,
    PutRequest,
    RangeRequest,
    TxnRequest,
)
from dwcp.wire.reports import LeaseVote
from support.store.driver import BOB, GENESIS, Driver, envelope

PUT = PutRequest(b"k", b"v")


def scenario(driver: Driver) -> None:
    """A little of everything that changes state."""
    alice = driver.open()
    bob = driver.open(BOB)
    for i in range(1, 90):
        driver.one(
            envelope(alice, i, PutRequest(b"k%d" % (i % 7), b"v%d" % i), acked=max(0, i - 5))
        )
    driver.apply(
        envelope(bob, 2, RangeRequest(b"\0", b"\0"), signer=BOB),
        envelope(bob, 1, DeleteRangeRequest(b"k1", b"k3", prev_kv=True), signer=BOB),
        envelope(bob, 1, PUT, signer=BOB),
    )
    driver.one(envelope(alice, 90, LeaseGrantRequest(ttl=5), LeaseGrantRequest(7, id=-1), acked=85))
    leased = PutRequest(b"leased", b"v", lease=-1)
    kept = TxnRequest((Compare(b"k6", "VALUE", "EQUAL", value=b"v83"),), (leased,), (PUT,))
    driver.one(envelope(alice, 91, kept, CompactionRequest(40), acked=86))
    driver.stamp_ms += 6000
    first, second = sorted((one.renewal, id_) for id_, one in driver.store.key_store.leases.items())
    votes = EnvelopeBody(0, 0, 0, (LeaseVote(1, 1, 9000, expired=(first,), halfway=(second,)),))
    for member in GENESIS.members[:2]:
        driver.one(Envelope(member.identity, msgspec.msgpack.encode(votes), bytes(64)))
    driver.one(envelope(bob, 3, CloseSession(), signer=BOB))
