"""`kubectl dwcp restart`, `replace`, `hand-over`, `hibernate` and `backup`.

Each writes a resource, as a user could with kubectl, and then follows its status. The operator does
the work, so the commands need no right to Pods or Secrets.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable
from typing import Final

import click

from dwcp_cli.common.exit_codes import EXIT_BAD_INPUT, EXIT_REFUSED
from dwcp_cli.common.interrupt import if_interrupted
from dwcp_cli.common.options import stacked, timeout_option
from dwcp_cli.common.output import RESULT, cell_text, say, show
from dwcp_cli.plugin.cluster import KubeCluster, condition, on_cluster
from dwcp_cli.plugin.kubectl import KubeError, Object

POLL_S: Final = 0.5
CONFLICTS_MAX: Final = 10
PAUSED: Final = "dwcp.dev/paused"
RESTART: Final = "dwcp.dev/restart"
REMOVE_MEMBERS: Final = "dwcp.dev/remove-members"
HAND_OVER: Final = "dwcp.dev/hand-over"
_WAITING: Final = stacked(
    click.option("--no-wait", is_flag=True, help="Return as soon as the request is saved."),
    timeout_option(600.0, "How long to wait. The operator continues after a timeout."),
    RESULT,
)
Outcome = Callable[[Object], str | None]
"""Gets the resource. Returns the last line to print if the change is complete, or else None."""


@click.command()
@on_cluster
@_WAITING
def restart(cluster: KubeCluster, *, no_wait: bool, timeout_s: float) -> None:
    """Restart the members one at a time, and only while the others have a quorum.

    The leader is last, and hands over before it stops.
    """
    _follow_cluster(cluster, request_restart(cluster), None if no_wait else timeout_s)


def request_restart(cluster: KubeCluster) -> Outcome:
    """Ask the operator to restart all members. Raises KubeError."""
    _require_running(cluster)
    value, before = secrets.token_hex(8), cluster.raw.get("status", {}).get("upgrade", {})
    cluster.patch({"metadata": {"annotations": {RESTART: value}}})

    def outcome(raw: Object) -> str | None:
        upgrade, degraded = raw["status"].get("upgrade", {}), condition(raw, "Degraded")
        is_ours = upgrade.get("revision") != before.get("revision")
        if is_ours and degraded["reason"] in ("RollFailed", "RolledBack"):
            raise KubeError(EXIT_REFUSED, cell_text(degraded["message"]))
        if upgrade.get("stable", {}).get("restart") != value or not _is_settled(raw):
            return None
        if "policy" in raw["spec"]:
            return "The members of this site were restarted."
        return f"All {raw['status']['replicas']} members were restarted."

    return outcome


@click.command()
@on_cluster
@click.argument("members", nargs=-1, required=True, metavar="MEMBER...")
@_WAITING
def replace(
    cluster: KubeCluster, members: tuple[str, ...], *, no_wait: bool, timeout_s: float
) -> None:
    """Replace members with new ones, for example after a disk failure."""
    for conflicts in range(CONFLICTS_MAX + 1):
        try:
            _add_removals(cluster, set(members))
            break
        except KubeError as error:
            if error.status != 409 or conflicts == CONFLICTS_MAX:
                raise
            cluster.read()

    def outcome(raw: Object) -> str | None:
        names = _members(raw)
        if not (_is_settled(raw) and names) or set(names) & set(members):
            return None
        return f"epoch {raw['status']['membership']['epoch']}: {', '.join(names)}"

    _follow_cluster(cluster, outcome, None if no_wait else timeout_s)


def _add_removals(cluster: KubeCluster, members: set[str]) -> None:
    """Add to the annotation. Replacing it would cancel an earlier request that is not done yet."""
    _require_running(cluster)
    metadata, present = cluster.raw["metadata"], _own_members(cluster.raw)
    if unknown := sorted(members.difference(present)):
        known = ", ".join(present) or "none yet"
        what = "a member of this site. Its" if "policy" in cluster.raw["spec"] else "a member. The"
        raise KubeError(EXIT_BAD_INPUT, f"{unknown[0]} is not {what} members are: {known}")
    earlier = metadata.get("annotations", {}).get(REMOVE_MEMBERS, "").split(",")
    value = ",".join(sorted(members | {name.strip() for name in earlier}.intersection(present)))
    version = metadata["resourceVersion"]
    cluster.patch(
        {"metadata": {"resourceVersion": version, "annotations": {REMOVE_MEMBERS: value}}}
    )


@click.command("hand-over")
@on_cluster
@_WAITING
def hand_over(cluster: KubeCluster, *, no_wait: bool, timeout_s: float) -> None:
    """Make the leader hand over to another member, and restart it."""
    _follow_cluster(cluster, request_hand_over(cluster), None if no_wait else timeout_s)


def request_hand_over(cluster: KubeCluster) -> Outcome:
    """Ask the operator to end the current term. Raises KubeError."""
    _require_running(cluster)
    before = cluster.raw.get("status", {})
    if len(_members(cluster.raw)) == 1:
        raise KubeError(EXIT_REFUSED, "no other member can take over")
    if "leader" not in before:
        raise KubeError(EXIT_REFUSED, "the members have no leader now: try again in a moment")
    if before["leader"] not in _own_members(cluster.raw):
        raise KubeError(EXIT_REFUSED, f"{before['leader']} leads: ask its site to hand over")
    cluster.patch({"metadata": {"annotations": {HAND_OVER: _term(before)}}})

    def outcome(raw: Object) -> str | None:
        status = raw["status"]
        if "leader" not in status or _term(status) == _term(before) or not _is_settled(raw):
            return None
        if status["leader"] == before["leader"]:
            raise KubeError(EXIT_REFUSED, f"{before['leader']} leads the new term, too: try again")
        return f"{status['leader']} leads now, instead of {before['leader']}."

    return outcome


@click.command()
@click.argument("state", type=click.Choice(["on", "off"]))
@on_cluster
@_WAITING
def hibernate(cluster: KubeCluster, state: str, *, no_wait: bool, timeout_s: float) -> None:
    """Stop all members and keep their volumes (on), or start them again (off)."""
    _require_unpaused(cluster)
    cluster.patch({"spec": {"hibernate": state == "on"}})

    def outcome(raw: Object) -> str | None:
        if state == "on":
            is_done = condition(raw, "Progressing")["reason"] == "Hibernated"
            return f"{cluster.name} is hibernated. Its volumes are kept." if is_done else None
        is_done = condition(raw, "Available")["status"] == "True"
        return f"{cluster.name} is available." if is_done else None

    _follow_cluster(cluster, outcome, None if no_wait else timeout_s)


@click.command()
@on_cluster
@click.option("--claim", metavar="NAME", help="Write it to this PersistentVolumeClaim.")
@click.option("--like", metavar="NAME", help="Use the storage and the key of this DWCPBackup.")
@_WAITING
def backup(
    cluster: KubeCluster, claim: str | None, like: str | None, *, no_wait: bool, timeout_s: float
) -> None:
    """Create a DWCPBackup that takes one full backup now.

    By default, it uses the same storage and encryption key as the cluster's other DWCPBackups. It
    deletes none of their files.
    """
    if claim and like:
        raise click.UsageError("give either --claim or --like")
    body = {
        "apiVersion": cluster.raw["apiVersion"],
        "kind": "DWCPBackup",
        "metadata": {"generateName": f"{cluster.name[:24]}-"},
        "spec": {"cluster": cluster.name} | ({"claim": claim} if claim else _store(cluster, like)),
    }
    created = cluster.kubectl.request("POST", cluster.path("dwcpbackups"), body)
    name = created["metadata"]["name"]
    see = "see " + cluster.command_line(f"get dwcpbackup {name}")
    if no_wait:
        show({"name": name}, f"The backup is requested: {see}.")
        return

    def outcome(raw: Object) -> str | None:
        complete = condition(raw, "Complete")
        if complete["reason"] == "Failed":
            problem = cell_text(complete["message"])
            raise KubeError(EXIT_REFUSED, f"{problem}. The operator tries again: {see}")
        return f"{name}: {cell_text(complete['message'])}" if complete["status"] == "True" else None

    _follow(cluster, f"dwcpbackups/{name}", "Complete", outcome, timeout_s, see)


def _store(cluster: KubeCluster, like: str | None) -> Object:
    """The storage and key of the DWCPBackup `like`, or else of all that the cluster has."""
    if like is not None:
        others = [cluster.get(f"dwcpbackups/{like}")]
    else:
        every = cluster.get("dwcpbackups")["items"]
        others = [one for one in every if one["spec"]["cluster"] == cluster.name]
    if not others:
        advice = "name a PersistentVolumeClaim with --claim, or create a DWCPBackup for S3"
        raise KubeError(EXIT_BAD_INPUT, f"{cluster.name} has no storage for backups yet: {advice}")
    fields = ("claim", "s3", "keySecretName")
    first, *rest = ({k: v for k, v in one["spec"].items() if k in fields} for one in others)
    if any(store != first for store in rest):
        names = ", ".join(one["metadata"]["name"] for one in others)
        advice = f"choose one with --like: {names}"
        raise KubeError(EXIT_BAD_INPUT, f"the DWCPBackups differ in storage or key; {advice}")
    return first


def _own_members(raw: Object) -> list[str]:
    from dwcp_operator.cluster.offers import own_members

    return own_members(raw.get("status", {}))


def _members(raw: Object) -> list[str]:
    return list(raw.get("status", {}).get("membership", {}).get("names", []))


def _term(status: Object) -> str:
    return f"{status.get('epoch')}/{status.get('term')}"


def _is_settled(raw: Object) -> bool:
    """A policy can wait for other sites for days. That reason is shown only if no other is left."""
    progressing = condition(raw, "Progressing")
    return bool(progressing["status"] == "False" or progressing["reason"] == "WaitingForSites")


def _require_unpaused(cluster: KubeCluster) -> None:
    if cluster.raw["metadata"].get("annotations", {}).get(PAUSED, "") not in ("", "false"):
        raise KubeError(EXIT_REFUSED, f"{cluster.name} is paused: remove the annotation {PAUSED}")


def _require_running(cluster: KubeCluster) -> None:
    _require_unpaused(cluster)
    cluster.require_awake()


def _follow_cluster(cluster: KubeCluster, outcome: Outcome, timeout_s: float | None) -> None:
    """Wait for a change of the cluster. Without a timeout, only say that it is requested."""
    see = "see " + cluster.command_line(f"dwcp status {cluster.name}")
    if timeout_s is None:
        show(cluster.raw.get("status", {}), f"The change is requested: {see}.")
    else:
        _follow(cluster, f"dwcpclusters/{cluster.name}", "Progressing", outcome, timeout_s, see)


def _follow(
    cluster: KubeCluster, resource: str, kind: str, outcome: Outcome, timeout_s: float, see: str
) -> None:
    """Print each new message of the condition `kind`, and at the end the outcome."""
    deadline_s, last = time.monotonic() + timeout_s, ""
    with if_interrupted(f"The operator continues: {see}."):
        while time.monotonic() < deadline_s:
            raw = cluster.get(resource)
            if raw.get("status", {}).get("observedGeneration", 0) >= raw["metadata"]["generation"]:
                if (ending := outcome(raw)) is not None:
                    show(raw["status"], ending)
                    return
                step = condition(raw, kind)
                if step["message"] != last and step["reason"] != "Settled":
                    say(cell_text(last := step["message"]))
            time.sleep(POLL_S)
    raise KubeError(EXIT_REFUSED, f"not complete within {timeout_s:g} s. It continues: {see}")
