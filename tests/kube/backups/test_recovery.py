"""`kubectl dwcp recover` after a permanent loss of the quorum. The tests share one cluster."""

import base64
from pathlib import Path

import pytest

from support.kube import product
from support.kube.backups import claim, last_of, take
from support.kube.outside import Outsider, gateway_field
from support.kube.plugin import User, advised_recovery
from support.kube.product import Cluster, Make
from support.sandbox.layout import IPV4

pytestmark = [pytest.mark.kube, pytest.mark.timeout(1200)]

WAIT_S = 400


@pytest.fixture(scope="module")
def cluster(make: Make) -> Cluster:
    gateway = {"replicas": 1, "service": {"type": "NodePort"}}
    cluster = make("source", storage={"reclaim": "Delete"}, gateway=gateway)
    cluster.wait_ready(WAIT_S)
    return cluster


@pytest.fixture
def user(cluster: Cluster, tmp_path: Path) -> User:
    return User(cluster, cluster.sandbox.kubeconfig, tmp_path)


def lose_volumes(cluster: Cluster, *members: str) -> None:
    cluster.wait_all_ready(WAIT_S)
    tag = cluster.status()["clusterId"][:8]
    claims = [f"{member}-{tag}" for member in members]
    cluster.annotate("dwcp.dev/paused=true")  # or it would replace them while they still vote
    cluster.sandbox.kubectl("delete", "pvc", *claims, cluster.where, "--wait=false")
    cluster.sandbox.kubectl("delete", "pod", *members, cluster.where, timeout_s=WAIT_S)
    cluster.annotate("dwcp.dev/paused-")
    wait_without_quorum(cluster)


def wait_without_quorum(cluster: Cluster) -> None:
    """Wait until two members run, and the two replicas that wait in vain to replace the others."""

    def missing() -> str:
        running = [pod for pod in cluster.pods() if cluster.answers(pod, "https", 7420, "healthz")]
        return "" if len(running) == 4 else f"four running Pods, not {running}"

    cluster.sandbox.wait_until(missing, WAIT_S)
    cluster.wait_condition("Available", "QuorumLost", WAIT_S)


def client_key(cluster: Cluster) -> str:
    return cluster.sandbox.get("secret", "source-client", cluster.where)["data"]["client.key"]


def test_one_command_recovers_from_two_of_four_volumes(
    cluster: Cluster, user: User, image: str, tmp_path: Path
) -> None:
    sandbox = cluster.sandbox
    user.run("put source colour blue")
    assert "no recovery is needed" in user.run("recover source --yes", code=1)
    before = cluster.status()
    key = client_key(cluster)
    outsider = Outsider(cluster, tmp_path)
    gateway = (sandbox.nodes[0].address(IPV4), gateway_field(cluster, "nodePort"), "localhost")
    role = ("role", "editor", "--verb=get,patch", "--resource=dwcpclusters")
    sandbox.kubectl("create", *role, cluster.where)
    sandbox.kubectl("create", "rolebinding", "ann", "--role=editor", "--user=ann", cluster.where)
    lose_volumes(cluster, "source-2", "source-3")

    command = advised_recovery(cluster, "Available")
    printed = user.run(f"{command} --yes --as=ann", timeout_s=WAIT_S)
    after = cluster.status()
    assert after["genesisHash"] in printed
    assert after["summary"] == "Healthy"
    assert after["genesisHash"] != before["genesisHash"]
    assert client_key(cluster) == key
    outsider.wait_for(*gateway)
    answer = outsider.call(*gateway, "kv/range", key=base64.b64encode(b"colour").decode())
    assert base64.b64decode(answer["kvs"][0]["value"]) == b"blue"

    tag = before["clusterId"][:8]
    for member in ("source-0", "source-1"):
        kept = sandbox.get("pvc", f"{member}-{tag}", cluster.where)
        assert "ownerReferences" not in kept["metadata"]
    old = f"--selector=dwcp.dev/cluster-id={before['clusterId']}"
    sandbox.kubectl("delete", "pvc,secret", old, cluster.where, timeout_s=WAIT_S)
    sandbox.recycle_volumes()
    cluster.start_client(image)
    cluster.put("after", "the loss")
    assert "loss writes-after=" in cluster.dwcp("admin", "verify-chain")


def test_a_second_recovery_is_declined_and_then_takes_an_encrypted_backup(
    cluster: Cluster, user: User
) -> None:
    sandbox = cluster.sandbox
    claim(sandbox, cluster.namespace)
    key = f"--from-literal=backup.key={'ab' * 32}"
    sandbox.kubectl("create", "secret", "generic", "key", key, cluster.where)
    user.run("put source state saved")
    take(sandbox, cluster.namespace, "nightly", keySecretName="key")
    saved = last_of(sandbox, cluster.namespace, "nightly")
    user.run("put source state unsaved")
    lose_volumes(cluster, "source-0", "source-1")

    shown = user.run("recover source --backup nightly", code=1, timeout_s=WAIT_S)
    print(shown)
    assert saved["file"] in shown
    assert f"ends at entry {saved['index']} instead of" in shown
    assert "again with --yes" in shown
    wait_without_quorum(cluster)
    assert cluster.status()["genesisHash"] == saved["genesisHash"]

    with user.running("recover source --backup nightly --yes") as command:
        committed = f"--for=jsonpath={{.status.recoveredFrom.genesisHash}}={saved['genesisHash']}"
        sandbox.wait("dwcpcluster/source", committed, cluster.where, timeout_s=WAIT_S)
        sandbox.kubectl("delete", "pods", "--all", f"--namespace={product.SYSTEM}")
        assert command.process.wait(WAIT_S) == 0
    assert cluster.status()["summary"] == "Healthy"
    assert user.run("get source state").split() == ["state", "saved"]


def test_a_kept_volume_brings_back_what_the_second_recovery_gave_up(
    cluster: Cluster, user: User
) -> None:
    former_id = cluster.status()["recoveredFrom"]["clusterId"]
    volume = {"member": "source-2", "clusterId": former_id}
    take(cluster.sandbox, cluster.namespace, "kept", fromVolume=volume, keySecretName="key")
    last_of(cluster.sandbox, cluster.namespace, "kept")
    user.run("hibernate on source", timeout_s=WAIT_S)
    cluster.sandbox.recycle_volumes()
    claims = len(cluster.sandbox.get("pvc", cluster.where)["items"])
    limit = f"--hard=persistentvolumeclaims={claims + 3}"
    cluster.sandbox.kubectl("create", "quota", "team", limit, cluster.where)
    counted = f"--for=jsonpath={{.status.used.persistentvolumeclaims}}={claims}"
    cluster.sandbox.wait("quota/team", counted, cluster.where, timeout_s=WAIT_S)
    assert f"from {claims + 3} to {claims + 4}" in user.run("recover source --yes", code=1)
    cluster.sandbox.kubectl("delete", "quota", "team", cluster.where)
    printed = user.run("recover source --backup kept --accept-unproven --yes", timeout_s=WAIT_S)
    assert cluster.status()["genesisHash"] in printed
    assert user.run("get source state").split() == ["state", "unsaved"]
