"""Computes the next epoch's record from a quorum of SEALs (epochs.md, Switching, step 4).

The slot decides which SEALs count. From the same SEALs, everybody computes the same record.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import combinations
from typing import Final

import msgspec

from dwcp.wire.chain import EntryHeader
from dwcp.wire.epoch_chain import successor
from dwcp.wire.records import EpochRecord, Member
from dwcp.wire.sites import sites_of
from dwcp_replica.consensus.log.certificates import Membership
from dwcp_replica.consensus.log.chain import LogBranch
from dwcp_replica.consensus.log.recover_rule import Statement
from dwcp_replica.consensus.rules import evidence
from dwcp_runtime.wire import site_rules
from dwcp_runtime.wire.epochs import Panics, Seal, seals_digest
from dwcp_runtime.wire.log import Equivocation, Fork
from dwcp_runtime.wire.switch import AdminSwitch, SitesSwitch, Switch, VersionSwitch

FALLBACK: Final = "pbft"
"""The protocol after a PANIC or an equivocation, and if no SWITCH names another."""


def next_record(
    membership: Membership,
    seals: tuple[Seal, ...],
    statements: Sequence[Statement],
    start: LogBranch,
    switch: Switch | None,
) -> EpochRecord:
    """Compute the record that follows from these SEALs.

    `start` is the result of `recover` for `statements`, and `switch` is the first valid SWITCH in
    it.
    """
    record = membership.record
    proven = proven_liars(membership, seals, statements)
    protocol = FALLBACK if switch is None else switch.protocol
    # Raft must not go on just after it has failed, even if a SWITCH in the log asks for it. A lying
    # leader could otherwise keep a SWITCH ready to undo every fail-over (epochs.md, Switching, step
    # 4).
    if proven or any(isinstance(seal.trigger, Panics) for seal in seals):
        protocol = FALLBACK
    changed = changed_by(record, switch)
    barred = barred_in(changed, record, proven)
    epoch = record.epoch + 1
    tip = start.tip
    return msgspec.structs.replace(
        changed,
        protocol=protocol,
        start_index=tip.index,
        start_hash=tip.hash,
        start_term=tip.term,
        # The first leader follows from the epoch's number, so the proposer of the record cannot
        # choose it.
        leader=first_leader(epoch, len(changed.members), barred),
        seals=seals_digest(seals),
        barred=barred,
    )


def changed_by(record: EpochRecord, switch: Switch | None) -> EpochRecord:
    """The next record, as far as a valid SWITCH decides it."""
    if isinstance(switch, VersionSwitch):
        return successor(record, version=min(offer.version for offer in switch.offers))
    if isinstance(switch, SitesSwitch):
        sites = site_rules.after(sites_of(record), switch.order, switch.stamp_ms)
        change = switch.order.admin_change or record.admin_change
        return successor(record, admin_change=change, **sites.record_fields())
    # Requests of members can choose nothing but the protocol.
    if not isinstance(switch, AdminSwitch):
        return successor(record)
    order = switch.order
    change = order.admin_change or record.admin_change
    return successor(
        record,
        members=order.members,
        clients=order.clients or record.clients,
        encoded_settings=order.encoded_settings or record.encoded_settings,
        admin=record.admin if change is None else change.key,
        admin_change=change,
    )


def first_leader(epoch: int, n: int, barred: tuple[int, ...]) -> int:
    """The member with the number `epoch` mod n, or the next one that is not barred."""
    return next(m for k in range(n) if (m := (epoch + k) % n) not in barred)


def barred_in(
    following: EpochRecord, record: EpochRecord, proven: Sequence[int]
) -> tuple[int, ...]:
    """The members of the record after `record` that must not lead."""
    members = following.members
    before = sites_of(record)
    sites = sites_of(following)
    barred = set(barred_among(record, proven, members))
    # A ban stays with the site until the next policy, or the site could lift it with a new member.
    if before is not None and sites is not None and before.policy == sites.policy:
        owners = dict(before.owners())
        next_owners = dict(sites.owners())
        lying = {owners.get(record.members[m].identity) for m in (*record.barred, *proven)}
        barred |= {i for i, m in enumerate(members) if next_owners.get(m.identity) in lying}
    return tuple(sorted(barred)) if len(barred) < len(members) else ()


def barred_among(
    record: EpochRecord, proven: Iterable[int], members: tuple[Member, ...]
) -> tuple[int, ...]:
    """The numbers of proven liars among the new members.

    Returns nothing if all members would be barred, because somebody has to lead.
    """
    named = [record.members[m] for m in (*record.barred, *proven)]
    # Names are compared too, so that a liar cannot lead again after changing its key.
    keys = {m.identity for m in named}
    names = {m.name for m in named}
    barred = tuple(i for i, m in enumerate(members) if m.identity in keys or m.name in names)
    return barred if len(barred) < len(members) else ()


def proven_liars(
    membership: Membership, seals: Sequence[Seal], statements: Sequence[Statement]
) -> tuple[int, ...]:
    """The leaders that a SEAL's trigger, or two chains in the SEALs, prove to have lied."""
    liars: set[int] = set()
    for seal in seals:
        if isinstance(seal.trigger, Equivocation | Fork):
            liar = evidence.proven_liar(membership, seal.trigger)
            assert liar is not None, "a valid SEAL's trigger holds"
            liars.add(liar)
    # An honest leader signs one chain in its term. Comparing entries at the same index would miss a
    # primary that starts its view twice, at different indexes (epochs.md, Equivocation proof).
    chains = [s.log for s in statements] + [s.certified for s in statements if s.certified]
    for branch, other in combinations(chains, 2):
        for term in diverged_terms(branch, other):
            liars.add(membership.record.primary(term))
    return tuple(sorted(liars))


def diverged_terms(branch: LogBranch, other: LogBranch) -> set[int]:
    """The terms of which both chains contain entries after the point where they part.

    The chains must have the same base, or one must contain the base of the other. This is always
    true for certified bases.
    """
    low = max(branch.base.index, other.base.index)
    common = low
    while (
        (mine := branch.hash_at(common + 1)) is not None
        and (theirs := other.hash_at(common + 1)) is not None
        and mine == theirs
    ):
        common += 1
    return _terms_above(branch, common) & _terms_above(other, common)


def _terms_above(chain: LogBranch, index: int) -> set[int]:
    headers: tuple[EntryHeader, ...] = chain.headers
    return {header.term for header in headers if header.index > index}
