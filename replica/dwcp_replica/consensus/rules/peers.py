"""Messages that members exchange in every protocol: their status, and forwarded client requests."""

from __future__ import annotations

from typing import Final

from dwcp.wire.constants import MAX_ENVELOPE_BYTES
from dwcp.wire.envelope import Envelope, envelope_signing_bytes
from dwcp.wire.quorum import quorum
from dwcp_replica.consensus.budget import SMALL_BYTES
from dwcp_replica.consensus.core import Core
from dwcp_runtime.wire.peer import FetchRequests, Forward, Offer, Status

FORWARD_BYTES_MAX: Final = 4 * 1024 * 1024
FORWARD_MAX: Final = 256
"""The maximum number of waiting requests that a replica forwards to a new leader at once."""
FORWARD_AGAIN_MAX: Final = 32
"""The number of waiting requests that are repeated together with the overdue ones."""


def status(core: Core) -> Status:
    """The status of this replica."""
    return Status(
        epoch=core.record.epoch,
        view=core.view.number,
        active=core.phase.active,
        last=core.log.last,
        prepared=core.certificates.prepared,
        final=core.certificates.final,
        stable=core.checkpoints.low,
        mute=core.mute is not None,
        proven=len(core.evidence.convicted),
        suspect=core.suspicion.suspect_at(core.now_ms),
        clock_ms=core.clock.ms,
        wall_ms=core.clock.wall_ms,
        downloads=core.peers.is_any_arriving(core.now_ms),
        is_echo=core.suspicion.is_echo_at(core.now_ms),
    )


def quorum_silent_ms(core: Core) -> int:
    """For how long this replica has not heard from a quorum of members that can vote, in ms."""
    mute = {member for member, reported in core.peers.statuses.items() if reported.mute}
    heard = [
        core.now_ms if member == core.me else core.peers.heard_ms.get(member, 0)
        for member in range(core.n)
        if member not in mute
    ]
    heard_ms = sorted(heard + [0] * len(mute))[-quorum(core.n, core.record.trust)]
    return max(0, core.now_ms - heard_ms)


def forward_new(core: Core, envelope: Envelope) -> None:
    """Pass a client's request on to the leader."""
    # This replica now times the request. A client that sent it only to the backups could otherwise
    # get an honest leader replaced (Castro and Liskov 1999, §4.1).
    leader = core.view.primary
    if not core.phase.active or leader == core.me:
        return
    # The leader would fetch a large request from everybody who offers it. So one backup goes first,
    # and the others follow in `forward_overdue`.
    if len(envelope.body) <= SMALL_BYTES or core.me == (leader + 1) % core.n:
        _forward(core, [], [envelope])


def forward_waiting(core: Core) -> None:
    """Forward the oldest waiting requests to a new leader."""
    if _prepare_to_forward(core):
        _forward(core, [], core.pool.waiting(FORWARD_MAX))


def forward_overdue(core: Core) -> None:
    """Forward requests again that have waited for a heartbeat, unless they are settled."""
    before_ms = core.now_ms - core.timers.heartbeat_every_ms
    # A liar can hand this backup an old request, which the leader rightly ignores. Its timer would
    # run out and get an honest leader replaced (engine.md, Useless leaders and lying backups).
    core.pool.drop_settled(before_ms, core.now_ms)
    if not _prepare_to_forward(core):
        return
    # The first copy may have been lost, or the leader's pool may have been full. The leader gets
    # another chance before the timeout blames it.
    oldest_ms = core.pool.oldest_ms()
    if oldest_ms is not None and oldest_ms < before_ms:
        _forward(core, core.pool.overdue(before_ms), core.pool.waiting(FORWARD_AGAIN_MAX))


def _prepare_to_forward(core: Core) -> bool:
    """Drop what only a leader keeps. Returns True if another member leads."""
    if core.view.primary == core.me:
        return False
    core.pool.drop_other_members(core.signer.public_key, core.now_ms)
    return core.phase.active


