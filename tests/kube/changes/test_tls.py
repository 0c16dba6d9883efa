"""A cluster that an earlier operator created without TLS keeps working, and can turn it on."""

from __future__ import annotations

import time

import pytest

from support.kube import reliability
from support.kube.load import Load
from support.kube.plain_cluster import make_plain
from support.kube.product import Make
from support.sandbox.cluster import Sandbox

pytestmark = [pytest.mark.kube, pytest.mark.e2e, pytest.mark.timeout(400)]


def test_a_plain_cluster_turns_on_tls_under_load(make: Make, sandbox: Sandbox, image: str) -> None:
    cluster = make_plain(sandbox, make, "plain", upgrade={"settleTime": "2s"})
    cluster.start_client(image)
    cluster.wait_available(90)
    sandbox.kubectl("delete", "pod", "plain-1", cluster.where)
    sandbox.wait_until(lambda: "" if "plain-1" in cluster.pods() else "a new Pod", 60)
    sandbox.wait("pod/plain-1", "--for=condition=Ready", cluster.where)
    cluster.wait_all_ready()
    assert cluster.schemes() == {f"plain-{i}": {"http"} for i in range(4)}
    assert cluster.condition("Encrypted")["reason"] == "PlainText"

    began = time.monotonic()
    with Load(cluster) as load:
        cluster.patch(tls={})
        sandbox.wait("dwcp/plain", "--for=condition=Encrypted", cluster.where, timeout_s=240)
        cluster.wait_members(cluster.status()["membership"]["names"], 60)
    assert load.result is not None
    assert load.result.lost == 0
    assert load.result.pause_ms < 15_000
    reliability.note("TLS turned on under load", load.result, f"{time.monotonic() - began:.0f} s")
    assert cluster.schemes() == {f"plain-{i}": {"https"} for i in range(4, 8)}
