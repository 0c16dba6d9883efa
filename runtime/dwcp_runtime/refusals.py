"""Counts what limits refuse, in the same metric for members and gateways."""

from __future__ import annotations

from time import monotonic
from typing import Final

from prometheus_client import CollectorRegistry, Counter

from dwcp.limits import Limit, Owner

OWNERS_MAX: Final = 64
"""Further owners share one label value, because each value costs memory here and in Prometheus."""
LASTING_S: Final = 30.0
"""Refusals are lasting once they have gone on for this long, and until they pause for as long."""


class Refusals:
    """The metric `dwcp_refusals_total`."""

    def __init__(self, registry: CollectorRegistry) -> None:
        about = "Requests and connections that a limit refused or ended."
        self.counter = Counter("dwcp_refusals", about, ("limit", "owner"), registry=registry)
        self._named: set[Owner] = set()
        self._spans_s: dict[str, tuple[float, float]] = {}
        """The first and the last of each limit's and owner's recent refusals."""

    def count(self, limit: Limit, owner: Owner | None = None) -> None:
        """Count one refusal. Pass an owner only if the caller has proved who it is."""
        # Strangers have any number of addresses, and would use up the names.
        if owner is not None and owner.kind != "address" and len(self._named) < OWNERS_MAX:
            self._named.add(owner)
        self.counter.labels(limit, str(owner) if owner in self._named else "other").inc()
        # A request that is too large says nothing about the next one, and a liar can replay reads.
        if owner in self._named and limit != "too-large":
            name, now_s = f"{limit} ({owner})", monotonic()
            first_s, last_s = self._spans_s.get(name, (now_s, now_s))
            self._spans_s[name] = (first_s if now_s - last_s < LASTING_S else now_s, now_s)

    def lasting(self) -> tuple[str, ...]:
        """The limits that keep refusing an owner, as in "leases (client/web)"."""
        spans, now_s = sorted(self._spans_s.copy().items()), monotonic()  # other threads count too
        names = [name for name, (first, last) in spans if now_s - last < LASTING_S <= last - first]
        return tuple(names[:OWNERS_MAX])
