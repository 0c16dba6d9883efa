"""The scheduling rule that keeps more than f members off one node."""

from __future__ import annotations

from typing import Final

from dwcp.wire.quorum import down_max
from dwcp_operator.kube.objects.names import MEMBER_LABEL, Object, Subject
from dwcp_operator.resource.pods import Placement

_MORE_THAN_ALL_NODES: Final = 1_000_000


def node_limit(subject: Subject, member: str, placement: Placement) -> list[Object]:
    """The topology spread constraint for spec.placement.nodeSpread: Required, or none.

    Only members that vote in the same epoch count together. So a new member can start beside the
    one that it replaces, and a replacement needs no spare node.
    """
    if placement.node_spread != "Required":
        return []
    voters = subject.next_members if member in subject.next_members else subject.members
    selector: Object = {"matchLabels": subject.selector}
    if others := [name for name in subject.everyone if name not in (*voters, member)]:
        selector["matchExpressions"] = [
            {"key": MEMBER_LABEL, "operator": "NotIn", "values": others}
        ]
    return [
        {
            # A single member must run somewhere.
            "maxSkew": max(1, down_max(len(voters), subject.cluster.spec.trust)),
            # With fewer nodes than minDomains, the scheduler measures the skew from 0 instead of
            # from the emptiest node. That makes maxSkew a limit for each node.
            "minDomains": _MORE_THAN_ALL_NODES,
            "topologyKey": "kubernetes.io/hostname",
            "whenUnsatisfiable": "DoNotSchedule",
            "labelSelector": selector,
        }
    ]
