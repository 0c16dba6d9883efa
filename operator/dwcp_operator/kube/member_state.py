"""Reads a member's state from its Pod and its volume claim.

The planner knows nothing about Kubernetes. `member_state` translates Kubernetes objects into the
planner's terms, such as "running", "serving" and "volume absent".

A new replica's claim is marked as *blank* until the operator admits the replica to the cluster. A
blank claim holds no data and no votes, so it is safe to delete. `is_discarded` decides when to
delete such a claim.
"""

import math
import time
from collections.abc import Callable, Mapping
from dataclasses import replace
from datetime import datetime
from functools import partial
from typing import Any, Final, NamedTuple

from dwcp_operator.kube import sites
from dwcp_operator.kube.causes import condition_of
from dwcp_operator.kube.objects.names import Object
from dwcp_operator.kube.objects.pod import CONTAINER, SPEC_HASH, has_first_secrets
from dwcp_operator.kube.objects.storage import blank_generation
from dwcp_operator.kube.server.api import CLAIM, POD
from dwcp_operator.kube.snapshot import KubeSnapshot
from dwcp_operator.plan.observation import Cause, CauseReason, MemberObserved, NodeState, Volume
from dwcp_operator.resource.rules import size_bytes
from dwcp_runtime.net.addresses import join_address

GROWS_ONLINE_MS: Final = 180_000
"""How long we wait for a volume to grow before we restart its Pod.

Most drivers can expand a mounted volume, but the kubelet checks volumes only about once a minute.
"""
ENDED_PHASES: Final = frozenset({"Failed", "Succeeded"})
STARTING_MS: Final = 20_000
"""How long a new process may take to start answering requests."""
FORGET_S: Final = 3600.0
_ABOUT_THE_CLAIM: Final = (CauseReason.UNBOUND, CauseReason.MOUNT)

_Age = Callable[[str, str | None], int]
"""`Ages.age_ms` for one member."""


class _Sighting(NamedTuple):
    """Our last reading of a timestamp field.

    `began_s` is the timestamp, converted to our monotonic clock. `looked_s` is the time of the
    reading, on the same clock.
    """

    timestamp: str | None
    began_s: float
    looked_s: float


class Ages:
    """The ages of Kubernetes' timestamps, by this process's monotonic clock.

    Timestamps come from the clocks of other machines, and any wall clock can jump. So we compare a
    timestamp with our wall clock only when we first see it, and use the monotonic clock afterwards.

    That comparison can overestimate the age. Suppose that a timestamp looks 60 s old, but the field
    had a different value when we read it 5 s ago. The timestamp must have been set since then, so
    we take 5 s as its age.
    """

    def __init__(self) -> None:
        self._known: dict[tuple[str, str], _Sighting] = {}
        """The last reading, by member and field."""

    def age_ms(self, member: str, field: str, timestamp: str | None) -> int:
        """Milliseconds since a timestamp, or 0 if there is none."""
        now_s = time.monotonic()
        key = (member, field)
        if key not in self._known:
            self._forget_old(now_s)
        before, began_s, looked_s = self._known.get(key, _Sighting(None, now_s, -math.inf))
        if timestamp is None:
            began_s = now_s
        elif timestamp != before:
            age_s = max(0.0, time.time() - datetime.fromisoformat(timestamp).timestamp())
            began_s = max(looked_s, now_s - age_s)
        self._known[key] = _Sighting(timestamp, began_s, now_s)
        return int((now_s - began_s) * 1000)

    def _forget_old(self, now_s: float) -> None:
        self._known = {
            key: sighting
            for key, sighting in self._known.items()
            if now_s - sighting.looked_s < FORGET_S
        }


def pod_url(pod: Mapping[str, Any], port: int) -> str | None:
    """The URL of a port of this Pod, or None if the Pod has no address yet."""
    ip = pod.get("status", {}).get("podIP")
    return f"https://{join_address(ip, port)}" if ip else None


def has_ended(pod: Mapping[str, Any]) -> bool:
    """True if the Pod has ended for good, for example because it was evicted."""
    return pod.get("status", {}).get("phase") in ENDED_PHASES


def is_terminating(resource: Mapping[str, Any] | None) -> bool:
    """True for an object that is terminating."""
    return resource is not None and "deletionTimestamp" in resource["metadata"]


