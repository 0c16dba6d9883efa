"""Metrics by component, derived from the replica's other metrics.

dwcp_v3_component_operations_total{component}     how often it did its work
dwcp_v3_component_errors_total{component}         how often it refused or failed
dwcp_v3_component_latency_seconds{component}      how long it took

dwcp_consensus_count_total, dwcp_avg_consensus_time, dwcp_last_consensus_time   envelopes executed
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass

from prometheus_client import Counter, Histogram
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
)
from prometheus_client.registry import Collector

_NAME = "dwcp_v3_component"


@dataclass(frozen=True, slots=True)
class Component:
    """One part of a replica: the histogram of its work, and the counters of its failures."""

    name: str
    work: Histogram
    failures: tuple[Counter, ...]


class ComponentCollector(Collector):
    """Exports each component's histogram and counters as dwcp_v3_component_*."""

    def __init__(self, *components: Component) -> None:
        self._components = components

    def collect(self) -> Iterator[Metric]:
        """The samples for Prometheus."""
        done = CounterMetricFamily(f"{_NAME}_operations", "Operations.", labels=["component"])
        failed = CounterMetricFamily(f"{_NAME}_errors", "Refusals, failures.", labels=["component"])
        took = HistogramMetricFamily(
            f"{_NAME}_latency_seconds", "Of one operation.", labels=["component"]
        )
        for component in self._components:
            labels = [component.name]
            buckets, total, count = _read(component.work)
            done.add_metric(labels, count)
            took.add_metric(labels, buckets, total)
            failed.add_metric(labels, sum(map(_total, component.failures)))
        yield from (done, failed, took)


class ConsensusCollector(Collector):
    """Exports the consensus totals. `last_s` is the Unix time of the last execution, if any."""

    def __init__(self, work: Histogram, last_s: Callable[[], float | None]) -> None:
        self._work = work
        self._last_s = last_s

    def collect(self) -> Iterator[Metric]:
        """The samples for Prometheus. Last time and mean are omitted until the first execution."""
        _, total, count = _read(self._work)
        about = "Envelopes that this replica received and executed."
        yield CounterMetricFamily("dwcp_consensus_count", about, value=count)
        last_s = self._last_s()
        if last_s is not None and count:
            when = "Unix time of the last executed envelope."
            yield GaugeMetricFamily("dwcp_last_consensus_time", when, value=last_s)
            mean = "Mean seconds from an envelope's arrival until it was executed."
            yield GaugeMetricFamily("dwcp_avg_consensus_time", mean, value=total / count)


def _read(histogram: Histogram) -> tuple[list[tuple[str, float]], float, float]:
    """The buckets of a histogram without labels, its sum and its count."""
    (metric,) = histogram.collect()
    buckets = [
        (sample.labels["le"], sample.value)
        for sample in metric.samples
        if sample.name.endswith("_bucket")
    ]
    named = {sample.name: sample.value for sample in metric.samples}
    return buckets, named[f"{metric.name}_sum"], named[f"{metric.name}_count"]


def _total(counter: Counter) -> float:
    """The total of a counter over all labels."""
    return sum(
        sample.value
        for metric in counter.collect()
        for sample in metric.samples
        if sample.name.endswith("_total")
    )
