"""`dwcp bench` on a running cluster."""

from __future__ import annotations

import json

import pytest

from support.cli.local import Local

pytestmark = [pytest.mark.processes, pytest.mark.timeout(300)]


def test_a_short_run_reports_operations_and_latencies(shared: Local) -> None:
    options = ("--clients=16", "--keys=64", "--warmup=0", "--seconds=2", "-o", "json")
    results = json.loads(shared.ok("bench", "mixed", *options))
    assert results["errors"] == 0
    assert results["operations"] > 0
    assert results["p50_ms"] <= results["p99_ms"]
    assert (results["members"], results["equal_replies_needed"]) == (4, 2)
