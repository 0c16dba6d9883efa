"""Permanent loss of a node and its volume."""

from __future__ import annotations

import time
from collections import Counter

import pytest

from support.kube import product, reliability
from support.kube.load import Load
from support.kube.product import SYSTEM, Cluster, Make
from support.sandbox import bring_up
from support.sandbox.cluster import Sandbox

pytestmark = [pytest.mark.kube, pytest.mark.e2e, pytest.mark.timeout(600)]

NODES = 4


@pytest.fixture(scope="module")
def wide(sandbox: Sandbox) -> Sandbox:
    """One node per member. Added nodes stay until the sandbox is removed."""
    _, archive = product.build(sandbox)
    bring_up.up(sandbox, max(NODES, len(sandbox.nodes)), product.VOLUMES, [archive])
    return sandbox


def test_a_member_whose_node_is_gone_is_replaced(wide: Sandbox, make: Make, image: str) -> None:
    cluster = make("spread", replaceAfter="30s")
    cluster.wait_all_ready(90)
    cluster.start_client(image)
    places = {name: str(pod["spec"]["nodeName"]) for name, pod in cluster.pods().items()}
    assert len(set(places.values())) == NODES, "spread over the nodes"
    victim = next(name for name in places if places[name] not in busy(wide, cluster))
    expected = ["spread-4" if name == victim else name for name in sorted(places)]
    with Load(cluster) as load:
        wide.stop_node(places[victim])
        began = time.monotonic()
        wide.wait_until(lambda: lacking(cluster, expected), 180)
        seconds = time.monotonic() - began
    assert load.result is not None
    assert load.result.lost == 0
    reliability.note(
        "node gone, member replaced after 30 s, under load", load.result, f"{seconds:.0f} s in all"
    )
    wide.start_node(places[victim])
    wide.wait_until(lambda: f"the end of {victim}" if victim in cluster.pods() else "", 60)
    assert lacking(cluster, expected) == ""


def test_members_can_be_forbidden_to_share_a_node(sandbox: Sandbox, make: Make) -> None:
    first = {"name": "first", "nodeSelector": {"kubernetes.io/hostname": sandbox.nodes[0].name}}
    apart = make("apart", placement={"zones": [first], "nodeSpread": "Required"})

    def undecided() -> str:
        conditions = (
            c for pod in apart.pods().values() for c in pod["status"].get("conditions", ())
        )
        states = sorted(c["status"] for c in conditions if c["type"] == "PodScheduled")
        return "" if states == ["False"] * 3 + ["True"] else f"one Pod on the node, not {states}"

    sandbox.wait_until(undecided, 60)
    sandbox.kubectl("delete", "dwcpcluster", "apart", apart.where)


def test_the_limit_for_each_node_holds_while_members_change(wide: Sandbox, make: Make) -> None:
    """There is no spare node, so a new member must start beside the one that it replaces."""
    wide.kubectl("label", "nodes", *(node.name for node in wide.nodes[:NODES]), "few=yes")
    few = {"name": "few", "nodeSelector": {"few": "yes"}}
    cluster = make("limited", placement={"zones": [few], "nodeSpread": "Required"})

    def settled(count: int, without: str = "") -> list[int]:
        """The number of members on each node, once there are this many."""

        def missing() -> str:
            status, pods = cluster.status(), cluster.pods()
            done = status.get("ready") == f"{count}/{count}" and len(pods) == count
            return "" if done and without not in pods else f"{count} members: {list(pods)}"

        wide.wait_until(missing, 120)
        cluster.wait_condition("NodesSpread", "NoNodeHoldsTooMany", 10)
        return sorted(Counter(pod["spec"]["nodeName"] for pod in cluster.pods().values()).values())

    assert settled(4) == [1, 1, 1, 1]
    cluster.annotate("dwcp.dev/remove-members=limited-1")
    assert settled(4, without="limited-1") == [1, 1, 1, 1]
    cluster.scale(7)
    assert settled(7) == [1, 2, 2, 2]
    cluster.scale(4)
    assert settled(4) == [1, 1, 1, 1]
    wide.kubectl("delete", "dwcpcluster", "limited", cluster.where)


def busy(sandbox: Sandbox, cluster: Cluster) -> set[str]:
    """The nodes that run the operator and the client, which this test leaves alone."""
    system = sandbox.get("pods", f"--namespace={SYSTEM}")["items"]
    client = sandbox.get("pod", f"{cluster.name}-app", cluster.where)
    dns = sandbox.get("pods", "--namespace=kube-system")["items"]
    return {str(pod["spec"]["nodeName"]) for pod in (*system, *dns, client)}


def lacking(cluster: Cluster, names: list[str]) -> str:
    """Wait condition: exactly these replicas are members and vote."""
    status = cluster.status()
    now = status["membership"]["names"]
    if now != names:
        return f"members {names}, not {now}; joining {status['membership'].get('joining')}"
    return "" if status.get("ready") == "4/4" else f"all ready, not {status.get('ready')}"
