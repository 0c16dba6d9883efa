"""Checks each new epoch record against what the honest sites and members really wanted.

Nothing here uses site_rules.py. The numbers are those of docs/design/sites.md.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator

import msgspec

from dwcp.wire.records import NO_ADMIN, EpochRecord
from dwcp.wire.signing import ZERO_HASH
from dwcp.wire.sites import Site, SiteList, Sites, sites_of
from dwcp_replica.consensus.effects import EntryRecord, EpochEntered, Event, Halted, Record
from dwcp_replica.store.store import Outcome
from dwcp_runtime.wire.log import decode_batch
from dwcp_runtime.wire.peer import PeerMessage
from dwcp_runtime.wire.switch import SitesSwitch, VersionOffer, VersionSwitch
from dwcp_sim.checks.checker import Checker
from dwcp_sim.scenario import Scenario
from dwcp_sim.sites.wishes import Wishes
from dwcp_sim.world.host import Host
from dwcp_sim.world.limits import SCALED


class SitesChecker(Checker):
    """All usual checks, and those of sites and of the cluster version."""

    def __init__(self, scenario: Scenario, wishes: Wishes) -> None:
        super().__init__(scenario)
        self._wishes = wishes
        self._switches: dict[bytes, tuple[int, int]] = {}
        """The epoch and the agreed time of each stored entry with a SWITCH, by its hash."""
        self._ended_ms: dict[int, int] = {}
        """The agreed time of the first executed SWITCH of each epoch."""
        self._own_changes: defaultdict[tuple[int, str, str], set[int]] = defaultdict(set)
        self._offers: defaultdict[tuple[int, bytes], list[VersionOffer]] = defaultdict(list)
        self._started_ms: dict[int, int] = {}

    def started(self, host: Host) -> None:
        """Note since when a member runs its code."""
        super().started(host)
        self._started_ms[host.me] = host.clock_ms

    def sent(self, host: Host, message: PeerMessage) -> None:
        """Note the offers of an honest member."""
        super().sent(host, message)
        if isinstance(message, VersionOffer):
            self._offers[message.epoch, host.identity].append(message)
            if host.clock_ms - self._started_ms[host.me] < SCALED["TRIAL_MS"] - 1:
                self._fail(host, "version: offered it before its code had run for a while")

    def durable(self, host: Host, record: Record) -> None:
        """Note the time of each SWITCH."""
        super().durable(host, record)
        if not (host.honest and isinstance(record, EntryRecord)):
            return
        header = record.entry.header
        batch = decode_batch(record.entry.body)
        if batch.switch is not None:
            self._switches[header.hash()] = (header.epoch, batch.stamp_ms)
        current = self._records.get(header.epoch)
        switch = batch.switch
        if not isinstance(switch, SitesSwitch | VersionSwitch):
            return
        if current and switch.protocol != current.protocol:
            self._fail(host, "sites: the leader chose the protocol")

    def executed(self, host: Host, index: int, hash_: bytes, outcomes: tuple[Outcome, ...]) -> None:
        """Check a change again once its time is known."""
        super().executed(host, index, hash_, outcomes)
        if host.honest and hash_ in self._switches:
            epoch, stamp_ms = self._switches[hash_]
            self._ended_ms.setdefault(epoch, stamp_ms)
            self._check_change(host, epoch)

    def event(self, host: Host, event: Event) -> None:
        """Older code must stop at a newer cluster version."""
        if isinstance(event, EpochEntered) and event.certified.record.version > host.supported:
            self._fail(host, "version: entered an epoch that its code does not support")
        if not (isinstance(event, Halted) and event.is_outdated):
            super().event(host, event)

    def peers(self, host: Host, hostile_members: int) -> None:
        """Check who may connect to an honest member."""
        peers = {peer.identity for peer in host.core.peers}
        if peers & self._wishes.intruders:
            self._fail(host, "sites: admitted a server that nobody approved")
        count = len(peers & self._wishes.hostile_keys)
        if count > 3 * hostile_members * (host.core.record.epoch + 1):
            self._fail(host, f"sites: admitted {count} servers of one site")

    def _check_epoch_record(self, host: Host, record: EpochRecord, view: int) -> None:
        is_new = record.epoch not in self._records
        super()._check_epoch_record(host, record, view)
        if is_new:
            self._check_change(host, record.epoch - 1)

    def _check_change(self, host: Host, epoch: int) -> None:
        if (after := self._records.get(epoch + 1)) is None:
            return
        before = self._records[epoch]
        stamp_ms = self._ended_ms.get(epoch, 0)
        for fault in self._version_faults(before, after, stamp_ms):
            self._fail(host, f"version: {fault}")
        for fault in self._site_faults(before, after, stamp_ms):
            self._fail(host, f"sites: {fault}")

    def _version_faults(
        self, before: EpochRecord, after: EpochRecord, stamp_ms: int
    ) -> Iterator[str]:
        if after.version < before.version:
            yield "it went down"
        for member in before.members if after.version > before.version else ():
            offers = self._offers[before.epoch, member.identity]
            agrees = any(o.version >= after.version and o.expires_ms >= stamp_ms for o in offers)
            if not agrees and self._host_by_key.get(member.identity) in self._promises:
                yield f"it rose without {member.name}"

    def _site_faults(self, before: EpochRecord, after: EpochRecord, stamp_ms: int) -> Iterator[str]:
        old = sites_of(before)
        new = sites_of(after)
        if new is None:
            yield from ["the policy is gone"] if old else []
            return
        if old is None:
            if not self._approves(before.admin, ZERO_HASH, new, stamp_ms):
                yield "the admin did not want the first policy"
        elif old.policy != new.policy:
            yield from self._policy_faults(old, new, stamp_ms)
        elif _banned(before, old) - _banned(after, new):
            yield "a site has lifted its ban"
        for site, listed in zip(new.policy.sites, new.lists, strict=True):
            last = old.list_of(site.name) if old and site in old.policy.sites else None
            if listed == last:
                continue
            yield from _shape_faults(site, listed, last)
            yield from self._list_faults(site, listed, last, stamp_ms)
            for part in ("members", "clients") if last else ():
                if set(getattr(listed, part)) <= set(getattr(last, part)):
                    continue
                changes = self._own_changes[new.policy.version, site.name, part]
                changes.add(after.epoch)
                if len(changes) > 10:
                    yield f"{site.name} made {len(changes)} changes at once"
        yield from _record_faults(after, new)

    def _approves(self, key: bytes, current: bytes, new: Sites, stamp_ms: int) -> bool:
        until_ms = self._wishes.approvals.get((key, current, new.policy.hash()), -1)
        return key in self._wishes.hostile_keys or stamp_ms <= until_ms

    def _policy_faults(self, old: Sites, new: Sites, stamp_ms: int) -> Iterator[str]:
        sites = old.policy.sites
        current = old.policy.hash()
        votes = sum(s.members for s in sites if self._approves(s.key, current, new, stamp_ms))
        if 2 * votes <= old.policy.size + max(1, (old.policy.size - 1) // 3):
            yield f"only {votes} of {old.policy.size} wanted the new policy"
        if new.policy.version <= old.policy.version:
            yield "the policy's version did not rise"

    def _list_faults(
        self, site: Site, listed: SiteList, last: SiteList | None, stamp_ms: int
    ) -> Iterator[str]:
        wanted = self._wishes.lists
        hostile = self._wishes.hostile_keys
        if (site.key, listed) in wanted and listed.expires_ms >= stamp_ms:
            if last and wanted[site.key, listed] < wanted.get((site.key, last), 0):
                yield f"an older list of {site.name} came back"
        elif site.key not in hostile:
            yield f"{site.name} did not want its new list"
        elif _keys(listed) - hostile - (_keys(last) if last else set()):
            yield f"{site.name} lists a key that it does not have"


def _keys(listed: SiteList) -> set[bytes]:
    return {one.member.identity for one in listed.members} | {one.key for one in listed.clients}


def _banned(record: EpochRecord, sites: Sites) -> set[str]:
    barred = {record.members[number].identity for number in record.barred}
    return {one.site for one in sites.lists if {m.member.identity for m in one.members} <= barred}


def _shape_faults(site: Site, listed: SiteList, last: SiteList | None) -> Iterator[str]:
    if len(listed.members) != site.members:
        yield f"{site.name} has {len(listed.members)} members"
    if len(msgspec.msgpack.encode(listed)) > 4096:
        yield f"the list of {site.name} is too large"
    if last and (listed.members, listed.clients) == (last.members, last.clients):
        yield f"a change of {site.name} changed nothing"
    known = {one.member.name: one.member.identity for one in last.members} if last else {}
    for member in (one.member for one in listed.members):
        if not member.name.startswith(f"sim-{site.name}-"):
            yield f"{site.name} took the name {member.name}"
        if known.get(member.name, member.identity) != member.identity:
            yield f"{member.name} has another key"
        if not re.fullmatch(r"\w+:\d+", member.peer):
            yield f"{member.name} has an odd address"


def _record_faults(record: EpochRecord, sites: Sites) -> Iterator[str]:
    listed = tuple(one.member for each in sites.lists for one in each.members)
    keys = [one.identity for one in record.members] + [one.key for one in record.clients]
    n = len(record.members)
    if record.admin != NO_ADMIN:
        yield "the admin key still counts"
    if record.members != listed:
        yield "the members are not those of the policy"
    if len(set(keys)) < len(keys):
        yield "a key has two roles"
    is_allowed = sites.policy.allow_veto or sites.policy.allow_dominant_site
    if not is_allowed and any(3 * site.members >= n for site in sites.policy.sites):
        yield "one site has a third of the members"
