"""Runs the end of an epoch, from the first reason to the last SEAL.

Every trigger is forwarded, and each SEAL contains its trigger. One honest SEAL therefore leads to
the SEALs of all honest members. Requests and PANICs of several members are collected here. A SWITCH
that changes the members waits until the new members have caught up.
"""

from __future__ import annotations

from dwcp_replica.consensus.core import Core
from dwcp_replica.consensus.epochs import seals, slot
from dwcp_replica.consensus.rules import evidence, triggers
from dwcp_runtime.wire.epochs import Panic, Panics, Seal, SwitchProof, Trigger
from dwcp_runtime.wire.log import Equivocation, Fork
from dwcp_runtime.wire.switch import AdminOrder, AdminSwitch, RequestedSwitch, SwitchRequest

# --- triggers ------------------------------------------------------------------------------------


def consider(core: Core, sender: int, trigger: Trigger) -> None:
    """Check a trigger that another replica sent, and end the epoch if it is valid."""
    if core.phase.sealed:
        return
    # A SEAL cannot be taken back, and spreads to everybody. Without a proof, one liar could end
    # every epoch as soon as it begins (epochs.md, Switching, step 1).
    if triggers.is_valid(core.membership, trigger):
        if isinstance(trigger, Equivocation | Fork):
            evidence.convict(core, trigger)
        seals.seal_epoch(core, trigger)
    else:
        core.out.refuse(sender, trigger, "trigger")


def end_if_triggered(core: Core) -> None:
    """End the epoch if there is a committed SWITCH or a proof of equivocation."""
    if core.phase.sealed or core.phase.halted is not None:
        return
    if not core.evidence.convicted and not core.log.switches:
        return
    for _, conviction in sorted(core.evidence.convicted.items()):
        # Only a leader's lie ends the epoch. Two logs in one term can block all elections, which a
        # voter's double vote cannot (epochs.md, Liveness).
        if isinstance(conviction.evidence, Equivocation | Fork):
            seals.seal_epoch(core, conviction.evidence)
            return
    proof = committed_switch(core)
    if proof is not None:
        seals.seal_epoch(core, proof)


def committed_switch(core: Core) -> SwitchProof | None:
    """The first valid SWITCH in the log that is committed, with the certificate that proves it."""
    for index in core.log.switches:
        logged = core.log.at(index)
        if logged is None or logged.switch is None:
            continue
        # A SWITCH needs d+1 requests or the admin's signature for this epoch. Otherwise a lying
        # leader could choose the protocol, or bring back former members (epochs.md, Switching, step
        # 1).
        if triggers.switch_fault(core.membership, logged.switch) is not None:
            continue
        # An entry that only the leader has signed may still be overwritten. The certificate shows
        # that a quorum holds it, and lets members that lack the entry check the trigger too.
        for certificate in (
            core.certificates.highest_prepared,
            core.certificates.latest_final,
            core.checkpoints.stable,
        ):
            if certificate is None or certificate.header.index < index:
                continue
            top = certificate.header.index
            # The highest prepared certificate may belong to a branch that this log has left. It
            # then proves nothing about this entry.
            if core.log.hash_at(top) == certificate.header.hash():
                links = tuple(above.header for above in core.log.after(index, top))
                return SwitchProof(logged.entry, links, certificate)
    return None


def panic(core: Core) -> None:
    """Ask to end the epoch, because there is no progress or somebody broke the protocol.

    Later calls repeat the same message.
    """
    if core.mute is not None or core.phase.sealed:
        return
    earlier = core.ending.panics.get(core.me)
    if earlier is not None:
        core.out.broadcast(earlier)
        return
    unsigned = Panic(core.record.epoch, core.me, bytes(64))
    sig = core.sign(unsigned.signing_bytes(core.membership.scope))
    mine = Panic(core.record.epoch, core.me, sig)
    core.out.broadcast(mine)
    on_panic(core, core.me, mine)


def on_panic(core: Core, sender: int, message: Panic) -> None:
    """Count a PANIC. d+1 of them end the epoch."""
    # PANICs are bound to their epoch and signed. Otherwise a liar could replay those of an old
    # failure, or send d+1 of them in other members' names.
    if message.epoch != core.record.epoch:
        return core.out.refuse(sender, message, "epoch")
    signed = message.signing_bytes(core.membership.scope)
    if not core.membership.signed(message.member, signed, message.sig):
        return core.out.refuse(sender, message, "signature")
    core.ending.add_panic(message)
    # d+1 PANICs include an honest member's, so liars alone cannot end an epoch. More cannot be
    # required, because d members may stay silent (epochs.md, Liveness).
    if len(core.ending.panics) >= triggers.needed_to_end(core.membership) and not core.phase.sealed:
        members = sorted(core.ending.panics)[: triggers.needed_to_end(core.membership)]
        seals.seal_epoch(core, Panics(tuple(core.ending.panics[m] for m in members)))
    return None


