"""Changes of members: invitations, announcements and orders (docs/how-to/members.md).

Every step may be repeated. A new replica proves itself with its one-time token; the members check
the admin's signature on every order.
"""

from __future__ import annotations

import hashlib
import hmac

import msgspec

from dwcp.net.member_client import MemberError
from dwcp.wire.epoch_chain import Invitation, RecordChain
from dwcp.wire.records import Member
from dwcp_operator.cluster.genesis import Genesis, member_of
from dwcp_operator.cluster.keys import Keyring
from dwcp_operator.cluster.observer import Observer
from dwcp_operator.cluster.probe import next_key, post_to_all
from dwcp_operator.platform import Platform
from dwcp_runtime.wire import admin_orders as changes


class MemberChanges:
    """Sends the requests for a change of members to one cluster's replicas."""

    def __init__(self, platform: Platform, genesis: Genesis, observer: Observer) -> None:
        self._platform = platform
        self._genesis = genesis
        self._observer = observer

    async def invite(self, member: str) -> None:
        """Invite a new replica to the cluster. Raises ActionError, MemberError."""
        signed, token = self._genesis.signed, Keyring(self._platform).token(member)
        assert signed is not None, "there is a cluster to join"
        probe = self._observer.probe(member)
        if probe is None or token is None:
            raise MemberError(f"{member} has no address or no token yet")
        if self._genesis.is_admin:
            invitation = changes.invitation(signed, self._chain, self._genesis.admin_key())
        else:  # a site vouches for the records with the MAC alone
            invitation = Invitation(signed, tuple(self._chain.certified))
        body = msgspec.msgpack.encode(invitation)
        # A new replica knows no admin key yet. Without the MAC, anybody who reaches its port could
        # invite it into another cluster.
        mac = hmac.digest(token, b"join" + hashlib.sha256(body).digest(), hashlib.sha256)
        await probe.request("PUT", "/dwcp/v1/join", body, headers={"DWCP-Token-MAC": mac.hex()})

    async def send_order(self, names: tuple[str, ...], *, is_learning: bool = False) -> None:
        """Give every member the order for these members, to announce them or to carry it out.

        Raises MemberError when no member accepts it.
        """
        present = {member.name: member for member in self._chain.current.members}
        members = [present.get(name) or self._new(name) for name in names]
        await self._post(members, is_learning=is_learning)

    async def change_key(self, name: str) -> None:
        """Have a member create its next key, and order an epoch that uses it.

        Raises ActionError, MemberError.
        """
        probe, record = self._observer.probe(name), self._chain.current
        if probe is None:
            raise MemberError(f"{name} has no address")
        key = await next_key(probe, self._chain.genesis, record, self._genesis.admin_key())
        members = [
            msgspec.structs.replace(member, identity=key) if member.name == name else member
            for member in record.members
        ]
        await self._post(members)

    async def _post(self, members: list[Member], *, is_learning: bool = False) -> None:
        admin = self._genesis.admin_key()
        order = changes.order(self._chain, members, admin, is_learning=is_learning)
        await post_to_all(self._observer.probes(), "/dwcp/v1/orders", msgspec.msgpack.encode(order))

    def _new(self, name: str) -> Member:
        shown = self._observer.identities.get(name)
        if shown is None:
            raise MemberError(f"{name} has not sent its identity")
        return member_of(shown, self._platform)

    @property
    def _chain(self) -> RecordChain:
        assert self._genesis.chain is not None, "there is a genesis"
        return self._genesis.chain