def container_status(pod: Mapping[str, Any], name: str) -> Mapping[str, Any]:
    """Return the status of the Pod's container with this name, or an empty dict."""
    statuses: list[Mapping[str, Any]] = pod.get("status", {}).get("containerStatuses") or []
    return next((status for status in statuses if status["name"] == name), {})


def container_exit(pod: Mapping[str, Any], name: str) -> Mapping[str, Any]:
    """The details of a container's exit. Empty if the container has not exited.

    The Pod's phase may not show the exit, because a sidecar can keep the Pod running.
    """
    ended: Mapping[str, Any] = container_status(pod, name).get("state", {}).get("terminated", {})
    return ended


def termination_message(pod: Mapping[str, Any], container: str) -> str:
    """The last termination message of a Pod's container."""
    for state in ("state", "lastState"):
        ended = container_status(pod, container).get(state, {}).get("terminated", {})
        if ended.get("message"):
            return str(ended["message"]).strip()[:1000]
    return ""


def is_discarded(snapshot: KubeSnapshot, name: str, node: NodeState | None = None) -> bool:
    """True if this replica's claim is blank and should be deleted.

    There are two reasons to delete a blank claim. Either the replica is no longer needed, or it
    needs a new claim with a different storage class, node or size.

    We avoid replacing a claim that could still work, because the new claim might get no volume.
    That can happen where PersistentVolumes are created by hand.
    """
    subject = snapshot.subject
    claim = snapshot.find(CLAIM, subject.claim(name))
    if claim is None or (generation := blank_generation(claim)) is None:
        return False
    # Keep the claim if this replica has ever been a member, or if we cannot tell. The "blank" mark
    # can be wrong: restoring the claim object from an old backup brings the mark back, even though
    # the volume now holds data.
    is_founded = (
        subject.present is not None
        or subject.is_adopted
        or bool(snapshot.status and snapshot.status.membership)
    )
    if is_founded and (subject.used is None or name in subject.used):
        return False
    # Replace the claim only if the cluster's spec has changed since the claim was created, or if
    # the node is gone or cordoned. Otherwise a new claim would be no better than this one.
    is_due = generation != str(snapshot.generation) or node in (NodeState.GONE, NodeState.CORDONED)
    is_outdated = is_due and _is_wrong(snapshot, name, claim)
    return is_outdated or name not in subject.everyone or is_terminating(claim)


def _is_wrong(snapshot: KubeSnapshot, name: str, claim: Mapping[str, Any]) -> bool:
    """True if the claim differs from spec.storage, or may be keeping the Pod from starting."""
    cause = snapshot.causes.get(name)
    wanted = snapshot.subject.cluster.spec.storage
    is_unbound = cause is not None and cause.reason is CauseReason.UNBOUND
    if is_unbound and wanted.storage_class_name is None:
        # The spec names no storage class, but the claim may still have a wrong class from an
        # earlier spec. The claim has no volume yet, so replacing it loses nothing.
        return True
    return (
        wanted.storage_class_name not in (None, claim["spec"].get("storageClassName"))
        or _storage(claim["spec"]["resources"]["requests"]) != size_bytes(wanted.size)
        or (cause is not None and _may_be_to_blame(cause))
    )


def _may_be_to_blame(cause: Cause) -> bool:
    if cause.reason is CauseReason.UNSCHEDULABLE:
        return True  # the volume may tie the Pod to a node or zone where it cannot run
    return cause.reason in _ABOUT_THE_CLAIM and not cause.may_pass


