"""Chooses the volume of an earlier cluster from which a new one takes its first state.

Volumes are usually in different zones, so no Pod can mount them all. One Pod for each volume
verifies it and reports its last entry. The newest volume is then served like a backup. The Pods
stay until all members vote, so that a new operator makes the same choice.
"""

from __future__ import annotations

import json
import time
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Final

from dwcp.wire.quorum import quorum
from dwcp_operator.errors import ActionError
from dwcp_operator.kube.api import CONFIG_MAP, POD
from dwcp_operator.kube.causes import cause_of
from dwcp_operator.kube.member_state import (
    container_exit,
    has_ended,
    is_terminating,
    termination_message,
)
from dwcp_operator.kube.objects import backup
from dwcp_operator.kube.objects.names import Object
from dwcp_operator.kube.objects.pod import PodSettings
from dwcp_operator.kube.retained import records_in
from dwcp_operator.kube.snapshot import Snapshot
from dwcp_operator.kube.writer import Writer
from dwcp_operator.resource.cluster import BackupSource

PENDING_S_MAX: Final = 120.0
"""A Pod that has not started after this long is reported."""


@dataclass(frozen=True, slots=True, order=True)
class Reading:
    """What a volume proves. A greater one is the better source."""

    index: int
    documents: int
    claim: str
    genesis_hash: str


def newest(readings: list[Reading], genesis_hash: str | None) -> Reading | None:
    """The best volume with this genesis or, without a hash, with the genesis that most have."""
    # A member can put a valid cluster of its own on its volume, with any number of entries.
    if genesis_hash is None:
        counts = Counter(one.genesis_hash for one in readings)
        genesis_hash = next((h for h, count in counts.items() if 2 * count > len(readings)), None)
    return max((one for one in readings if one.genesis_hash == genesis_hash), default=None)


async def choose_source(
    writer: Writer, snapshot: Snapshot, settings: PodSettings
) -> BackupSource | None:
    """Read the volumes, and return the newest; None until all are read. Raises ActionError."""
    subject = snapshot.subject
    old = replace(subject, adopted_id=subject.recovered_from)
    if any((POD.kind, member) in snapshot.taken for member in snapshot.sources):
        return None  # an old member may still write to its volume
    records = records_in(await writer.api.get(CONFIG_MAP, old.namespace, old.genesis_map))
    last = snapshot.sources if records is None else [m.name for m in records[-1].members]
    claims = [old.claim(member) for member in last if member in snapshot.sources]
    readers = await _readers(writer, snapshot)
    pods = {}
    for claim in claims:
        name = subject.reader(claim)
        body = backup.reader_pod(subject, claim, settings)
        pods[claim] = readers.get(name) or await writer.create_pod(body)
    for claim, pod in pods.items():
        _check_started(subject.namespace, claim, pod)
        if not _is_read(pod) and (cause := await cause_of(writer.api, pod)) is not None:
            raise ActionError(f"{pod['metadata']['name']}: {cause.text}")
    if not all(map(_is_read, pods.values())):
        return None
    readings = [one for claim, pod in pods.items() if (one := _reading(claim, pod)) is not None]
    best = newest(readings, None if records is None else records[0].hash().hex())
    # Large volumes are the likeliest to fail. Without a quorum, all that are left may be outdated.
    usable = sum(best is not None and one.genesis_hash == best.genesis_hash for one in readings)
    needed = len(pods) if records is None else quorum(len(last), records[-1].trust)
    failed = {claim: pod for claim, pod in pods.items() if _reading(claim, pod) is None}
    if failed and usable < needed:
        raise ActionError(_failure(subject.namespace, failed))
    if best is None:
        raise ActionError(
            f"no volume proves the data of the cluster {old.cluster_id}: restore its volumes. To "
            "start without them, delete this resource and create it again"
        )
    loss = (
        f"recovered from the volume {best.claim}, which proves entries up to {best.index}; any "
        "later writes, and edits of documents that this volume lacks, are lost"
    )
    # Not validated, because users may not name another cluster's claim.
    return BackupSource.model_construct(
        claim=best.claim, genesis_hash=best.genesis_hash, accepted_loss=loss
    )


async def remove_readers(writer: Writer, snapshot: Snapshot) -> None:
    """Delete the Pods that have read the volumes. Raises ApiError."""
    for pod in (await _readers(writer, snapshot)).values():
        if not is_terminating(pod):
            await writer.delete(pod)


async def _readers(writer: Writer, snapshot: Snapshot) -> dict[str, Object]:
    subject = snapshot.subject
    pods = await writer.api.list(POD, subject.namespace, {backup.READER_LABEL: subject.name})
    return {pod["metadata"]["name"]: pod for pod in pods}


def _check_started(namespace: str, claim: str, pod: Object) -> None:
    created = datetime.fromisoformat(pod["metadata"]["creationTimestamp"])
    is_pending = pod.get("status", {}).get("phase", "Pending") == "Pending"
    if is_pending and time.time() - created.timestamp() > PENDING_S_MAX:
        raise ActionError(
            f"the Pod {pod['metadata']['name']} has not started, so the volume {claim} is not "
            f"read yet. To recover without it: {_leave_out(namespace, claim)}"
        )


def _is_read(pod: Object) -> bool:
    return has_ended(pod) or bool(container_exit(pod, backup.CONTAINER))


def _reading(claim: str, pod: Object) -> Reading | None:
    if container_exit(pod, backup.CONTAINER).get("exitCode") != 0:
        return None
    try:
        row = json.loads(termination_message(pod, backup.CONTAINER))
        return Reading(int(row["index"]), int(row["documents"]), claim, str(row["genesis"]))
    except (KeyError, TypeError, ValueError):
        return None


def _failure(namespace: str, failed: Mapping[str, Object]) -> str:
    claims, first = " ".join(failed), next(iter(failed.values()))
    names = " ".join(pod["metadata"]["name"] for pod in failed.values())
    why = termination_message(first, backup.CONTAINER) or first["status"].get("message")
    why = why or container_exit(first, backup.CONTAINER).get("reason", "no reason was given")
    return (
        f"volumes that may have the newest data cannot be read: {claims} ({why}). To try again: "
        f"`kubectl delete pod {names} -n {namespace}`. To recover without them: "
        f"{_leave_out(namespace, claims)}"
    )


def _leave_out(namespace: str, claims: str) -> str:
    return f"`kubectl label pvc {claims} -n {namespace} dwcp.dev/cluster-`"