def on_seal(core: Core, sender: int, message: Seal) -> None:
    """Process a SEAL. Its trigger ends the epoch here, too."""
    if message.epoch != core.record.epoch:
        return core.out.refuse(sender, message, "epoch")
    took = seals.take(core, sender, message)
    # A sealed member no longer votes. If the others missed the trigger and went on, it would be
    # lost to them forever, so they take the trigger from the SEAL. That needs no election
    # certificates, and works for a postponed SEAL too (epochs.md, Switching, step 2).
    if not core.phase.sealed and (took or core.ending.postponed.get(message.member) is message):
        consider(core, sender, message.trigger)
    if took:
        slot.act_on_view_changes(core)
    return None


def retry(core: Core) -> None:
    """Continue with SEALs and proposals that waited for election certificates or bodies."""
    for member in sorted(core.ending.postponed):
        if seals.take(core, member, core.ending.postponed[member]):
            slot.act_on_view_changes(core)
    slot.take_waiting(core)
    slot.lead(core)


# --- requests and orders -------------------------------------------------------------------------


def request(core: Core, protocol: str, *, frees_evidence: bool = False) -> None:
    """Ask to end the epoch and to continue with `protocol`. The caller checks the cool-down.

    A mute replica may do this too, because the request says nothing about a log.
    """
    unsigned = SwitchRequest(core.record.epoch, protocol, core.me, bytes(64), frees_evidence)  # type: ignore[arg-type]
    sig = core.signer.sign(unsigned.signing_bytes(core.membership.scope))
    mine = SwitchRequest(core.record.epoch, unsigned.protocol, core.me, sig, frees_evidence)
    core.ending.add_request(mine)
    core.out.broadcast(mine)


def refresh(core: Core, epoch: int) -> None:
    """Ask for a new epoch with the same protocol and members, so that evidence can be deleted."""
    is_needed = epoch == core.record.epoch and core.me not in core.ending.requests
    if is_needed and core.mute is None and core.phase.halted is None:
        request(core, core.record.protocol, frees_evidence=True)


def on_request(core: Core, sender: int, message: SwitchRequest) -> None:
    """Keep a member's latest request."""
    # An old request must not count again: it says nothing about the member's cool-down in this
    # epoch.
    if message.epoch != core.record.epoch:
        return core.out.refuse(sender, message, "epoch")
    signed = message.signing_bytes(core.membership.scope)
    if not core.membership.signed(message.member, signed, message.sig):
        return core.out.refuse(sender, message, "signature")
    core.ending.add_request(message)
    return None


def on_order(core: Core, sender: int, message: AdminOrder) -> None:
    """Store a new order of the admin and forward it, so that the primary receives it."""
    if core.ending.has_order(message) or message.epoch < core.record.epoch:
        return
    # The order must carry the admin's signature for this epoch. A liar could otherwise replay an
    # old order, and bring back members that were removed (epochs.md, Switching, step 1).
    switch = AdminSwitch(message.protocol, core.stamp_ms, message)
    reason = triggers.switch_fault(core.membership, switch)
    if reason is not None:
        core.out.refuse(sender, message, reason)
        return
    is_added = core.ending.add_order(message)
    # A dropped order looks new when it comes back, so members would forward it forever. Once orders
    # are dropped, those from other members wait for the next heartbeat.
    if sender == core.me or is_added:
        core.out.broadcast(message)


def requested(core: Core) -> RequestedSwitch | None:
    """Combine requests for the same protocol into a SWITCH, if d+1 members have asked for it."""
    if not core.ending.requests:
        return None
    needed = triggers.needed_to_end(core.membership)
    for protocol in sorted({r.protocol for r in core.ending.requests.values()}):
        asking = [r for _, r in sorted(core.ending.requests.items()) if r.protocol == protocol]
        # One of d+1 members is honest and has waited for its cool-down. Liars alone therefore
        # cannot return to Raft right after they made it fail (epochs.md, Liveness).
        if len(asking) >= needed:
            return RequestedSwitch(asking[0].protocol, tuple(asking[:needed]))
    return None
