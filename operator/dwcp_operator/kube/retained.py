"""Finds out whether a DWCPCluster starts a new cluster, or continues an earlier one.

A cluster's volumes and private keys can outlive its DWCPCluster resource. They can also be restored
by a backup tool such as Velero. A new resource with the same name then has three options:

- It adopts the earlier cluster, which continues with the same id on the same volumes.
- It recovers the data into a new cluster.
- It starts an empty cluster.

A member may continue only on its original volume. A copy of the volume, such as a restored backup,
may lack the member's latest votes, so the member could vote twice.

This module collects the facts, and plan/adoption.py chooses the option. The operator stores that
decision in the labels of every object that it creates for the resource. As soon as one such object
exists, the decision survives a crash of the operator and the loss of the resource's status.

A `Subject` is the resource together with that decision. A cluster can span several *sites*, each
with its own operator and its own resource.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final, NamedTuple

import msgspec

from dwcp.wire.epoch_chain import read_records
from dwcp.wire.quorum import quorum
from dwcp.wire.records import OTHER_FORMAT, EpochRecord, decode_genesis, has_other_format
from dwcp_operator.errors import UndecidedError, UnreadableError
from dwcp_operator.kube.api import CLAIM, CONFIG_MAP, POD, SECRET, KubeApi
from dwcp_operator.kube.objects import genesis, secrets
from dwcp_operator.kube.objects.backup import RESTORE_LABEL
from dwcp_operator.kube.objects.names import (
    CLUSTER_ID_LABEL,
    CLUSTER_LABEL,
    MEMBER_LABEL,
    RECOVERED_LABEL,
    RESTORED_LABEL,
    Object,
    Subject,
    genesis_map_name,
    successor_id,
)
from dwcp_operator.kube.objects.storage import copy_patch, is_original, is_replaced, is_unused
from dwcp_operator.plan.adoption import TAG_LENGTH, Doubt, NewResource, Retained, decide
from dwcp_operator.plan.history import VerifiedHistory
from dwcp_operator.resource.cluster import BOOTSTRAP_ANNOTATION
from dwcp_operator.resource.recovery import RecoverySource
from dwcp_operator.status.concerns import Concern
from dwcp_operator.status.events import EventReason

RESTORING_CONTAINER: Final = "restore-wait"
"""Velero fills a Pod's volumes while this init container runs."""


def label(resource: Mapping[str, Any], name: str) -> str | None:
    """The value of a label."""
    value: str | None = (resource["metadata"].get("labels") or {}).get(name)
    return value


def controller_of(resource: Mapping[str, Any]) -> str | None:
    """The UID of the object's controller."""
    owners = resource["metadata"].get("ownerReferences") or ()
    return next((owner["uid"] for owner in owners if owner.get("controller")), None)


def is_left(resource: Mapping[str, Any]) -> bool:
    """True if the object was left behind: it has no controller, and is not being deleted."""
    return controller_of(resource) is None and "deletionTimestamp" not in resource["metadata"]


# --- which cluster -------------------------------------------------------------------------------


class _Decision(NamedTuple):
    """The decision, as stored in an object's labels."""

    cluster_id: str
    recovered_from: str | None


def id_in(status: Mapping[str, Any]) -> str | None:
    """Read the value for the cluster-id label from a DWCPCluster's status."""
    # A site creates its objects before it learns the cluster's id, so it labels them with `siteId`.
    policy = status.get("policy") or {}
    cluster_id: str | None = policy.get("siteId") or status.get("clusterId")
    return cluster_id


def accepted_source(raw: Mapping[str, Any]) -> RecoverySource | None:
    """The last recovery that was accepted for this resource, according to its status."""
    stored = (raw.get("status") or {}).get("recoveredFrom")
    if stored is None:
        return None
    source = RecoverySource.from_any_release(stored)
    # A backup tool may have copied the status from an earlier resource.
    is_ours = source.successor_id == successor_id(raw["metadata"]["uid"], source.cluster_id)
    return source if is_ours else None


