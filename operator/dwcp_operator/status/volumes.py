"""Builds the status message that tells users what to do when a member has no working node.

If the member's volume is a network disk, it can move to another node. But Kubernetes does not
detach a disk from a dead node until somebody confirms that the node is off, so the user may have to
act.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from dwcp_operator.plan.observation import MemberObserved

_OUT_OF_SERVICE = "node.kubernetes.io/out-of-service=nodeshutdown:NoExecute"


def volume_advice(members: Sequence[MemberObserved]) -> Iterator[str]:
    """Yield advice for unreachable members whose volumes can move to another node."""
    held_volumes = []
    dead_nodes = set()
    for member in members:
        reach = member.reach  # where the member's volume can be attached
        if member.report is not None or reach is None or reach.is_local:
            continue
        is_zonal = member.zone and reach.zones <= {member.zone}
        where = f" in zone {member.zone}" if is_zonal else ""
        if member.is_on_dead_node and member.node:
            held_volumes.append(f"{reach.volume} of {member.name}{where}")
            dead_nodes.add(member.node)
        elif member.is_unschedulable:
            yield (
                f"{member.name} keeps its volume and waits for a node{where}, "
                "until spec.replaceAfter has passed"
            )
    if dead_nodes:
        volumes = " and ".join(held_volumes)
        yield f"another node could use the volume {volumes}. {dead_node_advice(dead_nodes)}"


def dead_node_advice(nodes: Iterable[str]) -> str:
    """Tell the user how to make Kubernetes release the Pods and disks of these dead nodes."""
    command = f"kubectl taint node {' '.join(sorted(nodes))} {_OUT_OF_SERVICE}"
    return f"Make sure that the old node is powered off, then run `{command}`"
