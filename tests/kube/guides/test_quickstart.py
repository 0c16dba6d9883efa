"""The main workflow: apply, wait, write, read, kill a process, delete a pod, check the Events."""

import time
from collections.abc import Callable, Iterator

import pytest
from playwright.sync_api import Page, expect

from support import pages
from support.console import browser as browsing
from support.console.page import apply, preview, status_of
from support.factor import scaled
from support.kube import reliability, victims, web_console
from support.kube.load import Load
from support.kube.plugin import shell_environment
from support.kube.product import HEALTHY, ROOT, Cluster
from support.sandbox.cluster import Sandbox
from support.speed import record_speed

pytestmark = [pytest.mark.kube, pytest.mark.timeout(600)]

MODE_CHANGES = scaled(2)

browser = browsing.browser
context = browsing.context
page = browsing.page
packages = browsing.packages
axe = browsing.axe
picture = browsing.picture


@pytest.fixture(scope="module")
def readme(
    sandbox: Sandbox, namespace: str, tmp_path_factory: pytest.TempPathFactory
) -> pages.Page:
    environment = shell_environment(sandbox, namespace, tmp_path_factory.mktemp("programs"))
    return pages.Page(ROOT / "README.md", ROOT, environment)


@pytest.fixture(scope="module")
def cluster(sandbox: Sandbox, namespace: str, image: str, readme: pages.Page) -> Cluster:
    began_s = time.monotonic()
    readme.run("kubectl apply -f examples/quickstart.yaml")
    cluster = Cluster(sandbox, namespace, "quickstart")
    cluster.wait_available(60)
    took_s = time.monotonic() - began_s
    record_speed(took_s, "seconds until it is available")
    cluster.wait_all_ready()
    cluster.start_client(image)
    cluster.wait_mode("Datacenter", 60)
    took_s = time.monotonic() - began_s
    record_speed(took_s, "seconds until Raft runs")
    return cluster


def test_kubectl_get_shows_readiness_mode_term_and_leader(cluster: Cluster) -> None:
    cluster.wait_ready()
    header, row = cluster.sandbox.kubectl("get", "dwcpclusters", cluster.where).splitlines()
    assert " ".join(header.split()[:8]) == "NAME READY MEMBERS STATUS MODE EPOCH TERM LEADER"
    status = cluster.status()
    assert row.split()[:8] == [
        "quickstart",
        "True",
        "4/4",
        "Healthy",
        "Datacenter",
        "1",
        str(status["term"]),
        status["leader"],
    ]
    wide = cluster.sandbox.kubectl("get", "dwcpclusters", cluster.where, "--output=wide")
    assert "ms to a quorum, below 4 ms" in wide


def test_the_mode_follows_the_resource(cluster: Cluster) -> None:
    took_s = []
    with Load(cluster) as load:
        for mode in ("Internet", "Datacenter") * MODE_CHANGES + ("Auto",):
            began_s = time.monotonic()
            cluster.patch(mode=mode)
            cluster.wait_mode("Datacenter" if mode == "Auto" else mode, 30)
            took_s.append(time.monotonic() - began_s)
    assert load.result is not None
    slowest = f"the slowest change took {max(took_s):.1f} s"
    reliability.note(
        f"`spec.mode` changed and changed back {MODE_CHANGES} times", load.result, slowest
    )
    assert load.result.lost == 0
    record_speed(max(took_s), "seconds for a switch")


def test_all_conditions_are_of_this_generation(cluster: Cluster) -> None:
    raw = cluster.raw()
    generation = raw["metadata"]["generation"]
    conditions = {condition["type"]: condition for condition in raw["status"]["conditions"]}
    assert {condition["observedGeneration"] for condition in conditions.values()} == {generation}
    nodes = {pod["spec"]["nodeName"] for pod in cluster.pods().values()}
    is_spread = len(nodes) == len(raw["status"]["members"])
    # Four members need four zones, and the sandbox has at most three.
    wanted = HEALTHY | {"ZonesSpread": "False", "NodesSpread": str(is_spread)}
    assert {kind: condition["status"] for kind, condition in conditions.items()} == wanted
    assert "finalizers" not in raw["metadata"]
    assert not [
        annotation for annotation in raw["metadata"].get("annotations", {}) if "kopf" in annotation
    ]


def test_a_client_pod_writes_and_reads(cluster: Cluster) -> None:
    cluster.put("colour", "blue")
    assert cluster.get("colour") == "blue"


