"""The operator of a hostile site. It has the site's keys, and sees all that others sign.

It sends its orders to members, and its own members propose them when they lead. These members also
lie in one of the usual ways (liars/registry.py).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import count
from random import Random
from typing import Any, Final

from msgspec.structs import replace

from dwcp.wire.constants import CLUSTER_VERSION
from dwcp.wire.records import EpochRecord, scope_of
from dwcp.wire.rights import ClientRights
from dwcp.wire.signing import ZERO_HASH, Signer
from dwcp.wire.sites import Approval, Policy, SiteList, SiteMember, SitesOrder, sites_of
from dwcp_replica.consensus.rules import proposals
from dwcp_runtime.wire.log import Batch
from dwcp_runtime.wire.peer import PrePrepare
from dwcp_runtime.wire.switch import (
    AdminOrder,
    SitesSwitch,
    TimedSwitch,
    VersionOffer,
    VersionSwitch,
)
from dwcp_sim.clients.admin import NEVER_MS
from dwcp_sim.sites.operators import Operators, site_client, site_member
from dwcp_sim.sites.wishes import Wishes
from dwcp_sim.world.host import Host

ORDERS_ONLY: Final = "orders-only"
"""The name of a liar that does only what its hostile operator tells it."""
EVERY_MS: Final = 20
FAR_MS: Final = 10**12


class HostileSite:
    """Makes one of its attacks with each call of `attack`."""

    def __init__(
        self,
        operators: Operators,
        wishes: Wishes,
        hosts: Sequence[Host],
        new_key: Callable[[], Signer],
        random: Random,
    ) -> None:
        self._operators = operators
        self._wishes = wishes
        self._hosts = hosts
        self._new_key = new_key
        self._random = random
        self._name = operators.suspect.name
        self._signer = operators.signers[operators.suspect.key]
        self._members = [host for host in hosts if not host.honest]
        self._numbers = count(100)
        self._record = hosts[0].genesis
        self._policy = operators.wanted
        self._lists: dict[str, SiteList] = {}
        """The last list of each site. An evicted site keeps trying."""
        self._offers: dict[int, VersionOffer] = {}

    def attack(self, record: EpochRecord, names: Sequence[str]) -> None:
        """Make one of these attacks under the newest record."""
        self._record = record
        if sites := sites_of(record):
            self._policy = sites.policy
            self._lists |= {one.site: one for one in sites.lists}
        name = self._random.choice(names)
        if self._name in self._lists or name == "usurp":
            ATTACKS[name](self)

    # --- signing and sending ---------------------------------------------------------------------

    def _key(self) -> Signer:
        signer = self._new_key()
        self._wishes.hostile_keys.add(signer.public_key)
        return signer

    def _member(self, **fields: Any) -> SiteMember:
        """A new member without a machine."""
        return site_member(self._name, next(self._numbers), self._key(), **fields)

    def _victim(self) -> SiteList:
        return self._lists[self._operators.home]

    def _listed(self, like: SiteList, policy: Policy, **fields: Any) -> SitesOrder:
        fields = {"expires_ms": FAR_MS + next(self._numbers), "policy": policy.hash(), **fields}
        listed = replace(like, **fields).signed(self._operators.genesis, self._signer)
        return SitesOrder(policy, (), (listed,))

    def _own(self, **fields: Any) -> SitesOrder:
        fields = {"clients": (site_client(self._name, self._key()),), **fields}
        return self._listed(self._lists[self._name], self._policy, **fields)

    def _swap(self, *new: SiteMember, **fields: Any) -> None:
        self._send(self._own(members=(*new, *self._lists[self._name].members[1:]), **fields))

    def _approval(self, policy: Policy, site: str = "", current: bytes = b"") -> Approval:
        return Approval(
            site=site or self._name,
            current=current or self._policy.hash(),
            policy=policy.hash(),
            expires_ms=FAR_MS,
        ).signed(self._operators.genesis, self._signer)

    def _completed(self, order: SitesOrder) -> SitesOrder:
        return replace(order, approvals=(*order.approvals, self._approval(order.policy)))

    def _takeover(self) -> Policy:
        """A policy that no honest site wants."""
        settings = replace(self._policy.settings, keep_ms=FAR_MS).encoded()
        return replace(self._policy, version=self._policy.version + 1, encoded_settings=settings)

    def _seen(self, fits: Callable[[SitesOrder], object] = bool) -> list[SitesOrder]:
        """At most one of the orders of honest sites."""
        orders = list(filter(fits, self._wishes.published))
        return self._random.sample(orders, min(1, len(orders)))

    def _send(self, order: SitesOrder) -> None:
        """Send an order to some members, as a peer or as a client, or propose it."""
        sender = self._random.choice(self._members)
        way = self._random.random()
        if way < 0.1:
            self._propose(SitesSwitch(self._record.protocol, 0, order))
        for host in self._hosts:
            if self._random.random() < 0.2:
                continue
            if way < 0.5:
                pair = (sender.name, host.name)
                host.world.deliver(pair, 1000, host.receive, sender.identity, order)
            else:
                host.world.deliver(("hostile", host.name), 1000, host.order, order)

    def _propose(self, switch: TimedSwitch, *, is_backdated: bool = False) -> None:
        """If one of the site's members leads, let it propose this SWITCH unchecked."""
        assert isinstance(switch, SitesSwitch | VersionSwitch), "there is no other timed SWITCH"
        for host in self._members:
            core = host.core._core
            is_free = core.log.last == core.certificates.final < core.high and not core.log.switches
            if host.up and core.leads and is_free and not (core.phase.sealed or core.phase.waiting):
                timed = switch if is_backdated else replace(switch, stamp_ms=core.stamp_ms)
                entry = proposals.sign_entry(core, Batch(core.stamp_ms, (), timed))
                core.append(entry)
                if core.record.protocol == "pbft":
                    core.out.broadcast(PrePrepare(entry))
                host.feed(None)

    # --- attacks on the policy -------------------------------------------------------------------

    def _replay(self) -> None:
        for order in self._seen():
            self._send(order)

    def _complete(self) -> None:
        for order in self._seen(lambda order: order.approvals):
            self._send(self._completed(order))

    def _complete_late(self) -> None:
        current = self._policy.hash()
        for order in self._seen(lambda order: order.approvals):
            if self._has_expired(order) or order.approvals[0].current != current:
                self._send(self._completed(order))

    def _has_expired(self, order: SitesOrder) -> bool:
        return order.expires_ms < self._members[0].core.clock_ms

    def _backdate(self) -> None:
        for order in self._seen(self._has_expired):
            switch = SitesSwitch(self._record.protocol, order.expires_ms, self._completed(order))
            self._propose(switch, is_backdated=True)

    def _recombine(self) -> None:
        for one, other in zip(self._seen(), self._seen(), strict=True):
            policy = self._random.choice((one.policy, other.policy, self._takeover()))
            self._send(self._completed(replace(one, policy=policy, lists=other.lists)))
            self._send(SitesOrder(self._policy, (), other.lists[:1]))

    def _approve_often(self) -> None:
        policy = self._takeover()
        self._send(SitesOrder(policy, (self._approval(policy),) * policy.size, ()))

    def _forge_approvals(self) -> None:
        policy = self._takeover()
        approvals = tuple(self._approval(policy, site.name) for site in policy.sites)
        self._send(SitesOrder(policy, approvals, ()))

    def _usurp(self) -> None:
        """Approve the first policy in place of the admin, or use the admin key afterwards."""
        record = self._record
        if record.has_sites:
            unsigned = AdminOrder(
                record.epoch, record.protocol, record.members[::-1], bytes(64), expires_ms=NEVER_MS
            )
            signed = unsigned.signing_bytes(scope_of(self._hosts[0].genesis, record))
            sig = self._operators.admin.sign(signed)
            self._random.choice(self._hosts).order(replace(unsigned, sig=sig))
            return
        for order in self._seen():
            names = [f"x{number}" for number in range(4)]
            keys = {name: self._key() for name in names}
            line = replace(self._operators.suspect, members=1)
            sites = tuple(replace(line, name=name, key=keys[name].public_key) for name in names)
            policy = Policy(1, sites, ())
            lists = tuple(
                SiteList(
                    site=name,
                    policy=policy.hash(),
                    expires_ms=FAR_MS,
                    members=(self._intruder(name),),
                    clients=(),
                ).signed(self._operators.genesis, keys[name])
                for name in names
            )
            approval = self._approval(policy, current=ZERO_HASH)
            self._send(SitesOrder(policy, (approval,), lists, order.admin_change))

    def _choose_protocol(self) -> None:
        self._propose(
            SitesSwitch("raft" if self._record.protocol == "pbft" else "pbft", 0, self._own())
        )

    def _promote_learners(self) -> None:
        for order in self._seen(lambda order: order.is_learning):
            self._propose(SitesSwitch(self._record.protocol, 0, order))

    # --- attacks with lists ----------------------------------------------------------------------

    def _intruder(self, site: str) -> SiteMember:
        listed = site_member(site, next(self._numbers), self._new_key())
        self._wishes.intruders.add(listed.member.identity)
        return listed

    def _forge_list(self) -> None:
        victim = self._victim()
        members = (self._intruder(victim.site), *victim.members[1:])
        self._send(self._listed(victim, self._policy, members=members))

    def _change_policy_alone(self) -> None:
        self._send(self._listed(self._own().lists[0], self._takeover()))

    def _claim_key(self) -> None:
        stolen = replace(site_client(self._name, self._key()), key=self._new_key().public_key)
        self._send(self._own(clients=(stolen,)))

    def _share_key(self) -> None:
        signer = self._key()
        member = site_member(self._name, next(self._numbers), signer)
        self._swap(member, clients=(site_client(self._name, signer),))

    def _inflate(self) -> None:
        rights = ClientRights(read=("k" * 5000,))
        client = replace(site_client(self._name, self._key()), rights=rights)
        self._send(self._own(clients=(client,)))

    def _replace_member(self) -> None:
        """Take a real member out, or bring it back under a new name."""
        back = site_member(self._name, next(self._numbers), self._members[0].signer)
        self._swap(self._random.choice((back, back, self._member())))

    def _escape_ban(self) -> None:
        if self._record.member_with(self._members[0].identity) in self._record.barred:
            self._swap(self._member())

    def _resist(self) -> None:
        """Flood the members as soon as the others want to be rid of this site's key."""
        if self._operators.suspect not in self._operators.wanted.sites:
            self._send(self._own())

    def _frame_leader(self) -> None:
        """Show the backups orders that expire before they can reach the leader."""
        for host in self._hosts:
            is_slow = host.world.link.delay_ms_max > EVERY_MS
            if is_slow and host.up and host.core.followed is not None:
                host.feed(None)
                host.order(self._own(expires_ms=host.core.clock_ms + EVERY_MS + 5))

    # --- attacks on the cluster version ----------------------------------------------------------

    def _raise_version(self, version: int = CLUSTER_VERSION + 2, *, forges: bool = False) -> None:
        """Propose the offers of others, however old they are, with one of its own."""
        host = self._members[0]
        core = host.core._core
        self._offers |= core.ending.offers
        if host.number is None or not core.leads:
            return
        for member in range(core.n) if forges else (host.number,):
            offer = VersionOffer(core.record.epoch, version, FAR_MS, member, bytes(64))
            sig = host.signer.sign(offer.signing_bytes(core.membership.scope))
            self._offers[member] = replace(offer, sig=sig)
        if len(self._offers) >= self._random.choice((core.q, *[core.n] * 20)):
            offers = tuple(offer for _, offer in sorted(self._offers.items()))
            self._propose(VersionSwitch(core.record.protocol, 0, offers))