def _forward(core: Core, overdue: list[Envelope], others: list[Envelope]) -> None:
    """Forward the requests that fit into a small message, and offer the rest."""
    timed = {request.digest(): request for request in overdue}
    requests = timed | {request.digest(): request for request in others}
    small: dict[bytes, Envelope] = {}
    offered: list[bytes] = []
    room = SMALL_BYTES
    for digest, envelope in list(requests.items())[:FORWARD_MAX]:
        if len(envelope.body) <= room:
            room -= len(envelope.body)
            small[digest] = envelope
        else:
            offered.append(digest)
    if small:
        core.out.send(core.view.primary, Forward(tuple(small.values()), len(timed.keys() & small)))
    if offered:
        core.out.send(core.view.primary, Offer(tuple(offered), len(timed.keys() & offered)))


def on_offer(core: Core, sender: int, message: Offer) -> None:
    """As the leader, ask for the offered requests that are not here."""
    if not core.leads:
        return
    for envelope in core.pool.find(message.digests[: message.overdue]):
        core.pool.hurry(envelope)
    if missing := tuple(digest for digest in message.digests if not core.pool.knows(digest)):
        core.out.send(sender, FetchRequests(missing))


def on_fetch_requests(core: Core, sender: int, message: FetchRequests) -> None:
    """Forward the requests that the leader lacks, unless earlier ones are still on their way."""
    if sender != core.view.primary or sender in core.peers.leaving:
        return
    overdue = core.pool.overdue(core.now_ms - core.timers.heartbeat_every_ms)
    timed = {request.digest() for request in overdue}
    room = FORWARD_BYTES_MAX
    for envelope in core.pool.find(message.digests):
        room -= len(envelope.body)
        if room >= 0 and core.afford(sender, len(envelope.body)):
            core.out.send(sender, Forward((envelope,), int(envelope.digest() in timed)))


def on_forward(core: Core, sender: int, message: Forward) -> None:
    """Process forwarded requests. Each is checked as if the client had sent it here.

    A liar could replay settled requests forever, so they are ignored. Backups drop them by the same
    rule (`forward_overdue`).
    """
    if not core.execution.has_state:
        return  # without the state, this replica cannot tell whether they were already executed
    pool = core.pool
    for place, envelope in enumerate(message.envelopes[:FORWARD_MAX]):
        is_overdue = place < message.overdue
        # An honest sender can know a client that this replica does not: it may be an epoch ahead.
        if envelope.client not in pool.signers:
            core.out.refuse(sender, message, "client")
        elif not pool.knows(envelope.digest()):
            # The rate comes before the signature, so a flood of a member's own requests costs no
            # checks.
            if envelope.client in pool.members and not _has_turn(core, sender, envelope):
                continue
            # Backups refuse an entry with a forged request. If the leader trusted the forwarder, a
            # liar could make it propose one, and get it replaced. An honest member forwards only
            # checked requests, so the rest of the message is not worth checking.
            if not is_valid_envelope(core, envelope):
                core.out.refuse(sender, message, "client-signature")
                return
            if not pool.is_settled(envelope) and pool.add(
                envelope, core.now_ms, is_overdue=is_overdue
            ):
                core.out.note_progress(1 / len(message.envelopes))
        if is_overdue:
            pool.hurry(envelope)


def is_valid_envelope(core: Core, envelope: Envelope) -> bool:
    """True if its client signed the envelope and its size is allowed."""
    if len(envelope.body) > MAX_ENVELOPE_BYTES:
        return False
    signed = envelope_signing_bytes(core.membership.scope.genesis, envelope.body)
    return core.membership.verifier.verify(envelope.client, signed, envelope.sig)


def _has_turn(core: Core, sender: int, envelope: Envelope) -> bool:
    """True if this replica takes a member's request now. It then counts towards the member's rate.

    A member can sign any number of valid requests. Only the leader takes them, and only from their
    signer. So nobody else times them, and a liar cannot use them to make a leader look bad or busy.
    """
    if core.view.primary != core.me or core.record.member_with(envelope.client) != sender:
        return False
    return core.peers.take_turn(sender, core.now_ms)