def test_members_are_restricted_pods_that_restart_in_place(cluster: Cluster) -> None:
    pods = cluster.pods()
    assert set(pods) == {f"quickstart-{i}" for i in range(4)}
    for pod in pods.values():
        assert pod["status"]["phase"] == "Running"
        assert pod["metadata"]["ownerReferences"][0]["controller"] is True
        assert pod["spec"]["restartPolicy"] == "Always"


def test_one_member_at_a_time_may_be_evicted(cluster: Cluster) -> None:
    def missing() -> str:
        budget = cluster.sandbox.get("pdb", "quickstart", cluster.where)
        allowed = budget["status"].get("disruptionsAllowed")
        return "" if allowed == 1 else f"one allowed disruption; it is {allowed}"

    cluster.sandbox.wait_until(missing, 30)


def test_a_killed_leader_is_replaced_and_comes_back(cluster: Cluster) -> None:
    before = cluster.status()
    leader = before["leader"]
    term = before["term"]
    began_s = time.monotonic()
    victims.replica(cluster.namespace, leader).kill()
    cluster.sandbox.wait_until(lambda: cluster.lead_changed(term), 30)
    took_s = time.monotonic() - began_s
    record_speed(took_s, "seconds until a new term")
    cluster.put("colour", "green")
    assert cluster.get("colour") == "green"

    def missing() -> str:
        container = cluster.pods()[leader]["status"]["containerStatuses"][0]
        return "" if container["restartCount"] >= 1 else f"a restart of {leader}"

    cluster.sandbox.wait_until(missing, 60)
    cluster.wait_all_ready()
    cluster.sandbox.wait_until(
        lambda: missing_events(cluster, "LeaderChanged", "MemberRestarted"), 30
    )


def test_a_deleted_pod_comes_back_on_its_volume_and_catches_up(cluster: Cluster) -> None:
    before = cluster.status()
    leader = before["leader"]
    term = before["term"]
    claim = volume_of(cluster, leader)
    uid = cluster.pods()[leader]["metadata"]["uid"]
    began_s = time.monotonic()
    cluster.sandbox.kubectl("delete", "pod", leader, cluster.where, "--wait=false")
    cluster.sandbox.wait_until(lambda: cluster.lead_changed(term), 30)
    took_s = time.monotonic() - began_s
    record_speed(took_s, "seconds until a new term")
    cluster.put("colour", "red")
    cluster.wait_all_ready(60)
    assert cluster.pods()[leader]["metadata"]["uid"] != uid
    assert volume_of(cluster, leader) == claim
    assert cluster.get("colour") == "red"
    cluster.sandbox.wait_until(
        lambda: missing_events(cluster, "MemberNotReady", "MemberStarted"), 30
    )


def test_a_recreated_pod_mounts_no_token_and_its_secret_is_deleted(cluster: Cluster) -> None:
    """The previous test deleted one pod."""
    without = [
        name
        for name, pod in cluster.pods().items()
        if all(volume["name"] != "token" for volume in pod["spec"]["volumes"])
    ]
    assert without
    tag = cluster.status()["clusterId"][:8]
    secrets = {
        secret["metadata"]["name"]
        for secret in cluster.sandbox.get("secrets", cluster.where)["items"]
    }
    for name in cluster.pods():
        assert (f"{name}-{tag}-token" in secrets) == (name not in without)


@pytest.fixture
def console(cluster: Cluster, image: str) -> Iterator[str]:
    with web_console.installed(cluster, image) as address:
        yield address


