"""Counts what limits refuse, in the same metric for members and gateways."""

from __future__ import annotations

from typing import Final

from prometheus_client import CollectorRegistry, Counter

from dwcp.limits import Limit, Owner

OWNERS_MAX: Final = 64
"""Further owners share one label value, because each value costs memory here and in Prometheus."""


class Refusals:
    """The metric `dwcp_refusals_total`."""

    def __init__(self, registry: CollectorRegistry) -> None:
        about = "Requests and connections that a limit refused or ended."
        self.counter = Counter("dwcp_refusals", about, ("limit", "owner"), registry=registry)
        self._named: set[Owner] = set()

    def count(self, limit: Limit, owner: Owner | None = None) -> None:
        """Count one refusal. Pass an owner only if the caller has proved who it is."""
        # Strangers have any number of addresses, and would use up the names.
        if owner is not None and owner.kind != "address" and len(self._named) < OWNERS_MAX:
            self._named.add(owner)
        self.counter.labels(limit, str(owner) if owner in self._named else "other").inc()
