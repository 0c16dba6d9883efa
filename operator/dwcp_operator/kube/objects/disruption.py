"""Builds the PodDisruptionBudgets that keep a node drain from stopping too many members.

A cluster accepts writes only while a quorum of its members runs, so the usual budget keeps a
quorum. That does not work for a cluster that spans several sites, because a budget sees only the
Pods of its own site. The sites therefore take turns, and each allows an eviction only in its turn.
"""

from __future__ import annotations

from typing import Final

from dwcp.wire.quorum import quorum
from dwcp_operator.kube.objects.names import Object, Subject, manifest

TURNS_ANNOTATION: Final = "dwcp.dev/takes-turns"


def disruption_budget(subject: Subject, ready_but_faulty: int) -> Object:
    """The PodDisruptionBudget: a quorum of members that are Ready and not known to be faulty.

    `ready_but_faulty` counts members that Kubernetes considers ready but the cluster knows to be
    faulty. The minimum is a number: maxUnavailable would be computed from the resource's scale.
    """
    n = len(subject.members)
    assert 0 <= ready_but_faulty <= n, f"{ready_but_faulty} of {n} members"
    # A member that was caught lying still passes its readiness probe, but does not help a quorum.
    least = min(n, quorum(n, subject.cluster.spec.trust) + ready_but_faulty)
    if subject.joining:
        least = n  # allow no evictions during a change of members
    return budget(subject.metadata(subject.name), subject.selector, least)


def site_budget(subject: Subject, *, is_open: bool) -> Object:
    """A site's budget. It allows one eviction while `is_open`, and none otherwise."""
    evictions = 1 if is_open else 0
    least = max(0, len(subject.members) - evictions)
    body = budget(subject.metadata(subject.name), subject.selector, least)
    body["metadata"]["annotations"] = {TURNS_ANNOTATION: "true"}
    return body


def budget(metadata: Object, selector: dict[str, str], least: int) -> Object:
    """A PodDisruptionBudget that keeps `least` of the selected Pods."""
    spec = {
        "minAvailable": least,
        "selector": {"matchLabels": selector},
        # A member that is not Ready helps no quorum: a drain need not wait for it.
        "unhealthyPodEvictionPolicy": "AlwaysAllow",
    }
    return manifest("policy/v1", "PodDisruptionBudget", metadata, spec=spec)
