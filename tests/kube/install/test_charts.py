"""The charts pass linting, are valid for the API server, and grant the required permissions."""

from collections.abc import Iterator
from functools import partial
from importlib.metadata import version
from pathlib import Path

import pytest

from support.kube import product
from support.kube.product import RELEASE, ROOT, SYSTEM, Cluster, Make
from support.sandbox.cluster import Sandbox
from support.sandbox.shell import CommandError

pytestmark = [pytest.mark.kube, pytest.mark.timeout(600)]

CHARTS = ROOT / "charts"
SNAPSHOTS = Path(__file__).with_name("charts")
ACCOUNT = f"--as=system:serviceaccount:{SYSTEM}:{RELEASE}"


def test_helm_lint_passes(sandbox: Sandbox) -> None:
    sandbox.helm("lint", "--strict", *sorted(path.parent for path in CHARTS.glob("*/Chart.yaml")))


@pytest.mark.parametrize("path", sorted(SNAPSHOTS.glob("*.yaml")), ids=lambda path: path.stem)
def test_templates_render_as_reviewed(sandbox: Sandbox, path: Path, rewrite: bool) -> None:
    """The first line of a snapshot names the chart and the values to set."""
    first = path.read_text().splitlines()[0]
    chart, *values = first.removeprefix("# ").split()
    words = [
        "template",
        "trial",
        CHARTS / chart,
        "-n=somewhere",
        *(f"--set={value}" for value in values),
    ]
    rendered = f"{first}\n{sandbox.helm(*words)}"
    rendered = rendered.replace(version("dwcp"), "VERSION")
    if rewrite:
        path.write_text(rendered)
    assert rendered == path.read_text(), "repeat with --rewrite, then read the diff"


@pytest.mark.parametrize(
    "values", [[], ['--set-json=namespaces=["a","b"]'], ["--set=image.digest="]], ids=str
)
def test_the_api_server_accepts_the_charts_objects(sandbox: Sandbox, values: list[str]) -> None:
    for name in ("a", "b"):
        product.make_namespace(sandbox, name)
    where = (f"-n={SYSTEM}", "--set=crds.enabled=false")  # the first release owns them
    text = sandbox.helm("template", "trial", CHARTS / "dwcp-operator", *where, *values)
    dry = ("apply", "--server-side", "--dry-run=server", "--filename=-")
    sandbox.kubectl(*dry, stdin=text)


@pytest.mark.parametrize(
    "bad", ["replicas=3", "volumeAccessMode=Any", "image.repository=", "unknown=1"]
)
def test_helm_refuses_invalid_values_for_the_operator(sandbox: Sandbox, bad: str) -> None:
    with pytest.raises(CommandError, match=r"values don't meet|schema"):
        sandbox.helm("template", "trial", CHARTS / "dwcp-operator", f"--set={bad}")


@pytest.mark.parametrize("bad", ["replicas=14", "upgrade.rolback=true", "mode=Fast"])
def test_helm_refuses_invalid_values_for_a_cluster(sandbox: Sandbox, bad: str) -> None:
    with pytest.raises(CommandError, match=r"values don't meet|schema"):
        sandbox.helm("template", "trial", CHARTS / "dwcp-cluster", f"--set={bad}")


def may(sandbox: Sandbox, *words: str) -> bool:
    """kubectl reports a denial by its exit code. An allowed request is checked too."""
    try:
        sandbox.kubectl("auth", "can-i", "--quiet", *words, ACCOUNT)
    except CommandError:
        return False
    return True


@pytest.mark.parametrize(
    "forbidden",
    [
        ("list", "secrets"),
        ("watch", "secrets"),
        ("delete", "persistentvolumes"),
        ("patch", "dwcpclusters.dwcp.dev"),
        ("delete", "serviceaccounts"),
        ("update", "dwcpclusters.dwcp.dev"),
        ("create", "pods", "--subresource=exec"),
        ("create", "roles.rbac.authorization.k8s.io"),
        ("get", "nodes"),
        ("list", "customresourcedefinitions.apiextensions.k8s.io"),
    ],
    ids=" ".join,
)
def test_the_operator_lacks_rights_that_it_does_not_need(
    sandbox: Sandbox, forbidden: tuple[str, ...]
) -> None:
    assert may(sandbox, "create", "pods", "--namespace=default"), "the question is put right"
    assert not may(sandbox, *forbidden, "--namespace=default")


@pytest.fixture
def scoped(sandbox: Sandbox, image: str, namespace: str) -> Iterator[None]:
    product.install(
        sandbox, image, namespaces=[namespace], allowedImages=[], allowedTemplateFields=["labels"]
    )
    yield
    product.install(sandbox, image)


def refused(cluster: Cluster, setting: str) -> str:
    degraded = cluster.condition("Degraded")
    return "" if setting in degraded["message"] else f"a refusal by {setting}, not {degraded}"


def test_an_operator_limited_to_namespaces_has_no_rights_elsewhere(
    sandbox: Sandbox, make: Make, namespace: str, scoped: None
) -> None:
    cluster = make("scoped")
    cluster.wait_available(60)
    for spec, setting in (
        ({"image": "localhost/other:1"}, "allowedImages"),
        ({"image": None, "podTemplate": {"spec": {"schedulerName": "x"}}}, "allowedTemplateFields"),
    ):
        cluster.patch(**spec)
        sandbox.wait_until(partial(refused, cluster, setting), 30)
    assert "MemberRolled" not in cluster.events()
    assert may(sandbox, "create", "pods", f"--namespace={namespace}")
    assert not may(sandbox, "create", "pods", "--namespace=default")
    assert not may(sandbox, "list", "dwcpclusters.dwcp.dev", "--namespace=default")
    other = Cluster(sandbox, "default", "elsewhere")
    sandbox.apply(
        {
            "apiVersion": "dwcp.dev/v1alpha1",
            "kind": "DWCPCluster",
            "metadata": {"name": "elsewhere", "namespace": "default"},
            "spec": {},
        }
    )
    cluster.wait_all_ready()
    assert other.status()["observedGeneration"] == -1, "only the schema's defaults"
    sandbox.kubectl("delete", "dwcpcluster", "elsewhere", "--namespace=default")
    sandbox.kubectl("delete", "dwcpcluster", "scoped", cluster.where)
