"""The ages of Kubernetes' timestamps do not depend on wall clocks."""

import time

import pytest

from dwcp_operator.kube.member_state import Ages, member_state
from dwcp_operator.kube.snapshot import KubeSnapshot
from support.kube.apiserver import now
from support.kube.subjects import resource, subject

DAY_S = 86_400


@pytest.mark.parametrize("jump_s", [DAY_S, -DAY_S])
def test_an_age_does_not_jump_with_the_clock(jump_s: int, monkeypatch: pytest.MonkeyPatch) -> None:
    ages = Ages()
    since = now(-600)
    true_s = time.time()
    assert 600_000 <= ages.age_ms("demo-0", "pod", since) < 660_000, "a restart keeps the age"
    monkeypatch.setattr(time, "time", lambda: true_s + jump_s)
    assert 600_000 <= ages.age_ms("demo-0", "pod", since) < 660_000


@pytest.mark.parametrize("skew_s", [DAY_S, -DAY_S])
def test_a_new_timestamp_is_new_whatever_its_clock_says(skew_s: int) -> None:
    ages = Ages()
    assert ages.age_ms("demo-0", "pod", None) == 0
    assert 0 <= ages.age_ms("demo-0", "pod", now(skew_s)) < 60_000


def test_a_running_pod_without_its_annotation_counts_as_outdated() -> None:
    """The planner does not restart a member whose revision is empty."""
    snapshot = KubeSnapshot(
        subject(), resource(), {("Pod", "demo-0"): {"metadata": {}}}, frozenset()
    )
    assert member_state(snapshot, "demo-0", Ages(), begun=True).revision == "unknown"


@pytest.mark.parametrize(("phase", "is_stopping"), [("Running", True), ("Succeeded", False)])
def test_a_deleted_pod_is_stopping_until_its_process_ends(phase, is_stopping):
    pod = {"metadata": {"deletionTimestamp": now()}, "status": {"phase": phase}}
    snapshot = KubeSnapshot(subject(), resource(), {("Pod", "demo-0"): pod}, frozenset())
    member = member_state(snapshot, "demo-0", Ages(), begun=True)
    assert (member.running, member.is_stopping) == (False, is_stopping)