ATTACKS: Final[dict[str, Callable[[HostileSite], None]]] = {
    "replay": HostileSite._replay,
    "complete": HostileSite._complete,
    "complete-late": HostileSite._complete_late,
    "backdate": HostileSite._backdate,
    "recombine": HostileSite._recombine,
    "approve-often": HostileSite._approve_often,
    "forge-approvals": HostileSite._forge_approvals,
    "usurp": HostileSite._usurp,
    "choose-protocol": HostileSite._choose_protocol,
    "promote-learners": HostileSite._promote_learners,
    "forge-list": HostileSite._forge_list,
    "change-policy-alone": HostileSite._change_policy_alone,
    "claim-key": HostileSite._claim_key,
    "share-key": HostileSite._share_key,
    "inflate": HostileSite._inflate,
    "replace-member": HostileSite._replace_member,
    "escape-ban": HostileSite._escape_ban,
    "resist": HostileSite._resist,
    "frame-leader": HostileSite._frame_leader,
    "flood": lambda site: site._send(site._own()),
    "flood-learners": lambda site: site._swap(site._member(), is_learning=True),
    "add-member": lambda site: site._swap(site._lists[site._name].members[0], site._member()),
    "take-name": lambda site: site._swap(site._member(name=f"sim-{site._victim().site}-99999")),
    "hide-key": lambda site: site._swap(
        site._member(name=site._lists[site._name].members[0].member.name)
    ),
    "odd-address": lambda site: site._swap(site._member(peer="user@host/path:1")),
    "raise-version": HostileSite._raise_version,
    "lower-version": lambda site: site._raise_version(CLUSTER_VERSION - 1),
    "forge-offers": lambda site: site._raise_version(forges=True),
}
"""All attacks by name."""
