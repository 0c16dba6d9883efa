"""The gateway's Prometheus metrics."""

from __future__ import annotations

import time
from typing import Final

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram

from dwcp.client import Client

_SECONDS: Final = (0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0)


class GatewayMetrics:
    """The metrics, in their own registry. Labels are known paths and status codes."""

    def __init__(self) -> None:
        self.registry = CollectorRegistry()
        self.requests = Counter(
            "dwcp_gateway_requests", "Requests answered.", ("path", "code"), registry=self.registry
        )
        self.seconds = Histogram(
            "dwcp_gateway_seconds",
            "Time from a request's arrival to its answer.",
            ("path",),
            buckets=_SECONDS,
            registry=self.registry,
        )
        self.liars = Gauge(
            "dwcp_gateway_liars",
            "Replicas proven to have lied to the gateway.",
            registry=self.registry,
        )
        self.connected = Gauge(
            "dwcp_gateway_replicas_connected",
            "Replicas connected to the gateway.",
            registry=self.registry,
        )
        self.refused = Gauge(
            "dwcp_gateway_replies_refused",
            "Dropped messages from replicas, by reason.",
            ("reason",),
            registry=self.registry,
        )
        self.reads = Gauge(
            "dwcp_gateway_reads",
            "Reads that tried to bypass the log, by outcome.",
            ("ended",),
            registry=self.registry,
        )

        self._bound: dict[tuple[str, str], tuple[Counter, Histogram]] = {}
        """Cached, because looking up a metric by its labels costs more than updating it."""

    def answered(self, path: str, code: str, began_s: float) -> None:
        """Count a request that arrived at `began_s` of the monotonic clock."""
        found = self._bound.get((path, code))
        if found is None:
            found = self.requests.labels(path, code), self.seconds.labels(path)
            self._bound[path, code] = found
        found[0].inc()
        found[1].observe(time.monotonic() - began_s)

    def update(self, client: Client) -> None:
        """Update the metrics from the client's state."""
        self.liars.set(len(client.liars))
        self.connected.set(sum(client.connected.values()))
        for reason, count in client.refused.items():
            self.refused.labels(reason).set(count)
        for ended, count in client.reads.items():
            self.reads.labels(ended).set(count)
