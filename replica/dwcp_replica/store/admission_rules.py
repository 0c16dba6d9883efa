"""Decides which envelopes from clients reach the engine: valid and new ones, within fair limits.

The replica process and the simulator both use these rules. The caller checks the signature between
`check` and `take`, and passes a monotonic time in seconds. All clients of a site count as one.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from enum import Enum
from math import inf
from typing import Final

import msgspec

from dwcp.wire.codes import Code
from dwcp.wire.envelope import Envelope, EnvelopeBody, decode_body
from dwcp.wire.operations import Failure, LeaseKeepAliveRequest
from dwcp_replica.consensus.log.request_pool import PENDING_MAX, PENDING_PER_CLIENT_MAX
from dwcp_replica.consensus.log.shares import shares_of
from dwcp_replica.store.refusals import Refusal
from dwcp_replica.store.sessions import RefusalReason
from dwcp_replica.store.store import Outcome, Store

SPARE_PLACES: Final = PENDING_PER_CLIENT_MAX // 2
"""This much of an owner's share of the pool is kept for lease renewals and forwarded requests."""
SUBMIT_AGAIN_S: Final = 1.0
"""A repeated envelope goes to the engine again only after this long: it may have left its pool."""
FORWARD_SHARE: Final = 0.1
FORWARD_BURST_S: Final = 0.4
"""What a backup's forwarded requests may cost the leader: half of what net/throttle.py allows.

Beyond that, the leader would read the backup more slowly, also its votes.
"""
_FORWARD_S, _FORWARD_BYTE_S, _FIRST_BYTE_S = 0.00025, 1e-8, 5e-8
_FIRST_BYTES: Final = 64 * 1024
"""The leader's prices for a forwarded request. Its first bytes cost extra."""
_NOT_A_CLIENT: Final = Refusal(
    RefusalReason.UNKNOWN_CLIENT,
    Failure(
        Code.PERMISSION_DENIED,
        "this is the key of a member, not of a client: use a declared identity",
    ),
)


class Verdict(Enum):
    """What to do with an envelope that gets no final answer now."""

    BUSY = "tell the client to send it again later"
    SUBMIT = "pass it to the engine"
    SUBMITTED = "nothing: the engine has just got it"
    WAIT = "nothing: the client has sent it to the leader too, or will send it again"


class AdmissionRules:
    """The rules of one member. `has_room` is that of its RequestPool, which has the limits."""

    def __init__(self, store: Store, has_room: Callable[[Envelope, int], bool]) -> None:
        self._store = store
        self._has_room = has_room
        self._submitted_s: OrderedDict[bytes, tuple[float, float]] = OrderedDict()
        """When each recent request went to the engine for the first time, and for the last."""
        self._forwarded_s: OrderedDict[bytes, tuple[float, float]] = OrderedDict()
        """What each client has cost beyond its share, and when. The latest comes last."""

    def check(self, envelope: Envelope, *, is_client: bool) -> EnvelopeBody | Refusal | Verdict:
        """Return the body if the signature is worth checking, or else a refusal or BUSY.

        `is_client` says whether the newest epoch record names the signer as a client.
        """
        try:
            body = decode_body(envelope.body)
        except msgspec.DecodeError as error:
            message = f"the body is not valid MessagePack for an EnvelopeBody: {error}"
            return Refusal(RefusalReason.MALFORMED, Failure(Code.INVALID_ARGUMENT, message))
        refusal = self._store.check(envelope, body)
        if refusal is not None:
            is_new = refusal.reason is RefusalReason.UNKNOWN_CLIENT and is_client
            return Verdict.BUSY if is_new else refusal  # a new client's epoch is not executed yet
        if not is_client and self._store.record.member_with(envelope.client) is not None:
            return _NOT_A_CLIENT  # a liar must not make other members time its own requests
        has_room = self._has_room(envelope, SPARE_PLACES) or (
            LeaseKeepAliveRequest in map(type, body.operations) and self._has_room(envelope, 0)
        )
        return body if has_room and self._store.target is None else Verdict.BUSY

    def take(
        self,
        envelope: Envelope,
        body: EnvelopeBody,
        now_s: float,
        *,
        forwards: bool = False,
        was_executed: bool = False,
    ) -> Outcome | Refusal | Verdict:
        """Return the known answer to an envelope with a valid signature, or whether to submit.

        `forwards` says that the engine would pass it on to the leader, and `was_executed` that the
        engine remembers it from the log.
        """
        known = self._store.lookup(envelope, body)
        if isinstance(known, Outcome) and not self._store.failed.is_certain(known.index):
            return Verdict.SUBMITTED  # its answer waits for the members' failure reports
        if known is not None:
            return known
        # The store forgets a refusal first. The leader still ignores the request, so a backup that
        # timed it would blame an honest leader.
        if was_executed:
            return Verdict.WAIT
        request = envelope.digest()
        first_s, last_s = self._submitted_s.get(request, (now_s, -inf))
        if now_s - last_s < SUBMIT_AGAIN_S:
            return Verdict.SUBMITTED
        # Otherwise one client could make the leader throttle this member, and delay its votes.
        if forwards and not self._may_forward(envelope, now_s):
            return Verdict.WAIT
        self._submitted_s[request] = first_s, now_s
        if len(self._submitted_s) > PENDING_MAX:  # the pool drops some, which are never executed
            self._submitted_s.popitem(last=False)
        return Verdict.SUBMIT

    def forget(self, request: bytes) -> float | None:
        """Stop tracking a request. Returns when it was admitted, or None if it was not."""
        return self._submitted_s.pop(request, (None, None))[0]

    def _owner(self, envelope: Envelope) -> bytes:
        return shares_of(self._store.record).owner(envelope.client)

    def _may_forward(self, envelope: Envelope, now_s: float) -> bool:
        """True if the client has not used its equal part of FORWARD_SHARE. It is then charged."""
        clients, size = self._forwarded_s, len(envelope.body)
        used_s, then_s = clients.pop(self._owner(envelope), (0.0, now_s))
        while clients and next(iter(clients.values()))[1] < now_s - FORWARD_BURST_S / FORWARD_SHARE:
            clients.popitem(last=False)
        part = 1 / (len(clients) + 1)
        used_s = max(0.0, used_s - part * FORWARD_SHARE * (now_s - then_s))
        has_room = used_s < part * FORWARD_BURST_S
        if has_room:
            used_s += _FORWARD_S + size * _FORWARD_BYTE_S + min(size, _FIRST_BYTES) * _FIRST_BYTE_S
        clients[self._owner(envelope)] = used_s, now_s
        return has_room
