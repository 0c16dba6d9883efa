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
from dwcp.wire.reasons import Reason
from dwcp_replica.consensus.log.request_pool import PENDING_MAX, PENDING_PER_CLIENT_MAX
from dwcp_replica.store.refusals import Refusal, RefusalReason
from dwcp_replica.store.store import Outcome, Store

SPARE_PLACES: Final = PENDING_PER_CLIENT_MAX // 2
"""This much of an owner's share of the pool is kept for lease renewals and forwarded requests."""
SUBMIT_AGAIN_S: Final = 1.0
"""A repeated envelope goes to the engine again only after this long: it may have left its pool."""
_NOT_A_CLIENT: Final = Refusal(
    RefusalReason.UNKNOWN_CLIENT,
    Failure(Code.PERMISSION_DENIED, Reason.KEY_OF_MEMBER),
)


class Verdict(Enum):
    """What to do with an envelope that gets no final answer now."""

    BUSY = "tell the client to send it again later"
    BEHIND = "the same, but no limit is reached: this member has to catch up"
    SUBMIT = "pass it to the engine"
    WAIT = "nothing: the engine has just got it, or has executed it"


class AdmissionRules:
    """The rules of one member. `has_room` is that of its RequestPool, which has the limits."""

    def __init__(self, store: Store, has_room: Callable[[Envelope, int], bool]) -> None:
        self._store = store
        self._has_room = has_room
        self._submitted_s: OrderedDict[tuple[bytes, bool], tuple[float, float]] = OrderedDict()
        """When each recent request went to the engine for the first time, and for the last."""

    def check(self, envelope: Envelope, *, is_client: bool) -> EnvelopeBody | Refusal | Verdict:
        """Return the body if the signature is worth checking, or else a refusal, BUSY or BEHIND.

        `is_client` says whether the newest epoch record names the signer as a client.
        """
        try:
            body = decode_body(envelope.body)
        except msgspec.DecodeError as error:
            failure = Failure(Code.INVALID_ARGUMENT, Reason.BODY_NOT_DECODED, (str(error),))
            return Refusal(RefusalReason.MALFORMED, failure)
        refusal = self._store.check(envelope, body)
        if refusal is not None:
            is_new = refusal.reason is RefusalReason.UNKNOWN_CLIENT and is_client
            return Verdict.BEHIND if is_new else refusal  # a new client's epoch is not executed yet
        if not is_client and self._store.record.member_with(envelope.client) is not None:
            return _NOT_A_CLIENT  # a liar must not make other members time its own requests
        if self._store.is_fetching_state:
            return Verdict.BEHIND
        has_room = self._has_room(envelope, SPARE_PLACES) or (
            LeaseKeepAliveRequest in map(type, body.operations) and self._has_room(envelope, 0)
        )
        return body if has_room else Verdict.BUSY

    def take(
        self, envelope: Envelope, body: EnvelopeBody, now_s: float, *, is_timed: bool = False
    ) -> Outcome | Refusal | Verdict:
        """Return the known answer to an envelope with a valid signature, or whether to submit.

        `is_timed` says that the engine will judge the leader by this copy.
        """
        known = self._store.lookup(envelope, body)
        if isinstance(known, Outcome) and not self._store.failed.is_certain(known.index):
            return Verdict.WAIT  # its answer waits for the members' failure reports
        if known is not None:
            return known
        # A liar must not keep a request from being timed by sending us a copy first.
        request = envelope.digest(), is_timed
        first_s, last_s = self._submitted_s.get(request, (now_s, -inf))
        if now_s - last_s < SUBMIT_AGAIN_S:
            return Verdict.WAIT
        self._submitted_s[request] = first_s, now_s
        if len(self._submitted_s) > PENDING_MAX:  # the pool drops some, which are never executed
            self._submitted_s.popitem(last=False)
        return Verdict.SUBMIT

    def forget(self, request: bytes) -> float | None:
        """Stop tracking a request. Returns when it was admitted, or None if it was not."""
        plain, timed = (self._submitted_s.pop((request, how), None) for how in (False, True))
        return (plain or timed or (None,))[0]