async def identify(
    api: KubeApi, raw: Object, subject: Subject, objects: Sequence[Object]
) -> Subject:
    """Decide which cluster the resource stands for, and return `subject` with that cluster's id.

    `objects` are the Kubernetes objects that are labelled with the resource's name.

    Raises ApiError, and UndecidedError if the user has to decide.
    """
    own = replace(subject, adopted_id=None)
    status = raw.get("status") or {}
    decisions: Counter[_Decision] = Counter()
    for resource in objects:
        if is_replaced(resource):
            continue
        cluster_id = label(resource, CLUSTER_ID_LABEL)
        if cluster_id and (controller_of(resource) == own.uid or cluster_id == own.cluster_id):
            decisions[_Decision(cluster_id, label(resource, RECOVERED_LABEL))] += 1
    if decisions:
        # The labels disagree only if somebody has edited them. Prefer the decision that matches the
        # resource's status. If none matches, take the most common decision.
        best = max(decisions, key=lambda ids: (ids.cluster_id == id_in(status), decisions[ids]))
        return bound(subject, best.cluster_id, best.recovered_from)
    if subject.cluster_id == own.cluster_id and status.get("genesisHash"):
        return own
    # A backup tool may restore Secrets before volume claims, so a Secret may be the only sign of an
    # earlier cluster. We have no permission to list Secrets, so we fetch one whose name we know:
    # the Secret of the first client in the spec.
    first_client = own.cluster.spec.client_names[0]
    secret = await api.get(SECRET, own.namespace, own.client_secret(first_client))
    if secret is not None and label(secret, CLUSTER_LABEL) == own.name:
        objects = [*objects, secret]
    # Skip objects that still have a controller. They belong to a deleted resource, and Kubernetes
    # is about to delete them too.
    groups: dict[str, list[Object]] = defaultdict(list)
    for resource in filter(is_left, objects):
        groups[label(resource, CLUSTER_ID_LABEL) or ""].append(resource)
    if subject.cluster_id != own.cluster_id:
        # The status names an earlier cluster. Consider that cluster even if it has left no objects.
        groups.setdefault(subject.cluster_id, [])
    groups.pop("", None)
    described = [
        await _describe(api, replace(own, adopted_id=cluster_id), groups[cluster_id])
        for cluster_id in sorted(groups)
    ]
    candidates = [cluster for cluster in described if cluster is not None]
    start = decide(_new_resource(raw, own), candidates)
    if isinstance(start, Doubt):
        raise UndecidedError(start.message)
    return bound(subject, start.adopted_id or own.cluster_id, start.recovered_from)


def bound(subject: Subject, cluster_id: str, recovered_from: str | None) -> Subject:
    """Return a copy of `subject` with the given decision."""
    # A status that was restored from a backup may describe another cluster. Forget its members.
    if cluster_id != subject.cluster_id:
        subject = replace(subject, present=None, joining=())
    adopted_id = None if cluster_id == subject.uid.replace("-", "") else cluster_id
    return replace(subject, adopted_id=adopted_id, recovered_from=recovered_from)


def _new_resource(raw: Object, subject: Subject) -> NewResource:
    return NewResource(
        namespace=subject.namespace,
        name=subject.name,
        uid=subject.uid,
        answer=subject.cluster.metadata.annotations.get(BOOTSTRAP_ANNOTATION, ""),
        has_backup=subject.cluster.spec.restore is not None,
        is_restored=label(raw, RESTORED_LABEL) is not None,
    )


async def _describe(api: KubeApi, old: Subject, objects: Sequence[Object]) -> Retained | None:
    """Describe what remains of an earlier cluster. Returns None if it never stored any data."""
    claims = [resource for resource in objects if resource["kind"] == CLAIM.kind]
    kept = await api.get(CONFIG_MAP, old.namespace, old.genesis_map)
    if kept is None and claims and all(map(is_unused, claims)):
        return None
    volumes = member_claims(old, claims)
    originals = frozenset(name for name, claim in volumes.items() if is_original(old, claim))
    retained = Retained(
        cluster_id=old.cluster_id,
        originals=originals,
        copies=frozenset(volumes) - originals,
        is_site=old.cluster.spec.site is not None,
        recovered_from=next((label(claim, RECOVERED_LABEL) for claim in claims), None),
    )
    if _has_other_format(kept):
        return replace(retained, obstacle=OTHER_FORMAT, has_other_format=True)
    records = records_in(kept)
    if kept is None or records is None:
        problem = f"the ConfigMap {old.genesis_map} is missing or unreadable"
        return replace(retained, obstacle=problem)
    last = records[-1]
    obstacle = _difference(old, last)
    needed_secrets = [old.client_key_secret(old.cluster.spec.client_names[0])]
    if last.has_sites:
        needed_secrets.append(old.site_secret)
    for name in needed_secrets:
        if not obstacle and await api.get(SECRET, old.namespace, name) is None:
            obstacle = f"the Secret {name} is missing"
    if foreign := sorted(name for name in volumes if not old.has_named(name)):
        obstacle = f"spec.site.name does not match the site of its member {foreign[0]}"
    names = (member.name for member in last.members)
    if any(map(is_replaced, claims)):
        obstacle = "a recovery has replaced it"
    history = verified_history(kept)
    original_backup = secrets.data_of(kept).get(genesis.BACKUP)
    return replace(
        retained,
        members=tuple(names if foreign else filter(old.has_named, names)),
        # A site needs no quorum of its own: the other sites can replace its lost members.
        quorum=0 if last.has_sites else quorum(len(last.members), last.trust),
        obstacle=obstacle,
        has_lost_history=history is not None and history.went_back,
        has_other_backup=genesis.backup_of(old) not in (b"", original_backup),
    )


