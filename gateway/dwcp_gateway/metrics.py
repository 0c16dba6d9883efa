"""The gateway's Prometheus metrics."""

from __future__ import annotations

import time
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import accumulate
from typing import Final

from prometheus_client import CollectorRegistry, Gauge
from prometheus_client.core import CounterMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from dwcp._client.calls import driver_of
from dwcp.client import Client
from dwcp_gateway.auth.rights import TOO_MANY_LISTED
from dwcp_gateway.auth.tokens import TOO_MANY_LOGINS
from dwcp_gateway.backend import TOO_LARGE
from dwcp_gateway.json_mapping import TOO_MANY_ITEMS, TOO_MANY_OPERATIONS
from dwcp_runtime.certificates import TlsMonitor
from dwcp_runtime.refusals import Refusals

_TOO_LARGE: Final = (TOO_LARGE, TOO_MANY_OPERATIONS, TOO_MANY_ITEMS, TOO_MANY_LISTED)
_SECONDS: Final = (0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0)
_BOUNDS: Final = (*map(str, _SECONDS), "+Inf")


@dataclass(slots=True)
class _Times:
    """How many requests fell into each bucket, and their total time."""

    buckets: list[int] = field(default_factory=lambda: [0] * len(_BOUNDS))
    total_s: float = 0.0


class _Requests(Collector):
    """Requests by path and code. The library's own metrics take three locks for each request."""

    def __init__(self) -> None:
        self.times: defaultdict[tuple[str, str], _Times] = defaultdict(_Times)

    def collect(self) -> Iterator[Metric]:
        """The samples for Prometheus."""
        counts = CounterMetricFamily(
            "dwcp_gateway_requests", "Requests answered.", labels=("path", "code")
        )
        seconds = HistogramMetricFamily(
            "dwcp_gateway_seconds", "Time from a request's arrival to its answer.", labels=("path",)
        )
        by_path: defaultdict[str, list[_Times]] = defaultdict(list)
        for (path, code), times in self.times.items():
            counts.add_metric((path, code), sum(times.buckets))
            by_path[path].append(times)
        for path, parts in by_path.items():
            totals = accumulate(map(sum, zip(*(part.buckets for part in parts), strict=True)))
            buckets = list(zip(_BOUNDS, totals, strict=True))
            seconds.add_metric((path,), buckets, sum(part.total_s for part in parts))
        yield from (counts, seconds)


class GatewayMetrics:
    """The metrics, in their own registry. Labels are known paths and status codes."""

    def __init__(self) -> None:
        self.registry = CollectorRegistry()
        self.requests = _Requests()
        self.registry.register(self.requests)
        self.tls = TlsMonitor(self.registry)
        self.liars = Gauge(
            "dwcp_gateway_liars",
            "Members proven to have lied to the gateway.",
            registry=self.registry,
        )
        self.connected = Gauge(
            "dwcp_gateway_replicas_connected",
            "Members connected to the gateway.",
            registry=self.registry,
        )
        self.refused = Gauge(
            "dwcp_gateway_replies_refused",
            "Dropped messages from members, by reason.",
            ("reason",),
            registry=self.registry,
        )
        self.reads = Gauge(
            "dwcp_gateway_reads",
            "Reads that tried to bypass the log, by outcome.",
            ("ended",),
            registry=self.registry,
        )
        self.refusals = Refusals(self.registry)

    def failed(self, text: str) -> None:
        """Count an error if it comes from one of the gateway's own limits."""
        if text == TOO_MANY_LOGINS:
            self.refusals.count("logins")
        elif text.endswith(_TOO_LARGE) or "larger than max" in text:
            self.refusals.count("too-large")

    def answered(self, path: str, code: str, began_s: float) -> None:
        """Count a request that arrived at `began_s` of the monotonic clock."""
        took_s = time.monotonic() - began_s
        times = self.requests.times[path, code]
        times.buckets[bisect_left(_SECONDS, took_s)] += 1
        times.total_s += took_s

    def update(self, client: Client) -> None:
        """Update the metrics from the client's state."""
        self.liars.set(len(client.liars))
        self.connected.set(sum(client.connected.values()))
        for reason, count in driver_of(client).refused.items():
            self.refused.labels(reason).set(count)
        for ended, count in driver_of(client).reads.items():
            self.reads.labels(ended).set(count)
