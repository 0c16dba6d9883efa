"""Keeps the orders of sites until they take effect or expire (docs/design/sites.md).

Members pass on complete orders, not single approvals. A hostile site could show its approval to the
backups and a withdrawal to the leader, and get every honest leader replaced. An order can only be
replaced by another valid one, so the leader soon has one whenever an honest backup does.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from dwcp.wire.constants import INHERITED_MS
from dwcp.wire.records import Member
from dwcp.wire.sites import SitesOrder, sites_of
from dwcp_replica.consensus.core import Core
from dwcp_replica.consensus.epochs.directory import Directory
from dwcp_runtime.wire import site_rules

LEARNERS_PER_MEMBER: Final = 2
"""In one epoch: a successor, and another in case that one fails."""
_POLICY: Final = ""
"""The place of the order that changes the policy. It sorts before the names of all sites."""


class SiteOrders:
    """At most one order for the policy, and one of each site. No site can push out another's.

    Invariant: each order was checked under the current record, so only its time can be wrong.
    """

    def __init__(self, directory: Directory) -> None:
        self._directory = directory
        self.orders: dict[str, tuple[SitesOrder, tuple[Member, ...]]] = {}
        """Each with the members that it leads to."""
        self._learners: dict[tuple[bytes, str], set[bytes]] = {}

    def on_order(self, core: Core, sender: int, order: SitesOrder) -> None:
        """Check an order, admit its learners, and keep it."""
        if not self._take(core, order):
            core.out.refuse(sender, order, "switch-sites")

    def _take(self, core: Core, order: SitesOrder) -> bool:
        place = place_of(order)
        if place in self.orders and order.expires_ms <= self.orders[place][0].expires_ms:
            return True
        genesis = core.membership.scope.genesis
        verifier = core.membership.verifier
        # Learners may fetch the whole state, so the approvals are checked first.
        if site_rules.order_problem(genesis, core.record, order, core.stamp_ms, verifier):
            return False
        self._admit(core, order)
        if not order.is_learning:
            members = site_rules.after(sites_of(core.record), order, core.stamp_ms).members()
            self.orders[place] = (order, members)
        return True

    def _admit(self, core: Core, order: SitesOrder) -> None:
        """Each site has its own limit, so one that invents learners blocks only itself."""
        for listed in order.lists:
            admitted = self._learners.setdefault((listed.policy, listed.site), set())
            # The thief of a site's key can copy the proof of the learner that is to replace it, and
            # list it with a false address.
            others = (some for some in self._learners.values() if some is not admitted)
            taken = set() if order.approvals else {key for some in others for key in some}
            for member in (m.member for m in listed.members if m.member.identity not in taken):
                count = len(admitted - {member.identity})
                has_room = count < LEARNERS_PER_MEMBER * len(listed.members)
                # A member's address changes only with the record.
                if has_room and core.record.member_with(member.identity) is None:
                    admitted.add(member.identity)
                    self._directory.admit(member, order.expires_ms)

    def enter(self, core: Core) -> None:
        """Begin an epoch. Orders that are still valid stay, so a new epoch cancels no eviction."""
        earlier, self.orders, self._learners = self.orders, {}, {}
        for order, _ in earlier.values():
            self._take(core, order)

    def possible(self, core: Core) -> Iterator[tuple[SitesOrder, tuple[Member, ...]]]:
        """The orders that are valid now, with their members. A change of the policy comes first."""
        for _, (order, members) in sorted(self.orders.items()):
            if site_rules.time_problem(sites_of(core.record), order, core.stamp_ms) is None:
                yield order, members

    def gives_way(self, core: Core, order: SitesOrder) -> bool:
        """True if a site's own change should wait a moment for a change of the policy.

        A new leader must first hear that the members have caught up. An eviction needs all others
        for that, so the hostile site's own change would nearly always be ready sooner.
        """
        is_early = core.now_ms - core.timers.view_since_ms < 2 * core.timers.heartbeat_every_ms
        return is_early and not order.approvals and _POLICY in self.orders

    def on_tick(self, core: Core) -> None:
        """Repeat the orders, so that the leader gets them."""
        for order, _ in self.possible(core):
            core.out.broadcast(order)


def place_of(order: SitesOrder) -> str:
    """The place in which an unchecked order would be kept."""
    return order.lists[0].site if order.lists and not order.approvals else _POLICY


def is_valid_for_all(core: Core, order: SitesOrder) -> bool:
    """True if the order is valid by every honest clock, so that a leader has no excuse."""
    times_ms = (core.stamp_ms - INHERITED_MS, core.stamp_ms + INHERITED_MS)
    return not any(site_rules.time_problem(sites_of(core.record), order, ms) for ms in times_ms)
