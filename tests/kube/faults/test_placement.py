"""Members stay spread through replacements, scaling, drains and reboots, on local volumes.

The first node runs the operator, DNS and the client, and is never stopped.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import pytest

from dwcp_operator.kube.objects.pod import ZONE_LABEL
from dwcp_operator.plan.departures import STRANDED_MS
from support.kube import product, reliability
from support.kube.load import Load
from support.kube.product import Cluster, Make
from support.sandbox import bring_up
from support.sandbox.cluster import Sandbox
from support.sandbox.components import storage
from support.speed import assert_fast

pytestmark = [pytest.mark.kube, pytest.mark.e2e, pytest.mark.faults, pytest.mark.timeout(1200)]

POOL = tuple(f"node-{number}" for number in range(2, 7))
PAUSE_MS_MAX = 5000


@pytest.fixture(scope="module", autouse=True)
def pool(sandbox: Sandbox) -> Iterator[None]:
    _, archive = product.build(sandbox)
    bring_up.up(sandbox, max(1 + len(POOL), len(sandbox.nodes)), product.VOLUMES, [archive])
    dns = ("scale", "deployment/coredns", "--namespace=kube-system")
    sandbox.kubectl(*dns, "--replicas=1")
    sandbox.kubectl("drain", *POOL, "--force", "--delete-emptydir-data")
    sandbox.kubectl("uncordon", *POOL)
    yield
    sandbox.kubectl(*dns, "--replicas=2")


@pytest.fixture(autouse=True)
def clean(sandbox: Sandbox, namespace: str, conditions_recover: None) -> Iterator[None]:
    yield
    for node in sandbox.nodes:
        sandbox.start_node(node.name)
        sandbox.kubectl("label", "node", node.name, f"{ZONE_LABEL}={node.zone}", "--overwrite")
    sandbox.kubectl("uncordon", *POOL)
    for kinds in ("dwcpclusters", "pods,pvc"):
        sandbox.kubectl("delete", kinds, "--all", f"--namespace={namespace}", timeout_s=120)


def on(nodes: Sequence[str]) -> dict[str, Any]:
    """A pod template for these nodes."""
    rule = {"key": "kubernetes.io/hostname", "operator": "In", "values": nodes}
    terms = {"nodeSelectorTerms": [{"matchExpressions": [rule]}]}
    affinity = {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": terms}}
    return {"spec": {"affinity": affinity}}


def settled(cluster: Cluster, count: int, without: str = "") -> dict[str, str]:
    """Each member's node, once this many vote and no other Pod is left."""
    places: dict[str, str] = {}

    def missing() -> str:
        status = cluster.status()
        places.clear()
        places.update({name: p["spec"].get("nodeName") for name, p in cluster.pods().items()})
        names = {member["name"] for member in status.get("members", ())}
        is_done = status.get("ready") == f"{count}/{count}" and names == places.keys() - {without}
        return "" if is_done and without not in places else f"{count} members: {places}, {status}"

    wait(missing, 300)
    return places


def wait(missing: Any, timeout_s: float) -> None:
    """Poll slowly, since kubectl competes with the members for the processors."""
    deadline_s = time.monotonic() + timeout_s
    while what := missing():
        assert time.monotonic() < deadline_s, f"still waiting for {what}"
        time.sleep(1)


def counts(places: dict[str, str]) -> list[int]:
    return sorted(Counter(places.values()).values())


def wait_named(cluster: Cluster, *words: str) -> None:
    def missing() -> str:
        message = cluster.condition("Ready")["message"]
        return "" if all(word in message for word in words) else f"{words} in {message!r}"

    wait(missing, 90)


@contextmanager
def under_load(cluster: Cluster, image: str, what: str) -> Iterator[None]:
    pod = product.client_pod(cluster.namespace, cluster.name, image)
    pod["spec"]["nodeName"] = "node-1"
    cluster.sandbox.apply(pod)
    cluster.sandbox.wait(f"pod/{cluster.name}-app", "--for=condition=Ready", cluster.where)
    began_s = time.monotonic()
    with Load(cluster) as load:
        yield
    assert load.result is not None
    reliability.note(f"{what}, under load", load.result, f"{time.monotonic() - began_s:.0f} s")
    assert load.result.lost == 0
    longest = load.result.pauses[:5]
    assert_fast(load.result.pause_ms, PAUSE_MS_MAX, f"the longest pause in ms, of {longest}")