def verified_history(kept: Object | None) -> VerifiedHistory | None:
    """The highest position that the operator has verified, from the cluster's ConfigMap."""
    try:
        return msgspec.json.decode(genesis.history_in(kept) or b"", type=VerifiedHistory)
    except msgspec.DecodeError:
        return None  # the cluster's status reports a damaged history


def member_claims(old: Subject, claims: Sequence[Object]) -> dict[str, Object]:
    """This cluster's claims, by member. Both the id label and the claim's name must match."""
    by_member = ((label(claim, MEMBER_LABEL) or "", claim) for claim in claims)
    return {
        member: claim
        for member, claim in by_member
        if label(claim, CLUSTER_ID_LABEL) == old.cluster_id
        and claim["metadata"]["name"] == old.claim(member)
    }


async def check_format(api: KubeApi, raw: Object) -> None:
    """Raise UnreadableError if the cluster's state was stored in an incompatible format.

    Call this before validating the spec, so that the user is not asked to fix the spec of a cluster
    that cannot run anyway. Also raises ApiError.
    """
    metadata = raw["metadata"]
    cluster_id = id_in(raw.get("status") or {}) or metadata["uid"].replace("-", "")
    name = genesis_map_name(metadata["name"], cluster_id)
    if _has_other_format(await api.get(CONFIG_MAP, metadata["namespace"], name)):
        raise UnreadableError(OTHER_FORMAT)


def _has_other_format(kept: Object | None) -> bool:
    return kept is not None and has_other_format(secrets.data_of(kept).get(genesis.RECORD, b""))


def records_in(kept: Object | None) -> list[EpochRecord] | None:
    """The cluster's membership records from its ConfigMap, unverified. None if unreadable."""
    data = {} if kept is None else secrets.data_of(kept)
    try:
        later = read_records(data[genesis.RECORDS]) if genesis.RECORDS in data else ()
        return [decode_genesis(data[genesis.RECORD]).record, *(signed.record for signed in later)]
    except (KeyError, msgspec.DecodeError):
        return None


def _difference(old: Subject, record: EpochRecord) -> str:
    """Explain why the new resource does not fit the old cluster's configuration in `record`.

    Only settings that cannot be changed are compared. Returns "" if they match.
    """
    spec = old.cluster.spec
    if record.has_sites:
        return "" if spec.site else "it has sites, so it needs spec.site"
    if record.namespace != old.namespace:
        return f"it belongs to the namespace {record.namespace}"
    if record.trust != spec.trust:
        return f"its spec.trust was {record.trust}"
    if all(client.name != spec.client_names[0] for client in record.clients):
        return f"it has no client {spec.client_names[0]}, which is the first of spec.clients"
    return ""


