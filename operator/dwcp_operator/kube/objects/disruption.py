"""The disruption budget: how many members must remain after an eviction."""

from __future__ import annotations

from typing import Final

from dwcp.wire.quorum import quorum
from dwcp_operator.kube.objects.names import Object, Subject

TURNS_ANNOTATION: Final = "dwcp.dev/takes-turns"


def disruption_budget(subject: Subject, ready_but_faulty: int) -> Object:
    """The PodDisruptionBudget: a quorum of members that are Ready and not known to be faulty.

    `ready_but_faulty` counts members that Kubernetes considers ready but the cluster knows to be
    faulty. The minimum is a number: maxUnavailable would be computed from the resource's scale.
    """
    n = len(subject.members)
    assert 0 <= ready_but_faulty <= n, f"{ready_but_faulty} of {n} members"
    # A liar passes its readiness probe, but its vote cannot be counted on.
    least = min(n, quorum(n, subject.cluster.spec.trust) + ready_but_faulty)
    if subject.joining:
        least = n  # allow no evictions during a change of members
    return _budget(subject, least)


def site_budget(subject: Subject, *, is_open: bool) -> Object:
    """A site's budget cannot count other sites' members. The operator opens it in its turn."""
    body = _budget(subject, max(0, len(subject.members) - is_open))
    body["metadata"]["annotations"] = {TURNS_ANNOTATION: "true"}
    return body


def _budget(subject: Subject, least: int) -> Object:
    return {
        "apiVersion": "policy/v1",
        "kind": "PodDisruptionBudget",
        "metadata": subject.metadata(subject.name),
        "spec": {
            "minAvailable": least,
            "selector": {"matchLabels": subject.selector},
            # A member that is not Ready helps no quorum: a drain need not wait for it.
            "unhealthyPodEvictionPolicy": "AlwaysAllow",
        },
    }
