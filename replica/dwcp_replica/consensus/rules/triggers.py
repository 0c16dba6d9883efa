"""The reasons that end an epoch, and how each is proven (epochs.md, Switching, step 1).

The word of a single member is never enough. A SWITCH contains signed requests of d+1 members or the
admin's order, PANICs count from d+1 members on, and two signatures of a leader prove equivocation.
"""

from __future__ import annotations

from itertools import pairwise

import msgspec

from dwcp.wire.constants import CLIENTS_BYTES_MAX
from dwcp.wire.quorum import faulty_max, size_problem
from dwcp.wire.records import NO_ADMIN, EpochRecord, Member, Trust, settings_change_problem
from dwcp_replica.consensus.log.certificates import Membership
from dwcp_replica.consensus.rules import evidence
from dwcp_runtime.wire import site_rules
from dwcp_runtime.wire.epochs import Panics, SwitchProof, Trigger
from dwcp_runtime.wire.log import batch_digest, decode_batch
from dwcp_runtime.wire.switch import (
    AdminOrder,
    AdminSwitch,
    RequestedSwitch,
    SitesSwitch,
    Switch,
    VersionOffer,
    VersionSwitch,
)


def needed_to_end(membership: Membership) -> int:
    """The number of members that must agree to end an epoch.

    It is d+1, so that neither liars nor a zone that is cut off can end it.
    """
    return faulty_max(membership.n, membership.record.trust) + 1


def switch_fault(membership: Membership, switch: Switch) -> str | None:
    """Check a SWITCH.

    Returns None if it may be acknowledged, otherwise a word that names the fault.
    """
    if isinstance(switch, AdminSwitch):
        return _admin_switch_fault(membership, switch)
    if isinstance(switch, RequestedSwitch):
        return _requests_fault(membership, switch)
    # Nobody has signed the protocol of the other kinds, so the leader must not choose it.
    if switch.protocol != membership.record.protocol:
        return "switch-protocol"
    if isinstance(switch, SitesSwitch):
        order = switch.order
        genesis = membership.scope.genesis
        is_wrong = order.is_learning or site_rules.order_problem(
            genesis, membership.record, order, switch.stamp_ms, membership.verifier
        )
        return "switch-sites" if is_wrong else None
    is_valid_switch = has_all_offers(membership.record, switch) and all(
        is_valid_offer(membership, offer) for offer in switch.offers
    )
    return None if is_valid_switch else "switch-version"


def has_all_offers(record: EpochRecord, switch: VersionSwitch) -> bool:
    """True if there is an offer of each member, and none has expired."""
    # A quorum is not enough. The other members would have to stop, and use up the f faults.
    members = list(range(len(record.members)))
    is_current = all(offer.expires_ms >= switch.stamp_ms for offer in switch.offers)
    return is_current and [offer.member for offer in switch.offers] == members


def is_valid_offer(membership: Membership, offer: VersionOffer) -> bool:
    """True if a member has signed this offer of a higher version in the current epoch."""
    signed = offer.signing_bytes(membership.scope)
    is_higher = offer.version > membership.record.version
    return is_higher and membership.signed(offer.member, signed, offer.sig)


def _admin_switch_fault(membership: Membership, switch: AdminSwitch) -> str | None:
    if switch.order.is_learning:
        return "switch-learning"
    if switch.protocol != switch.order.protocol:
        return "switch-protocol"
    return admin_order_fault(membership, switch.order, switch.stamp_ms)


def admin_order_fault(membership: Membership, order: AdminOrder, stamp_ms: int) -> str | None:
    """Check an order at an agreed time. Unlike a SWITCH, it may be one that admits learners."""
    record = membership.record
    # An order is valid for one epoch. Otherwise a liar could replay an old one, and bring back
    # members that were removed (epochs.md, Switching, step 1).
    if order.epoch != record.epoch:
        return "switch-epoch"
    signed = order.signing_bytes(membership.scope)
    if not membership.verifier.verify(record.admin, signed, order.sig):
        return "switch-signature"
    # An epoch can last for months, and the admin may have changed its mind long ago.
    if order.expires_ms < stamp_ms:
        return "switch-expired"
    # The admin can make mistakes too. A decided record cannot be taken back, so one that no cluster
    # can run with must be refused before the vote.
    if settings_change_problem(record, order.encoded_settings or record.encoded_settings):
        return "switch-settings"
    fault = members_fault(order.members, record.trust) or clients_fault(order)
    return fault or admin_change_fault(membership, order)


