"""Limits on the size and the work of requests. All replicas must use the same values.

An *envelope* is a signed request with several operations. An operation that is *deferred* is not
executed now, and the client sends it again. Tests pass smaller limits to the store.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from dwcp.wire.constants import (
    ENTRY_BUDGET,
    ENVELOPE_BUDGET,
    ENVELOPE_RESULTS_BYTES,
    MAX_ENVELOPE_BYTES,
    MAX_ENVELOPE_OPERATIONS,
    RESULT_BYTES_MAX,
    SMALL_BUDGET,
)
from dwcp_replica.store.kv.limits import KeyLimits
from dwcp_replica.store.sessions import SessionLimits


@dataclass(frozen=True, slots=True)
class StoreLimits:
    """Limits of requests. Where etcd has a limit, its default is used.

    - `envelope_budget`: once the operations of an envelope have done this much work (meter.py), the
      remaining ones are deferred. A replica does nothing else while it executes an envelope.
    - `entry_budget`: once a client's recent work exceeds this, each of its envelopes gets only
      `small_budget`, and larger operations are deferred. Each log entry subtracts `envelope_budget`
      from the recent work. If several organizations run the cluster, each counts as one client.
    - `answer_bytes`: the maximum size of one operation's result.
    - `shared_bytes`: once an envelope's results are larger, the remaining operations are deferred.
      This size and `answer_bytes` together must fit into one message.
    """

    envelope_bytes: int = MAX_ENVELOPE_BYTES
    envelope_operations: int = MAX_ENVELOPE_OPERATIONS
    envelope_budget: int = ENVELOPE_BUDGET
    entry_budget: int = ENTRY_BUDGET
    small_budget: int = SMALL_BUDGET
    answer_bytes: int = RESULT_BYTES_MAX
    shared_bytes: int = ENVELOPE_RESULTS_BYTES
    keys: KeyLimits = field(default_factory=KeyLimits)
    sessions: SessionLimits = field(default_factory=SessionLimits)