def member_state(snapshot: KubeSnapshot, name: str, ages: Ages, *, begun: bool) -> MemberObserved:
    """Describe a member's Pod and volume. `begun` is True if the cluster has been bootstrapped.

    While the Pod or the claim is terminating, we report one failed start (`attempts=1`). The
    planner then backs off instead of starting a second Pod.
    """
    if is_discarded(snapshot, name):
        return MemberObserved(name=name, volume=Volume.PRESENT, attempts=1)
    pod = snapshot.find(POD, name)
    claim = snapshot.find(CLAIM, snapshot.subject.claim(name))
    running = pod is not None and not is_terminating(pod) and not has_ended(pod)
    must_wait = (POD.kind, name) in snapshot.taken or is_terminating(pod) or is_terminating(claim)
    age_ms = partial(ages.age_ms, name)
    lost = claim is None or (is_terminating(claim) and begun)
    member = MemberObserved(
        name=name,
        volume=Volume.ABSENT if lost else Volume.PRESENT,
        running=running,
        endpoint=sites.client_url(snapshot, name),
        attempts=1 if must_wait else 0,
        cause=snapshot.causes.get(name),
    )
    member = _with_pod(member, pod or {}, age_ms)
    size = snapshot.subject.cluster.spec.storage.size
    member = _with_claim(member, claim or {}, pod or {}, age_ms, size)
    is_outdated = pod is not None and not begun and not has_first_secrets(snapshot.subject, pod)
    must_restart = is_outdated or sites.must_restart(snapshot, name)
    # `revision` is the hash of the Pod's template. "unknown" never equals the desired hash, so the
    # planner restarts the member.
    return replace(member, revision="unknown") if must_restart else member


def _with_pod(member: MemberObserved, pod: Object, age_ms: _Age) -> MemberObserved:
    """Add the state of the member's Pod. A terminating Pod does not count as running."""
    metadata = pod.get("metadata", {})
    ready = condition_of(pod, "Ready")
    if not member.running:
        deleted = metadata.get("deletionTimestamp")
        why = condition_of(pod, "DisruptionTarget")
        evicted = deleted is not None and why.get("reason") == "EvictionByEvictionAPI"
        member = replace(member, is_stopping=deleted is not None and not has_ended(pod))
        return replace(member, unready_for_ms=age_ms("pod", deleted), evicted=evicted)
    # If someone removed the annotation, report "unknown", so that the Pod still gets updated.
    revision = metadata.get("annotations", {}).get(SPEC_HASH) or "unknown"
    since_ms = age_ms("pod", ready.get("lastTransitionTime") or metadata.get("creationTimestamp"))
    if ready.get("status") == "True":
        return replace(member, revision=revision, serving=True, steady_for_ms=since_ms)
    is_starting = member.fault is None and _is_starting(pod, age_ms)
    return replace(member, revision=revision, unready_for_ms=since_ms, is_starting=is_starting)


def _is_starting(pod: Object, age_ms: _Age) -> bool:
    container = container_status(pod, CONTAINER)
    started = container.get("state", {}).get("running", {}).get("startedAt")
    if started and not container.get("restartCount"):
        return age_ms("started", started) < STARTING_MS
    return bool(pod.get("status", {}).get("phase") == "Pending")


def is_growing(claim: Object, size: str) -> bool:
    """True if the claim waits for more space, and the spec's `size` still asks for that."""
    requested_bytes, capacity_bytes = _sizes(claim)
    return 0 < capacity_bytes < requested_bytes <= (size_bytes(size) or 0)


def _sizes(claim: Object) -> tuple[int, int]:
    """The bytes that a claim has requested, and those that its volume has."""
    requests = claim.get("spec", {}).get("resources", {}).get("requests")
    return _storage(requests), _storage(claim.get("status", {}).get("capacity"))


def _with_claim(
    member: MemberObserved, claim: Object, pod: Object, age_ms: _Age, size: str
) -> MemberObserved:
    """Return `member` with the size of its volume and the progress of any resizing."""
    requested_bytes, capacity_bytes = _sizes(claim)
    if 0 < capacity_bytes < requested_bytes and not is_growing(claim, size):
        # The user asked for a larger volume, but lowered the size again before the volume grew.
        requested_bytes = capacity_bytes
    pending = condition_of(claim, "FileSystemResizePending")
    pod_age_ms = age_ms("created", pod.get("metadata", {}).get("creationTimestamp"))
    waits = pending.get("status") == "True"
    waited_ms = age_ms("pending", pending.get("lastTransitionTime"))
    return replace(
        member,
        volume_bytes=requested_bytes,
        growing=is_growing(claim, size),
        storage_class=claim.get("spec", {}).get("storageClassName"),
        # Restart only a Pod that is older than the pending resize, so that we restart only once.
        needs_restart=waits and GROWS_ONLINE_MS <= waited_ms < pod_age_ms,
    )


def _storage(amounts: Mapping[str, Any] | None) -> int:
    return size_bytes(str((amounts or {}).get("storage", ""))) or 0
