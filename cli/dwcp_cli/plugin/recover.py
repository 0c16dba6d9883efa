"""`kubectl dwcp recover`: asks the operator for a preview, shows it, and passes on the consent.

The command only edits the DWCPCluster and reads its status, so the user needs no permissions for
Pods, volumes or Secrets.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator

import click

from dwcp_cli.common.exit_codes import EXIT_REFUSED
from dwcp_cli.common.interrupt import if_interrupted, uninterrupted
from dwcp_cli.common.options import timeout_option
from dwcp_cli.common.output import RESULT, cell_text, say, show, warn
from dwcp_cli.plugin.cluster import KubeCluster, on_cluster
from dwcp_cli.plugin.kubectl import KubeError, Object
from dwcp_operator.cluster.changes import POLL_S, Resource
from dwcp_operator.cluster.freshness import why_stale
from dwcp_operator.resource.cluster import HAND_OVER_ANNOTATION, REMOVE_MEMBERS_ANNOTATION
from dwcp_operator.resource.recovery import RECOVER_ANNOTATION, RecoveryRequest, target_of


@click.command()
@on_cluster
@click.option(
    "--backup",
    metavar="NAME[/FILE]",
    default="",
    help="Take the data from this DWCPBackup: from its newest backup, or from FILE.",
)
@click.option(
    "--without",
    metavar="MEMBER",
    multiple=True,
    help="Don't read this member's volume. You can repeat this option.",
)
@click.option(
    "--accept-unproven",
    is_flag=True,
    help="Use the backup even if only former members have signed it.",
)
@click.option("--yes", is_flag=True, help="Accept the loss without asking.")
@timeout_option(1800.0, "How long to wait for the preview, and then for the new cluster.")
@RESULT
def recover(
    cluster: KubeCluster,
    backup: str,
    without: tuple[str, ...],
    *,
    accept_unproven: bool,
    yes: bool,
    timeout_s: float,
) -> None:
    """Recover a cluster that has lost its quorum for good, or whose data is inconsistent.

    Stops the members, reads their volumes, shows what would be lost, and asks. If you agree, a new
    cluster continues with the same name, Services and client keys, and the old volumes are kept.
    If not, the old members start again.
    """
    if not _is_committed(Resource(cluster.raw)):
        target = target_of(cluster.raw)
        if target is None:
            see = cluster.plugin_command("status")
            raise KubeError(EXIT_REFUSED, f"{cluster.name} has not started yet: see {see}")
        request = RecoveryRequest(target, backup, without, accept_unproven)
        with if_interrupted():
            try:
                _agree(cluster, request, timeout_s, yes=yes)
            except BaseException:
                _withdraw(cluster)
                raise
    with if_interrupted(f"The operator continues: see {cluster.plugin_command('status')}."):
        status = _finish(cluster, timeout_s)
    label = f"dwcp.dev/cluster-id={status['recoveredFrom']['clusterId']}"
    delete = cluster.command_line(f"delete pvc,secret -l {label}")
    text = (
        f"{cluster.name} is recovered. Restart the programs that mount a client's Secret.\n"
        f"The new genesis hash is {status['genesisHash']}.\n"
        "Keep it in a safe place: the old hash cannot restore this cluster's backups.\n"
        f"The old volumes are kept. When you no longer need them: {delete}"
    )
    show(status, text)


def _is_committed(now: Resource) -> bool:
    """True from the operator's commit point until the new cluster has a genesis."""
    if "recoveredFrom" not in now.status:
        return False
    is_switching = now.status.get("recovery", {}).get("phase") == "Switching"
    return is_switching or "genesisHash" not in now.status


