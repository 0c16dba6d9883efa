"""Receipts that members relay for clients stay bounded, whatever another member sends."""

from __future__ import annotations

import pytest

from dwcp.crdt import DocumentStore
from dwcp.wire.documents.gossip import CLAIMS_MAX, Claim
from dwcp.wire.documents.operations import Receipt
from dwcp_replica.documents import Gossip
from dwcp_replica.documents.gossip import CLIENTS
from dwcp_replica.documents.receipt_waiters import WAITING_MAX, ReceiptWaiters
from dwcp_runtime.wire.gossip import Receipts, decode_frame
from support.crdt.people import rules

CLIENT = CLIENTS + 1
FIRST = b"1" * 32
SECOND = b"2" * 32


def receipt(operation: bytes, member: int) -> Receipt:
    return Receipt("notes", operation, 0, member, bytes(64))


class Member:
    """A member with two peers, which stores the operations in `held`."""

    def __init__(self) -> None:
        self.held: set[bytes] = set()
        self.sent: list[tuple[int, Receipt]] = []
        self.gossip = Gossip(DocumentStore(rules()), lambda _n: 0, lambda _link: None)
        self.claims = ReceiptWaiters(
            self.gossip, self.make, lambda link, r: self.sent.append((link, r))
        )
        for member in (1, 2):
            self.gossip.connect(member)
            self.gossip.next_frame(member, 0)

    def make(self, document: str, operation: bytes) -> Receipt | None:
        assert document == "notes"
        return receipt(operation, 0) if operation in self.held else None


def test_other_members_are_asked_only_if_the_client_requests_it() -> None:
    here = Member()
    here.claims.claim(CLIENT, Claim("notes", (FIRST,)))
    assert here.gossip.next_frame(1, 0) is None
    here.claims.relay(1, [receipt(FIRST, 1)])
    assert not here.sent, "it did not ask"
    here.claims.claim(CLIENT, Claim("notes", (FIRST,), others=True))
    for member in (1, 2):
        frame = here.gossip.next_frame(member, 0)
        assert frame is not None
        assert decode_frame(frame) == Claim("notes", (FIRST,)), "nor do they ask on"


def test_a_repeated_receipt_is_relayed_once_for_each_claim() -> None:
    here = Member()
    for turn in (1, 2):
        here.claims.claim(CLIENT, Claim("notes", (FIRST,), others=True))
        here.claims.relay(1, [receipt(FIRST, 1), receipt(SECOND, 1)] * 100)
        assert here.sent == [(CLIENT, receipt(FIRST, 1))] * turn
    here.claims.leave(CLIENT)
    here.claims.relay(2, [receipt(FIRST, 2)])
    assert len(here.sent) == 2


def test_another_member_gets_receipts_only_for_durable_operations() -> None:
    here = Member()
    here.held = {SECOND}
    here.claims.answer(1, Claim("notes", (FIRST, SECOND)))
    frame = here.gossip.next_frame(1, 0)
    assert frame is not None
    assert decode_frame(frame) == Receipts((receipt(SECOND, 0),))
    here.claims.answer(1, Claim("notes", (FIRST,)))
    assert here.gossip.next_frame(1, 0) is None


def test_only_a_clients_newest_claims_are_relayed() -> None:
    here = Member()
    names = [number.to_bytes(32, "big") for number in range(CLAIMS_MAX + 1)]
    for part in (names[:CLAIMS_MAX], names[CLAIMS_MAX:]):
        here.claims.claim(CLIENT, Claim("notes", tuple(part), others=True))
    here.claims.relay(1, [receipt(names[0], 1), receipt(names[-1], 1)])
    assert here.sent == [(CLIENT, receipt(names[-1], 1))]


@pytest.mark.thorough
def test_one_client_cannot_use_up_the_limit_of_waiting_claims() -> None:
    here = Member()
    names = [number.to_bytes(32, "big") for number in range(WAITING_MAX)]
    for link in (CLIENT, CLIENT + 1):
        here.claims.claim(link, Claim("notes", tuple(names)))
    here.claims.claim(CLIENT + 2, Claim("notes", (FIRST,)))
    here.held = {FIRST, names[-1]}
    here.claims.saved(FIRST)
    assert here.sent == [(CLIENT + 2, receipt(FIRST, 0))]
    here.claims.saved(names[-1])
    assert [link for link, _ in here.sent[1:]] == [CLIENT], "each connection's claim takes a place"
    here.claims.leave(CLIENT)
    here.claims.claim(CLIENT + 1, Claim("notes", tuple(names[:-1])))
    here.held.add(names[-2])
    here.claims.saved(names[-2])
    assert here.sent[2:] == [(CLIENT + 1, receipt(names[-2], 0))], "the places are free again"
