"""Decides whether a client's signed request (an *envelope*) is passed on to the consensus engine.

It must be valid and new, and must fit into its sender's share of the engine's pool of waiting
requests. If several organizations run the cluster, the clients of each have one share together.

The replica process and the simulator both use these rules. They call `check` first, then verify the
signature, which is expensive, and then call `take` with a monotonic time in seconds.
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
"""A repeated envelope is submitted again after this long, in case the pool has dropped it."""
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
    """The rules of one member. `has_room` asks its request pool whether an envelope fits."""

    def __init__(self, store: Store, has_room: Callable[[Envelope, int], bool]) -> None:
        self._store = store
        self._has_room = has_room
        self._submitted_s: OrderedDict[tuple[bytes, bool], tuple[float, float]] = OrderedDict()
        """When each recent request went to the engine for the first time, and for the last."""

    def check(self, envelope: Envelope, *, is_client: bool) -> EnvelopeBody | Refusal | Verdict:
        """Do the cheap checks. Returns the body if they pass, otherwise a refusal, BUSY or BEHIND.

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
            # The store learns of a new client only when it has executed the log up to that change.
            return Verdict.BEHIND if is_new else refusal
        if not is_client and self._store.record.member_with(envelope.client) is not None:
            # Leaders are judged by how fast they order clients' requests. A lying member must not
            # get its own requests into that measurement.
            return _NOT_A_CLIENT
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

        `is_timed` means that the engine will measure how long the leader takes to order it.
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
        plain = self._submitted_s.pop((request, False), None)
        timed = self._submitted_s.pop((request, True), None)
        times_s = timed if plain is None else plain
        if times_s is None:
            return None
        first_s, _ = times_s
        return first_s