def _agree(cluster: KubeCluster, request: RecoveryRequest, timeout_s: float, *, yes: bool) -> None:
    """Return once the operator has acted on the user's consent."""
    _clear_last_answer(cluster, timeout_s)
    _annotate(cluster, request.text)
    answers = _answers(cluster, request, timeout_s)
    shown = next((answer for answer in answers if "preview" in answer), None)
    if shown is None:
        return  # somebody else has accepted the loss
    click.echo(f"{cell_text(shown['message'])}.", err=True)
    if not yes:
        if not sys.stdin.isatty():
            raise KubeError(EXIT_REFUSED, "to accept this loss, run the command again with --yes")
        click.confirm("Accept this loss, and recover?", abort=True, err=True)
    _annotate(cluster, request.accepting(shown["preview"]))
    for answer in _answers(cluster, request, timeout_s):
        if answer.get("preview") not in (None, shown["preview"]):
            raise KubeError(EXIT_REFUSED, "the result has changed: run the command again to see it")


def _clear_last_answer(cluster: KubeCluster, timeout_s: float) -> None:
    """Wait until an earlier refusal or failure is gone, so that the operator decides again."""
    for now in _poll(cluster, timeout_s):
        answer = now.status.get("recovery")
        if answer is None:
            return
        if RECOVER_ANNOTATION in now.annotations:
            if answer["phase"] not in ("Refused", "Failed"):
                return
            _annotate(cluster, None)


def _answers(cluster: KubeCluster, request: RecoveryRequest, timeout_s: float) -> Iterator[Object]:
    """Yield `status.recovery` again and again, until the operator has passed its commit point."""
    for now in _poll(cluster, timeout_s):
        if _is_committed(now) or target_of(now.raw) != request.target:
            return
        if RecoveryRequest.of(now.annotations).text != request.text:
            problem = f"the annotation {RECOVER_ANNOTATION} was changed by somebody else"
            raise KubeError(EXIT_REFUSED, f"{problem}: run the command again")
        answer = now.status.get("recovery", {})
        if answer.get("request") != request.text:
            continue
        if answer["phase"] in ("Refused", "Failed"):
            raise KubeError(EXIT_REFUSED, cell_text(answer["message"]))
        yield answer


def _withdraw(cluster: KubeCluster) -> None:
    with uninterrupted():
        _annotate(cluster, None)
    if _is_committed(Resource(cluster.raw)):
        warn(f"the recovery has begun, and continues: see {cluster.plugin_command('status')}")
    else:
        click.echo("The request is withdrawn. The volumes are unchanged.", err=True)


def _finish(cluster: KubeCluster, timeout_s: float) -> Object:
    """Wait until the new cluster is ready, and return its status."""
    # These requests were meant for the old members, whose names the new members use again.
    obsolete = (RECOVER_ANNOTATION, REMOVE_MEMBERS_ANNOTATION, HAND_OVER_ANNOTATION)
    patch: Object = {"metadata": {"annotations": dict.fromkeys(obsolete)}}
    if cluster.raw["spec"].get("hibernate"):
        patch["spec"] = {"hibernate": False}
    cluster.patch(patch)
    states = _poll(cluster, timeout_s)
    return next(now.status for now in states if now.condition("Ready")["status"] == "True")


def _annotate(cluster: KubeCluster, value: str | None) -> None:
    cluster.patch({"metadata": {"annotations": {RECOVER_ANNOTATION: value}}})


def _poll(cluster: KubeCluster, timeout_s: float) -> Iterator[Resource]:
    """Yield the resource again and again, and report progress. Raises KubeError at the timeout."""
    deadline_s = time.monotonic() + timeout_s
    reported = _progress(Resource(cluster.raw))
    while time.monotonic() < deadline_s:
        raw = cluster.read()
        now = Resource(raw, why_stale(raw, cluster.kubectl.answered_at_s))
        yield now
        progress = _progress(now)
        if progress and progress != reported:
            reported = progress
            say(cell_text(progress))
        time.sleep(POLL_S)
    see = cluster.plugin_command("status")
    raise KubeError(EXIT_REFUSED, f"the operator was not done within {timeout_s:g} s: see {see}")


def _progress(now: Resource) -> str:
    if now.why_stale:
        return now.why_stale
    if answer := now.status.get("recovery"):
        return str(answer["message"]) if answer["phase"] == "Reading" else ""
    return now.condition("Ready")["message"]