def concerns(
    raw: Object, subject: Subject, claims: Sequence[Object], leftovers: Sequence[Object]
) -> Iterator[Concern]:
    """Warn about unfinished restores, and about restored volumes that the cluster does not use."""
    pods = " ".join(pod["metadata"]["name"] for pod in leftovers if is_being_restored(pod))
    if pods:
        message = (
            "Velero has not restored the files of all volumes yet. If its restore has failed: "
            f"`kubectl delete pod {pods} -n {subject.namespace}`"
        )
        yield Concern(EventReason.RETAINED_VOLUMES, "Waiting for Velero", message)
    resource = _new_resource(raw, subject)
    created = raw["metadata"].get("creationTimestamp", "")
    copies = [claim for claim in claims if not is_original(subject, claim)]
    again = "delete this resource and create it again: its status will show the next steps"
    if subject.cluster.spec.storage.reclaim == "Delete":
        again = f"set spec.storage.reclaim to Retain to keep the current volumes, {again}"
    recover = f"`kubectl dwcp recover {subject.name} -n {subject.namespace}`"
    if members := sorted(member_claims(subject, copies).keys() & {*subject.members}):
        message = (
            f"the volumes of {', '.join(members)} are copies and count as lost, because they may "
            f"have forgotten votes. If no quorum is left, you can recover their data: {recover}"
        )
        yield Concern(EventReason.RETAINED_VOLUMES, "Copied volumes unused", message)
    late = {
        (label(claim, CLUSTER_ID_LABEL) or "")[:TAG_LENGTH]
        for claim in copies
        if label(claim, CLUSTER_ID_LABEL) not in (subject.cluster_id, subject.recovered_from)
        and not is_unused(claim)
        and not is_replaced(claim)
        and claim["metadata"].get("creationTimestamp", "") >= created
    }
    if late and not resource.choice:
        message = (
            f"volumes of the earlier cluster {', '.join(sorted(late))} were restored after the "
            f"current cluster had started. To use the restored data, {again}. "
            f"To keep this cluster: {resource.command('new')}"
        )
        yield Concern(EventReason.RETAINED_VOLUMES, "Copied volumes unused", message)


# --- objects without an owner --------------------------------------------------------------------


def _mounted(pod: Object) -> set[str]:
    claims = (volume.get("persistentVolumeClaim") for volume in pod["spec"].get("volumes", ()))
    return {claim["claimName"] for claim in claims if claim}


def refilled_by(resource: Object) -> set[str]:
    """If Velero uses this Pod to restore files, return the names of the Pod's claims.

    Velero may overwrite an original volume with older files, which erases the member's latest
    votes. The volume's claim does not reveal this, because the claim keeps its UID.
    """
    if resource["kind"] != POD.kind or not (label(resource, RESTORED_LABEL) and is_left(resource)):
        return set()
    names = {container["name"] for container in resource["spec"].get("initContainers", ())}
    return _mounted(resource) if RESTORING_CONTAINER in names else set()


def is_being_restored(resource: Object) -> bool:
    """True if Velero is still restoring files through this Pod, so we must not delete it."""
    is_pending = resource.get("status", {}).get("phase", "Pending") == "Pending"
    return is_pending and bool(refilled_by(resource))


def mark_refilled(objects: Sequence[Object]) -> None:
    """If Velero has overwritten a claim, mark that claim as a copy.

    This changes only `objects`. takeover.py writes the mark to Kubernetes.
    """
    names = {name for resource in objects for name in refilled_by(resource)}
    for resource in objects:
        is_refilled = resource["kind"] == CLAIM.kind and resource["metadata"]["name"] in names
        if is_refilled and (patch := copy_patch(resource)) is not None:
            resource["metadata"]["annotations"] |= patch["metadata"]["annotations"]


def runs_on_a_copy(subject: Subject, pod: Object, objects: Sequence[Object]) -> bool:
    """True if a backup tool has created this member's Pod, or if the Pod's claim is a copy."""
    claims = (resource for resource in objects if resource["kind"] == CLAIM.kind)
    originals = {claim["metadata"]["name"] for claim in claims if is_original(subject, claim)}
    return label(pod, RESTORED_LABEL) is not None or not _mounted(pod) & originals


def is_leftover(subject: Subject, resource: Object) -> bool:
    """True if an earlier resource left this object behind, and we must adopt or delete it."""
    is_named = subject.name in (label(resource, CLUSTER_LABEL), label(resource, RESTORE_LABEL))
    is_ours = label(resource, CLUSTER_ID_LABEL) == subject.cluster_id
    is_kept = resource["kind"] == CLAIM.kind or (
        is_ours and (resource["kind"], resource["metadata"]["name"]) in subject.kept
    )
    has_id = label(resource, CLUSTER_ID_LABEL) or label(resource, RESTORE_LABEL)
    return bool(has_id) and is_named and is_left(resource) and not is_kept
