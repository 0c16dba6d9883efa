"""Delivers receipts for edits to the clients that wait for them, through other members if needed.

    client ──Claim(others)──> member ──Claim──> other members
    client <────Receipt────── member <─Receipts─┘

Receipts are signed, so any member can relay them. A member answers other members only for
operations that are already durable, and keeps no state for them: the client retries.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from dwcp.crdt.exchanges import Link
from dwcp.wire.documents import Receipt
from dwcp.wire.gossip import CLAIMS_MAX, Claim, Receipts
from dwcp_replica.gossip import Gossip

WAITING_MAX: Final = 65_536


class ReceiptWaiters:
    """What clients claimed from one member.

    `make` gives this member's receipt for an operation of a document, or None if the operation is
    not durable yet. `send` gives a receipt to a client.
    """

    def __init__(
        self,
        gossip: Gossip,
        make: Callable[[str, bytes], Receipt | None],
        send: Callable[[Link, Receipt], None],
    ) -> None:
        self._gossip, self._make, self._send = gossip, make, send
        self._waiting: dict[bytes, dict[Link, str]] = {}
        self._passed_on: dict[Link, dict[bytes, set[Link]]] = {}

    def claim(self, link: Link, claim: Claim) -> None:
        """A client wants receipts, now or as soon as there can be any."""
        for operation in claim.operations:
            receipt = self._make(claim.document, operation)
            if receipt is not None:
                self._send(link, receipt)
            elif operation in self._waiting or len(self._waiting) < WAITING_MAX:
                self._waiting.setdefault(operation, {})[link] = claim.document
        if claim.others:
            self._pass_on(link, claim)

    def _pass_on(self, link: Link, claim: Claim) -> None:
        """Ask the other members. Only a client's newest CLAIMS_MAX claims are kept."""
        asked = self._passed_on.setdefault(link, {})
        for operation in claim.operations:
            asked.pop(operation, None)
            asked[operation] = set()
        while len(asked) > CLAIMS_MAX:
            del asked[next(iter(asked))]
        for member in self._gossip.members():
            self._gossip.send_control(member, Claim(claim.document, claim.operations))

    def answer(self, member: Link, claim: Claim) -> None:
        """Another member asks on behalf of a client."""
        made = (self._make(claim.document, operation) for operation in claim.operations)
        receipts = tuple(receipt for receipt in made if receipt is not None)
        if receipts:
            self._gossip.send_control(member, Receipts(receipts))

    def hand_over(self, member: Link, receipts: Sequence[Receipt]) -> None:
        """Relay another member's receipts, once per claim. Clients verify them."""
        for receipt in receipts:
            for link, asked in self._passed_on.items():
                told = asked.get(receipt.operation)
                if told is not None and member not in told:
                    told.add(member)
                    self._send(link, receipt)

    def saved(self, operation: bytes) -> None:
        """An operation is durable now: tell those who wait."""
        for link, document in self._waiting.pop(operation, {}).items():
            receipt = self._make(document, operation)
            if receipt is not None:
                self._send(link, receipt)

    def stranded(self, operation: bytes) -> None:
        """An operation was dropped, so it gets no receipt."""
        self._waiting.pop(operation, None)

    def leave(self, link: Link) -> None:
        """A client has gone."""
        self._passed_on.pop(link, None)
        for operation in [name for name, links in self._waiting.items() if link in links]:
            del self._waiting[operation][link]
            if not self._waiting[operation]:
                del self._waiting[operation]
