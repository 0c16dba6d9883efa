"""Finds out which cluster a resource stands for: a new one, or one that was retained.

The decision (plan/adoption.py) has no place of its own. Each object of a resource has labels that
repeat it, so the first object that is created settles it, and neither the loss of the status nor a
crash can change it.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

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
)
from dwcp_operator.kube.objects.storage import copy_patch, is_original, is_unused
from dwcp_operator.plan.adoption import TAG_LENGTH, Doubt, NewResource, Retained, decide
from dwcp_operator.plan.history import VerifiedHistory
from dwcp_operator.resource.cluster import BOOTSTRAP_ANNOTATION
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
    """True for an object that nobody controls, and that is not being deleted."""
    return controller_of(resource) is None and "deletionTimestamp" not in resource["metadata"]


# --- which cluster -------------------------------------------------------------------------------


def id_in(status: Mapping[str, Any]) -> str | None:
    """The id of the objects, by a status. A site's objects are older than the cluster's id."""
    own: str | None = (status.get("policy") or {}).get("siteId") or status.get("clusterId")
    return own


async def identify(
    api: KubeApi, raw: Object, subject: Subject, objects: Sequence[Object]
) -> Subject:
    """The subject with its cluster's id. `objects` are all that have the cluster's label.

    Raises ApiError, and UndecidedError if the user has to decide.
    """
    own = replace(subject, adopted_id=None)
    status = raw.get("status") or {}
    settled = Counter(
        (cluster_id, label(one, RECOVERED_LABEL))
        for one in objects
        if (cluster_id := label(one, CLUSTER_ID_LABEL))
        and (controller_of(one) == own.uid or cluster_id == own.cluster_id)
    )
    if settled:  # if somebody has changed labels, the status or the majority is right
        best = max(settled, key=lambda ids: (ids[0] == id_in(status), settled[ids]))
        return bound(subject, *best)
    if subject.cluster_id == own.cluster_id and status.get("genesisHash"):
        return own
    # Secrets are not listed, but this one has a known name, and may be restored before the claims.
    secret = await api.get(
        SECRET, own.namespace, own.client_secret(own.cluster.spec.client_names[0])
    )
    if secret is not None and label(secret, CLUSTER_LABEL) == own.name:
        objects = [*objects, secret]
    # Objects with another controller are about to be deleted, as spec.storage.reclaim asked.
    groups: dict[str, list[Object]] = defaultdict(list)
    for one in filter(is_left, objects):
        groups[label(one, CLUSTER_ID_LABEL) or ""].append(one)
    if subject.cluster_id != own.cluster_id:
        groups.setdefault(subject.cluster_id, [])  # only the status remembers it
    groups.pop("", None)
    described = [
        await _describe(api, replace(own, adopted_id=cluster_id), groups[cluster_id])
        for cluster_id in sorted(groups)
    ]
    start = decide(_new_resource(raw, own), [one for one in described if one is not None])
    if isinstance(start, Doubt):
        raise UndecidedError(start.message)
    return bound(subject, start.adopted_id or own.cluster_id, start.recovered_from)


def bound(subject: Subject, cluster_id: str, recovered_from: str | None) -> Subject:
    """The subject with this cluster's id."""
    if cluster_id != subject.cluster_id:  # the status was restored, and is about another cluster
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
    """What is left of a cluster, or None if it ended before it could store anything."""
    claims = [one for one in objects if one["kind"] == CLAIM.kind]
    kept = await api.get(CONFIG_MAP, old.namespace, old.genesis_map)
    if kept is None and claims and all(map(is_unused, claims)):
        return None
    volumes = member_claims(old, claims)
    originals = frozenset(name for name, claim in volumes.items() if is_original(old, claim))
    retained = Retained(
        cluster_id=old.cluster_id,
        originals=originals,
        copies=frozenset(volumes) - originals,
        lacks_backup=old.cluster.spec.site is not None and old.cluster.spec.restore is None,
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
    first_key = old.client_key_secret(old.cluster.spec.client_names[0])
    for name in (first_key, *([old.site_secret] if last.has_sites else [])):
        if not obstacle and await api.get(SECRET, old.namespace, name) is None:
            obstacle = f"the Secret {name} is missing"
    if foreign := sorted(name for name in volumes if not old.has_named(name)):
        obstacle = f"spec.site.name is not that of its member {foreign[0]}"
    names = (member.name for member in last.members)
    return replace(
        retained,
        members=tuple(names if foreign else filter(old.has_named, names)),
        # The other sites have the quorum that replaces a site's lost members.
        quorum=0 if last.has_sites else quorum(len(last.members), last.trust),
        obstacle=obstacle,
        has_lost_history=_has_lost_history(kept),
        has_other_backup=genesis.backup_of(old)
        not in (b"", secrets.data_of(kept).get(genesis.BACKUP)),
    )


def _has_lost_history(kept: Object) -> bool:
    try:
        return msgspec.json.decode(genesis.history_in(kept) or b"", type=VerifiedHistory).went_back
    except msgspec.DecodeError:
        return False  # after the adoption, the status reports a damaged file


def member_claims(old: Subject, claims: Sequence[Object]) -> dict[str, Object]:
    """The claims that have the id of this cluster and the names that it gave them, by member."""
    by_member = ((label(claim, MEMBER_LABEL) or "", claim) for claim in claims)
    return {
        member: claim
        for member, claim in by_member
        if label(claim, CLUSTER_ID_LABEL) == old.cluster_id
        and claim["metadata"]["name"] == old.claim(member)
    }


async def check_format(api: KubeApi, raw: Object) -> None:
    """Raise UnreadableError if the resource's cluster has another state format. Raises ApiError.

    Call it before the spec is validated. Otherwise the user would be told to correct the spec,
    which would not help.
    """
    metadata = raw["metadata"]
    cluster_id = id_in(raw.get("status") or {}) or metadata["uid"].replace("-", "")
    name = genesis_map_name(metadata["name"], cluster_id)
    if _has_other_format(await api.get(CONFIG_MAP, metadata["namespace"], name)):
        raise UnreadableError(OTHER_FORMAT)


def _has_other_format(kept: Object | None) -> bool:
    return kept is not None and has_other_format(secrets.data_of(kept).get(genesis.RECORD, b""))


def records_in(kept: Object | None) -> list[EpochRecord] | None:
    """The records in a genesis ConfigMap, not verified yet; None if they cannot be read."""
    data = {} if kept is None else secrets.data_of(kept)
    try:
        later = read_records(data[genesis.RECORDS]) if genesis.RECORDS in data else ()
        return [decode_genesis(data[genesis.RECORD]).record, *(one.record for one in later)]
    except (KeyError, msgspec.DecodeError):
        return None


def _difference(old: Subject, record: EpochRecord) -> str:
    """A setting that cannot change, and that differs between the record and the resource."""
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
    """Warnings about copies that arrive after this resource has settled on a cluster."""
    if pods := " ".join(one["metadata"]["name"] for one in leftovers if is_being_restored(one)):
        message = (
            "Velero has not restored the files of all volumes yet. If its restore has failed: "
            f"`kubectl delete pod {pods} -n {subject.namespace}`"
        )
        yield Concern(EventReason.RETAINED_VOLUMES, "Waiting for Velero", message)
    resource = _new_resource(raw, subject)
    created = raw["metadata"].get("creationTimestamp", "")
    copies = [claim for claim in claims if not is_original(subject, claim)]
    again = "delete this resource and create it again: its status then says how"
    if subject.cluster.spec.storage.reclaim == "Delete":
        again = f"set spec.storage.reclaim to Retain to keep the present volumes, {again}"
    if members := sorted(member_claims(subject, copies).keys() & {*subject.members}):
        message = (
            f"the volumes of {', '.join(members)} are copies and count as lost, because they may "
            f"have forgotten votes. If no quorum is left, you can recover their data: {again}"
        )
        yield Concern(EventReason.RETAINED_VOLUMES, "Copied volumes unused", message)
    late = {
        (label(claim, CLUSTER_ID_LABEL) or "")[:TAG_LENGTH]
        for claim in copies
        if label(claim, CLUSTER_ID_LABEL) not in (subject.cluster_id, subject.recovered_from)
        and not is_unused(claim)
        and claim["metadata"].get("creationTimestamp", "") >= created
    }
    if late and not resource.choice:
        message = (
            f"volumes of the earlier cluster {', '.join(sorted(late))} were restored after this "
            f"one had started without their data. To use them, {again}. To keep this cluster: "
            f"{resource.command('new')}"
        )
        yield Concern(EventReason.RETAINED_VOLUMES, "Copied volumes unused", message)


# --- objects without an owner --------------------------------------------------------------------


def _mounted(pod: Object) -> set[str]:
    claims = (one.get("persistentVolumeClaim") for one in pod["spec"].get("volumes", ()))
    return {claim["claimName"] for claim in claims if claim}


def refilled_by(resource: Object) -> set[str]:
    """The claims into which Velero writes, or has written, a backup's files through this Pod.

    It does that even if they are the originals, which then keep their UIDs and lose their votes.
    """
    if resource["kind"] != POD.kind or not (label(resource, RESTORED_LABEL) and is_left(resource)):
        return set()
    names = {one["name"] for one in resource["spec"].get("initContainers", ())}
    return _mounted(resource) if RESTORING_CONTAINER in names else set()


def is_being_restored(resource: Object) -> bool:
    """True for a Pod whose deletion would abort the restore of its volume's files."""
    is_pending = resource.get("status", {}).get("phase", "Pending") == "Pending"
    return is_pending and bool(refilled_by(resource))


def mark_refilled(objects: Sequence[Object]) -> None:
    """Make the refilled claims among these objects count as copies. takeover.py stores that."""
    names = {name for one in objects for name in refilled_by(one)}
    for one in objects:
        is_refilled = one["kind"] == CLAIM.kind and one["metadata"]["name"] in names
        if is_refilled and (patch := copy_patch(one)) is not None:
            one["metadata"]["annotations"] |= patch["metadata"]["annotations"]


def runs_on_a_copy(subject: Subject, pod: Object, objects: Sequence[Object]) -> bool:
    """True for a member's Pod that a backup tool has created, or whose claim is a copy."""
    claims = (one for one in objects if one["kind"] == CLAIM.kind)
    originals = {claim["metadata"]["name"] for claim in claims if is_original(subject, claim)}
    return label(pod, RESTORED_LABEL) is not None or not _mounted(pod) & originals


def is_leftover(subject: Subject, resource: Object) -> bool:
    """True for an object of an earlier resource with this name that needs an owner or must go."""
    is_named = subject.name in (label(resource, CLUSTER_LABEL), label(resource, RESTORE_LABEL))
    is_ours = label(resource, CLUSTER_ID_LABEL) == subject.cluster_id
    is_kept = resource["kind"] == CLAIM.kind or (
        is_ours and (resource["kind"], resource["metadata"]["name"]) in subject.kept
    )
    has_id = label(resource, CLUSTER_ID_LABEL) or label(resource, RESTORE_LABEL)
    return bool(has_id) and is_named and is_left(resource) and not is_kept