def test_the_console_allows_what_kubernetes_allows(
    cluster: Cluster,
    console: str,
    page: Page,
    axe: Callable[[Page], None],
    picture: Callable[[Page, str], None],
) -> None:
    """A user is granted permissions one at a time, and then loses them."""
    sandbox = cluster.sandbox
    name = f"{cluster.namespace}/{cluster.name}"

    def wait_for(status: int, path: str, body: object = None) -> None:
        def missing() -> str:
            actual = status_of(page, f"{path}?cluster={name}", body)
            return "" if actual == status else f"{status} for {path}, not {actual}"

        sandbox.wait_until(missing, 10)  # a change of roles takes a moment

    page.goto(console)
    page.get_by_label("Kubernetes token").fill("wrong")
    page.keyboard.press("Enter")
    expect(page.get_by_role("alert")).to_contain_text("Unauthorized")
    wait_for(401, "overview")
    page.get_by_label("Kubernetes token").fill(web_console.token(cluster))
    page.keyboard.press("Enter")
    expect(page.get_by_role("alert")).to_contain_text("forbidden")
    for path in ("overview", "evidence", "keys", "actions"):
        wait_for(403, path)

    web_console.grant(cluster, "view", "--verb=get,list", f"--resource={web_console.VIEWER}")
    page.get_by_role("searchbox").fill(cluster.namespace)
    page.keyboard.press("Enter")
    expect(page.get_by_role("row", name=name)).to_contain_text("4/4")
    axe(page)
    picture(page, "console-clusters")
    page.get_by_role("link", name=name).click()
    expect(page.get_by_role("heading", name="Healthy")).to_be_visible()
    page.get_by_role("link", name="Actions").click()
    expect(page.get_by_text("You need the right")).to_have_count(5)
    mode = {"kind": "mode", "value": "Internet"}
    wait_for(200, "evidence")
    wait_for(403, "keys")
    wait_for(403, "preview", mode)

    secret = f"--resource-name={cluster.name}-client"
    web_console.grant(cluster, "data", "--verb=get", "--resource=secrets", secret)
    web_console.grant(cluster, "back-up", "--verb=create,list", "--resource=dwcpbackups")
    web_console.grant(cluster, "change", "--verb=patch", "--resource=dwcpclusters")
    size = {"requests": {"storage": "1Gi"}}
    sandbox.apply(
        {
            "apiVersion": "v1",
            "kind": "PersistentVolumeClaim",
            "metadata": {"name": "backups", "namespace": cluster.namespace},
            "spec": {
                "accessModes": ["ReadWriteOnce"],
                "resources": size,
                "storageClassName": "none",
            },
        }
    )
    wait_for(200, "preview", mode)
    page.reload()
    apply(preview(page, "Back up", "backups"), "The backup is requested")
    (backup,) = sandbox.get("dwcpbackups", cluster.where)["items"]
    sandbox.kubectl("delete", "dwcpbackups", "--all", cluster.where)
    assert (backup["spec"]["cluster"], backup["spec"]["claim"]) == (cluster.name, "backups")
    apply(preview(page, "Set the mode", "Internet"))
    cluster.wait_mode("Internet", 30)

    dialog = preview(page, "Scale", "7")
    expect(dialog).to_contain_text("inviting quickstart-6")
    sandbox.kubectl("delete", "rolebinding", "change", cluster.where)
    wait_for(403, "preview", mode)
    apply(dialog, "cannot patch")
    assert cluster.raw()["spec"]["replicas"] == 4

    page.get_by_role("link", name="Data").click()
    page.get_by_role("button", name="New key").click()
    page.get_by_label("Key", exact=True).fill("from-console")
    page.get_by_role("button", name="Create").click()
    expect(page.get_by_role("region", name="History").get_by_role("listitem")).to_have_count(1)
    page.get_by_role("link", name="Overview").click()
    expect(page.get_by_role("region", name="Health")).to_contain_text("PBFT")

    sandbox.kubectl("delete", "rolebinding", "data", cluster.where)
    wait_for(403, "keys")
    sandbox.kubectl("delete", "rolebinding", "view", cluster.where)
    expect(page.get_by_role("alert")).to_contain_text("forbidden")

    cookies = page.context.cookies()
    page.get_by_role("button", name="Sign out").click()
    expect(page.get_by_role("heading", name="Sign in")).to_be_visible()
    page.context.add_cookies(cookies)
    wait_for(401, "session")


def test_the_readme_shows_what_kubectl_prints(cluster: Cluster, readme: pages.Page) -> None:
    """Runs last, because it leaves seven members."""
    steps = pages.steps(ROOT / "README.md")
    (after,) = (step for step in steps if step.command == "kubectl get dwcp")

    def missing(step: pages.Step) -> str:
        header, row = readme.sh(step.command).splitlines()
        shown_header, shown_row = (step.shown or "").splitlines()
        assert header.split() == shown_header.split()
        # The columns after STATUS depend on the cluster's history.
        return "" if row.split()[:4] == shown_row.split()[:4] else f"{shown_row}, not {row}"

    readme.run("kubectl wait", "kubectl scale")
    cluster.sandbox.wait_until(lambda: missing(after), 120)


def volume_of(cluster: Cluster, member: str) -> str:
    claim = cluster.pods()[member]["spec"]["volumes"][0]["persistentVolumeClaim"]["claimName"]
    pvc = cluster.sandbox.get("pvc", claim, cluster.where)
    return str(pvc["spec"]["volumeName"])


def missing_events(cluster: Cluster, *reasons: str) -> str:
    missing = set(reasons) - set(cluster.events())
    return f"events {', '.join(sorted(missing))}" if missing else ""