@pytest.mark.parametrize(("size", "width", "kind"), [(6, 3, "zones"), (4, 4, "nodes")])
def test_the_spread_survives_replacements_and_scaling(
    sandbox: Sandbox, make: Make, image: str, size: int, width: int, kind: str
) -> None:
    nodes, even = POOL[:width], [size // width] * width
    if kind == "zones":
        zones = [{"name": n.zone, "nodeSelector": {ZONE_LABEL: n.zone}} for n in sandbox.nodes[1:4]]
        cluster = make(kind, mode="Auto", replicas=size, placement={"zones": zones})
    else:
        sandbox.kubectl("label", "nodes", *nodes, f"{ZONE_LABEL}-")
        cluster = make(kind, mode="Auto", replicas=size, podTemplate=on(nodes))
    founders = settled(cluster, size)
    assert counts(founders) == even
    what = f"{size} members in {width} {kind}: all replaced, 9 and back, {kind} stopped in turn"
    with under_load(cluster, image, what):
        for name in founders:
            cluster.annotate(f"dwcp.dev/remove-members={name}")
            assert counts(settled(cluster, size, without=name)) == even
        cluster.scale(9)
        assert counts(settled(cluster, 9)) == sorted(len(range(i, 9, width)) for i in range(width))
        cluster.scale(size)
        places = settled(cluster, size)
        assert counts(places) == even
        for node in nodes:
            sandbox.stop_node(node)
            lost = (name for name in places if places[name] == node)
            wait_named(cluster, *(f"{name} (node {node} is not ready)" for name in lost))
            cluster.put("without", node)
            sandbox.start_node(node)
            assert settled(cluster, size) == places
    assert "SpreadLost" not in cluster.events()


def test_a_lost_spread_is_restored_when_there_is_room(sandbox: Sandbox, make: Make) -> None:
    cluster = make("room", podTemplate=on(POOL[:4]))
    node = settled(cluster, 4)["room-1"]
    volumes = sandbox.get("pv", f"--selector={storage.LABEL}={node}")["items"]
    free = (one["metadata"]["name"] for one in volumes if "claimRef" not in one["spec"])
    sandbox.kubectl("delete", "pv", *free)
    try:
        cluster.annotate("dwcp.dev/remove-members=room-1")
        assert counts(settled(cluster, 4, without="room-1")) == [1, 1, 2]
        assert "SpreadLost" in cluster.events()
    finally:
        sandbox.apply(storage.manifest(sandbox.nodes, product.VOLUMES))
    wait(lambda: "" if node in settled(cluster, 4).values() else f"a member on {node}", 300)
    assert counts(settled(cluster, 4)) == [1, 1, 1, 1]


def test_a_rebooted_node_keeps_its_member(sandbox: Sandbox, make: Make) -> None:
    """There is a spare node, so a replacement would succeed."""
    cluster = make("reboot", podTemplate=on(POOL))
    places = settled(cluster, 4)
    node = places["reboot-1"]
    sandbox.kubectl("drain", node)
    sandbox.stop_node(node)
    wait_named(cluster, f"reboot-1 (node {node} is cordoned)")
    sandbox.start_node(node)
    sandbox.kubectl("uncordon", node)
    assert settled(cluster, 4) == places

    # A slow reboot without a drain. A graceful shutdown ends the Pod, and the next one is Pending.
    sandbox.stop_node(node)
    wait_named(cluster, f"reboot-1 (node {node} is not ready)")
    sandbox.kubectl("delete", "pod", "reboot-1", "--force", cluster.where)
    cluster.wait_condition("Degraded", "Unschedulable")
    time.sleep(STRANDED_MS / 1000)  # no event marks that nothing has happened
    sandbox.start_node(node)
    assert settled(cluster, 4) == places
    assert "MemberInvited" not in cluster.events()


def test_all_nodes_of_a_pool_are_drained_and_removed(
    sandbox: Sandbox, make: Make, image: str
) -> None:
    """Only the disruption budget paces the drains. Removed machines return as the new nodes."""
    cluster = make("pool", mode="Auto", podTemplate=on(POOL))
    old, removed = settled(cluster, 4), None
    with under_load(cluster, image, "4 nodes with local volumes drained and removed in turn"):
        for node in old.values():
            began_s = time.monotonic()
            sandbox.kubectl("drain", node, timeout_s=300)
            assert_fast(time.monotonic() - began_s, 135, "seconds for which a drain was blocked")
            sandbox.stop_node(node)
            sandbox.kubectl("delete", "node", node)
            if removed is not None:
                sandbox.start_node(removed)
            removed = node
        new = settled(cluster, 4, without=list(old)[-1])
    assert counts(new) == [1, 1, 1, 1]
    assert sorted(new) == [f"pool-{number}" for number in range(4, 8)], "one replacement each"