def admin_change_fault(membership: Membership, order: AdminOrder) -> str | None:
    """Check the order's new admin key, if it has one. Returns None if it is valid."""
    record = membership.record
    change = order.admin_change
    if change is None:
        return None
    clients = order.clients or record.clients
    # A member or a client with the admin key could replace all the others.
    used = {record.admin, *(m.identity for m in order.members), *(c.key for c in clients)}
    is_valid_change = (
        change.epoch == record.epoch + 1
        and change.key not in (NO_ADMIN, *used)
        and change.is_signed(membership.scope.genesis, record.admin, membership.verifier)
    )
    return None if is_valid_change else "switch-admin"


def clients_fault(order: AdminOrder) -> str | None:
    """Check the clients of a new record. Returns None if they are valid.

    A client must not have the key of a member, because the member's signatures have another
    meaning.
    """
    if order.clients is None:
        return None
    if len(msgspec.msgpack.encode(order.clients)) > CLIENTS_BYTES_MAX:
        return "switch-clients"
    keys = {client.key for client in order.clients}
    names = {client.name for client in order.clients}
    distinct = len(keys) == len(names) == len(order.clients)
    shared = keys & {member.identity for member in order.members}
    return "switch-clients" if shared or not distinct or not keys else None


def members_fault(members: tuple[Member, ...], trust: Trust) -> str | None:
    """Check the members of a new record. Returns None if they are valid."""
    n = len(members)
    # One key under two names would have two votes, and a single liar would count as two of the f.
    if len({m.name for m in members}) != n or len({m.identity for m in members}) != n:
        return "switch-members"
    return None if size_problem(n, trust) is None else "switch-count"


def _requests_fault(membership: Membership, switch: RequestedSwitch) -> str | None:
    # Among d+1 different members one is honest, and has waited for its cool-down. With fewer, liars
    # could send the cluster back to Raft right after it has failed (epochs.md, Switching, step 1).
    askers = [request.member for request in switch.requests]
    if len(set(askers)) != len(askers) or len(askers) < needed_to_end(membership):
        return "switch-requests"
    # A lying leader must not reuse requests of an earlier epoch, or those for the other protocol.
    for request in switch.requests:
        if request.epoch != membership.record.epoch:
            return "switch-epoch"
        signed = request.signing_bytes(membership.scope)
        if request.protocol != switch.protocol or not membership.signed(
            request.member, signed, request.sig
        ):
            return "switch-signature"
    return None


def is_valid(membership: Membership, trigger: Trigger) -> bool:
    """True if the trigger proves that the epoch has to end."""
    match trigger:
        case Panics():
            return _are_valid_panics(membership, trigger)
        case SwitchProof():
            return _is_valid_switch_proof(membership, trigger)
        case _:
            return evidence.proven_liar(membership, trigger) is not None


def _are_valid_panics(membership: Membership, trigger: Panics) -> bool:
    members = [panic.member for panic in trigger.panics]
    # Otherwise the liars alone could end every epoch as soon as it begins (epochs.md, Liveness).
    if len(set(members)) != len(members) or len(members) < needed_to_end(membership):
        return False
    # PANICs are public. If those of an earlier epoch counted, one failure would let a liar end all
    # later epochs too.
    return all(
        panic.epoch == membership.record.epoch
        and membership.signed(panic.member, panic.signing_bytes(membership.scope), panic.sig)
        for panic in trigger.panics
    )


def _is_valid_switch_proof(membership: Membership, proof: SwitchProof) -> bool:
    """Check that the entry contains a valid SWITCH, and that the certificate covers the entry."""
    header = proof.entry.header
    # The certificate covers only the digest. Otherwise any certified header could be shown with a
    # SWITCH as its body.
    if batch_digest(proof.entry.body) != header.batch:
        return False
    try:
        batch = decode_batch(proof.entry.body)
    except msgspec.DecodeError:
        return False
    if batch.switch is None or switch_fault(membership, batch.switch) is not None:
        return False
    # Only a committed SWITCH ends the epoch. It may have no certificate of its own, if a later term
    # inherited it. The links then lead from it to a certified entry.
    run = (header, *proof.links)
    linked = all(
        above.index == below.index + 1 and above.prev == below.hash()
        for below, above in pairwise(run)
    )
    top = proof.certificate.header
    if not linked or top.hash() != run[-1].hash():
        return False
    # The headers are checked last: a liar can sign thousands that no certificate covers.
    is_certified = membership.is_valid_certificate(proof.certificate)
    return is_certified and all(map(membership.is_valid_header, run))
