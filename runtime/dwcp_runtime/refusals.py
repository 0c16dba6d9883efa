"""Counts what limits refuse, in the same metric for members and gateways.

The status comes from the members, so gateways tell them about their refusals. The members decide
what is lasting, which also covers refusals that move between workers or gateways.
"""

from __future__ import annotations

from collections.abc import Callable
from time import monotonic
from typing import Final, cast, get_args

from prometheus_client import CollectorRegistry, Counter

from dwcp.limits import Allowance, Limit, Owner
from dwcp.wire.hello import GatewayLimit, RefusalNote

OWNERS_MAX: Final = 64
"""Further owners share one label value, because each value costs memory here and in Prometheus."""
LASTING_S: Final = 30.0
"""Refusals are lasting once they have gone on for this long, and until they pause for as long."""


class Refusals:
    """The metric `dwcp_refusals_total`."""

    def __init__(self, registry: CollectorRegistry) -> None:
        about = "Requests and connections that a limit refused or ended."
        self.counter = Counter("dwcp_refusals", about, ("limit", "owner"), registry=registry)
        self.on_note: Callable[[RefusalNote], None] | None = None
        """Set by a gateway. It is called at most once a second for each limit."""
        self._notes = Allowance[Limit](per_s=1, burst=0)
        self._named: set[Owner] = set()
        self._spans_s: dict[str, tuple[float, float]] = {}
        """The first and the last of each limit's and owner's recent refusals."""

    def count(self, limit: Limit, owner: Owner | None = None) -> None:
        """Count one refusal. Pass an owner only if the caller has proved who it is."""
        self.counter.labels(limit, str(owner) if self._try_to_name(owner) else "other").inc()
        # A request that is too large says nothing about the next one, and a liar can replay reads.
        if limit != "too-large":
            self.remember(limit, owner)
        is_reported = limit in get_args(GatewayLimit)
        if self.on_note and is_reported and self._notes.take(limit, 1, monotonic() * 1000):
            self.on_note(RefusalNote(cast("GatewayLimit", limit)))

    def _try_to_name(self, owner: Owner | None) -> bool:
        # Strangers have any number of addresses, and would use up the names.
        if owner is not None and owner.kind != "address" and len(self._named) < OWNERS_MAX:
            self._named.add(owner)
        return owner in self._named

    def remember(self, limit: str, owner: Owner | None) -> None:
        """Record a refusal for `lasting` only. `limit` must come from a fixed list."""
        if owner is None or owner.kind == "address":
            return
        name = f"{limit} ({owner})"
        now_s = monotonic()
        if name not in self._spans_s:  # so only current owners take memory
            spans = self._spans_s.copy().items()
            self._spans_s = {one: span for one, span in spans if now_s - span[1] < LASTING_S}
        first_s, last_s = self._spans_s.get(name, (now_s, now_s))
        self._spans_s[name] = (first_s if now_s - last_s < LASTING_S else now_s, now_s)

    def lasting(self) -> tuple[str, ...]:
        """The limits that keep refusing an owner, as in "leases (client/web)"."""
        spans, now_s = sorted(self._spans_s.copy().items()), monotonic()  # other threads count too
        names = [name for name, (first, last) in spans if now_s - last < LASTING_S <= last - first]
        return tuple(names[:OWNERS_MAX])
