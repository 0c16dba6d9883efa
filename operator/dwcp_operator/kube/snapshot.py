"""A snapshot of one cluster's objects on the API server."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache, cached_property
from pathlib import Path
from typing import Any, Final

from pydantic import ValidationError

from dwcp_operator.errors import UnreadableError
from dwcp_operator.kube import retained
from dwcp_operator.kube.api import (
    ACCOUNT,
    BUDGET,
    CERTIFICATE,
    CLAIM,
    CLUSTER,
    CONFIG_MAP,
    DEPLOYMENT,
    POD,
    POD_MONITOR,
    POLICY,
    PROMETHEUS_RULE,
    SECRET,
    SERVICE,
    Kind,
    KubeApi,
)
from dwcp_operator.kube.objects.names import (
    CLUSTER_ID_LABEL,
    CLUSTER_LABEL,
    DEFAULT_DOMAIN,
    Object,
    Subject,
)
from dwcp_operator.kube.objects.storage import is_original, is_stamped
from dwcp_operator.plan.observation import Cause
from dwcp_operator.resource.access import Tls
from dwcp_operator.resource.cluster import ClusterStatus, DWCPCluster
from dwcp_operator.resource.manifest import first_problem
from dwcp_operator.resource.rules import amount
from dwcp_operator.status.concerns import Concern

Key = tuple[str, str]
"""Kind and name."""

_LISTED = (POD, CLAIM, SERVICE, ACCOUNT, BUDGET, POLICY)


_SEARCH: Final = re.compile(r"^search\s+[^.\s]+\.svc\.(\S+?)\.?\s+svc\.\1\.?(\s|$)", re.MULTILINE)
"""The kubelet starts a Pod's search list with NAMESPACE.svc.DOMAIN and svc.DOMAIN."""


@dataclass(frozen=True)
class KubeSnapshot:
    """The resource and its objects, without those of other owners that have the same names.

    `raw` is the resource as it was read. A status is written back with its resourceVersion.
    """

    subject: Subject
    raw: Object
    objects: Mapping[Key, Object]
    taken: frozenset[Key]
    """Names that we need and that belong to something else."""
    given: Mapping[str, Object] = field(default_factory=dict)
    """Secrets of the user's that the resource names."""
    leftovers: tuple[Object, ...] = ()
    """Objects of an earlier resource with this name that have lost their owner."""
    sources: frozenset[str] = frozenset()
    """The members of the cluster that this one is recovered from, if their claims exist."""
    concerns: tuple[Concern, ...] = ()
    causes: Mapping[str, Cause] = field(default_factory=dict)
    """Why Pods do not run, by their names."""

    def find(self, kind: Kind, name: str) -> Object | None:
        """An object of this cluster."""
        return self.objects.get((kind.kind, name))

    def with_object(self, written: Object) -> KubeSnapshot:
        """The snapshot with an object that we have just written."""
        return replace(self, objects={**self.objects, _key(written): written})

    def without_object(self, deleted: Object) -> KubeSnapshot:
        """The snapshot without an object that we have just deleted."""
        return replace(self, objects={k: o for k, o in self.objects.items() if k != _key(deleted)})

    @property
    def orphans(self) -> tuple[str, ...]:
        """Member Pods that belong to neither current nor joining members.

        Terminating Pods are left out, because on a lost node they never disappear.
        """
        known = {*self.subject.everyone, self.subject.restore_name}
        return tuple(
            sorted(
                name
                for (kind, name), resource in self.objects.items()
                if kind == POD.kind
                and name not in known
                and "deletionTimestamp" not in resource["metadata"]
            )
        )

    @property
    def retained(self) -> dict[str, str]:
        """The claims of replicas that are neither members nor joining, by the replica's name."""
        names = sorted(name for kind, name in (*self.objects, *self.taken) if kind == CLAIM.kind)
        subject = self.subject
        end = self.subject.claim("")
        claims = {name.removesuffix(end): name for name in names if name.endswith(end)}
        return {member: name for member, name in claims.items() if member not in subject.everyone}

    @property
    def generation(self) -> int:
        """The generation of the spec that was read."""
        return self.subject.cluster.metadata.generation

    @cached_property
    def status(self) -> ClusterStatus | None:
        """The last written status, or None if it is missing, unreadable or another cluster's."""
        try:
            status = ClusterStatus.model_validate(self.raw.get("status"))
        except ValidationError:
            return None
        is_ours = retained.id_in(self.raw["status"]) in (None, self.subject.cluster_id)
        return status if is_ours and status.observed_generation >= 0 else None  # -1: the default


@cache
def cluster_domain(resolv_conf: Path = Path("/etc/resolv.conf")) -> str:
    """The cluster's DNS domain, from the operator's Pod. Outside a Pod, the usual one."""
    try:
        match = _SEARCH.search(resolv_conf.read_text(errors="replace"))
    except OSError:
        return DEFAULT_DOMAIN
    return match[1].lower() if match else DEFAULT_DOMAIN


def subject_of(raw: Mapping[str, Any], refusal: str | None = None) -> Subject:
    """The cluster that a resource and its status describe. Raises UnreadableError."""
    plain = {key: raw[key] for key in ("apiVersion", "kind", "metadata", "spec")}
    status = raw.get("status") or {}
    uid = raw["metadata"]["uid"]
    known = status.get("membership") or {}
    cluster_id = retained.id_in(status)
    try:
        cluster = DWCPCluster.model_validate(plain)
    except ValidationError as error:
        if "policy" not in plain["spec"] or "version" not in status.get("policy", {}):
            raise UnreadableError(first_problem(error)) from None
        # The CRD cannot check all of a policy. A mistake in the next one must not stop repairs.
        spec = {name: value for name, value in plain["spec"].items() if name != "policy"}
        return subject_of({**raw, "spec": spec}, first_problem(error))
    adopted_id = None if cluster_id == uid.replace("-", "") else cluster_id
    subject = Subject(cluster, uid, adopted_id=adopted_id, domain=cluster_domain(), refusal=refusal)
    present = tuple(filter(subject.has_named, known["names"])) if known else None
    return replace(subject, present=present, joining=tuple(known.get("joining") or ()))


async def read(
    api: KubeApi,
    namespace: str,
    name: str,
    *,
    extras: bool = True,
    before: KubeSnapshot | None = None,
) -> KubeSnapshot | None:
    """Take a snapshot, or return None if the resource is gone or being deleted.

    With `extras`, also look for optional objects that the resource no longer asks for. The objects
    of `before` stay ours if somebody changes their labels. Raises ApiError if any part cannot be
    read, UndecidedError and UnreadableError.
    """
    raw = await api.get(CLUSTER, namespace, name)
    if raw is None or "deletionTimestamp" in raw["metadata"]:
        return None
    if before is None:  # a cluster never changes its format
        await retained.check_format(api, raw)
    subject = subject_of(raw)
    lists = asyncio.gather(*(api.list(kind, namespace, subject.selector) for kind in _LISTED))
    objects = [item for items in await lists for item in items]
    retained.mark_refilled(objects)
    earlier = list(before.objects.values()) if before else []
    if before and subject.uid in map(retained.controller_of, earlier):
        subject = retained.bound(subject, before.subject.cluster_id, before.subject.recovered_from)
    else:
        subject = await retained.identify(api, raw, subject, objects)
        earlier = []
    by_name = [*_wanted_by_name(subject), *extra_objects(subject, only_asked=not extras)]
    by_name += gateway_objects(subject, only_asked=not extras)
    named = asyncio.gather(*(api.get(kind, namespace, wanted) for kind, wanted in by_name))
    theirs = asyncio.gather(*(api.get(SECRET, namespace, s) for s in _given(subject)))
    single, given = await asyncio.gather(named, theirs)
    objects += [item for item in single if item is not None]
    unlisted = await _unlisted(api, subject, objects, earlier)
    known = {o["metadata"]["uid"] for o in earlier}
    every = objects + unlisted
    ours = {_key(o): o for o in every if is_ours(subject, o, every, known)}
    by_key = {_key(o): o for o in objects} | ours
    taken = frozenset(by_key.keys() - ours.keys())
    secrets = {secret["metadata"]["name"]: secret for secret in given if secret is not None}
    leftovers = tuple(o for o in by_key.values() if retained.is_leftover(subject, o))
    claims = [o for o in objects if o["kind"] == CLAIM.kind and retained.is_left(o)]
    old = replace(subject, adopted_id=subject.recovered_from)
    sources = frozenset(retained.member_claims(old, claims) if subject.recovered_from else ())
    concerns = tuple(retained.concerns(raw, subject, claims, leftovers))
    for one in ours.values():  # no longer needed, and they take much of an object's memory
        one["metadata"].pop("managedFields", None)
    return KubeSnapshot(subject, raw, ours, taken, secrets, leftovers, sources, concerns)


def _key(resource: Object) -> Key:
    return resource["kind"], resource["metadata"]["name"]


async def _unlisted(
    api: KubeApi, subject: Subject, listed: Sequence[Object], earlier: Sequence[Object]
) -> list[Object]:
    """Read by name what the lists lack: it may only have lost its label.

    If a claim without the label counted as lost, its member would be replaced.
    """
    kinds = {kind.kind: kind for kind in _LISTED}
    expected = {_key(o) for o in earlier if o["kind"] in kinds}
    is_new = not any(o["kind"] in (POD.kind, CLAIM.kind, CONFIG_MAP.kind) for o in listed)
    for member in () if is_new and subject.present is None else subject.everyone:
        expected |= {(POD.kind, member), (CLAIM.kind, subject.claim(member))}
    keys = sorted(expected - set(map(_key, listed)))
    objects = await asyncio.gather(*(api.get(kinds[k], subject.namespace, n) for k, n in keys))
    return [one for one in objects if one is not None]


async def read_without_secrets(api: KubeApi, raw: Object) -> KubeSnapshot:
    """Read only a resource's Pods, volumes and genesis. Raises ApiError, UnreadableError."""
    subject = subject_of(raw)
    objects = await api.list(POD, subject.namespace, subject.selector)
    objects += await api.list(CLAIM, subject.namespace, subject.selector)
    if genesis := await api.get(CONFIG_MAP, subject.namespace, subject.genesis_map):
        objects.append(genesis)
    ours = {(o["kind"], o["metadata"]["name"]): o for o in objects if is_ours(subject, o, objects)}
    return KubeSnapshot(subject, raw, ours, frozenset())


def _given(subject: Subject) -> list[str]:
    """The names of the Secrets that the user provides."""
    gateway = subject.cluster.spec.gateway
    names = {subject.tls_secret, None if gateway is None else gateway.tls.secret_name}
    names |= {gateway.users.secret_name} if gateway and gateway.users else set()
    return sorted(name for name in names if name is not None)


def _wanted_by_name(subject: Subject) -> list[tuple[Kind, str]]:
    """Secrets and ConfigMaps are read by name: the operator may not list them."""
    wanted = [(SECRET, subject.admin_secret)]
    wanted += [(SECRET, subject.site_secret)] if subject.cluster.spec.site else []
    for client in subject.cluster.spec.client_names:
        wanted += [
            (SECRET, subject.client_secret(client)),
            (SECRET, subject.client_key_secret(client)),
        ]
    wanted += [(SECRET, subject.token_secret(m)) for m in subject.everyone]
    wanted += [(CONFIG_MAP, subject.genesis_map)]
    if subject.restores:
        wanted += [(POD, subject.restore_name), (SERVICE, subject.restore_name)]
        wanted += [(SECRET, subject.restore_secret)]
    return wanted


def extra_objects(subject: Subject, *, only_asked: bool) -> list[tuple[Kind, str]]:
    """Kinds and names of the optional objects: the requested ones, or all possible ones."""
    asked = subject.cluster.spec.monitoring
    spec = subject.cluster.spec
    gateway_tls = None if spec.gateway is None else spec.gateway.tls
    places = (
        (asked.pod_monitor, POD_MONITOR, subject.name),
        (asked.pod_monitor and spec.gateway is not None, POD_MONITOR, subject.gateway_name),
        (asked.rules, PROMETHEUS_RULE, subject.name),
        (asked.dashboard, CONFIG_MAP, subject.dashboard_map),
        (_is_issued(spec.tls), CERTIFICATE, subject.name),
        (_is_issued(gateway_tls), CERTIFICATE, subject.gateway_name),
    )
    return [(kind, name) for wanted, kind, name in places if wanted or not only_asked]


def _is_issued(tls: Tls | None) -> bool:
    return tls is not None and tls.issuer is not None


def gateway_objects(subject: Subject, *, only_asked: bool) -> list[tuple[Kind, str]]:
    """The gateway objects to read by name, if they are requested or may still exist."""
    if only_asked and subject.cluster.spec.gateway is None:
        return []
    secrets = [(SECRET, subject.gateway_secret(what)) for what in ("ca", "tls", "client")]
    return [(DEPLOYMENT, subject.gateway_name), *secrets]


def is_ours(
    subject: Subject, resource: Object, others: Sequence[Object] = (), known: Collection[str] = ()
) -> bool:
    """True for objects that this resource owns, and for those with its cluster id and no owner.

    `others` must contain the claims if the object is a Pod. `known` are the UIDs of objects that
    were ours before: their labels do not matter.
    """
    if resource["kind"] == CLAIM.kind and not is_original(subject, resource):
        return False  # its member could vote twice, so the volume counts as lost
    if (controller := retained.controller_of(resource)) is not None:
        return controller == subject.uid
    if resource["kind"] == POD.kind and retained.runs_on_a_copy(subject, resource, others):
        return False
    is_named = resource["metadata"]["name"] in map(subject.claim, subject.everyone)
    if resource["kind"] == CLAIM.kind and is_named and is_stamped(resource):
        return True  # the name has the id, so lost labels must not cost the member its volume
    # A deleted cluster may have had the same name. Only the id tells its objects from ours.
    name, cluster_id = (retained.label(resource, one) for one in (CLUSTER_LABEL, CLUSTER_ID_LABEL))
    is_labelled = name in (subject.name, None) and cluster_id == subject.cluster_id
    return is_labelled or resource["metadata"]["uid"] in known


def is_recovered(snapshot: KubeSnapshot) -> bool:
    """True for a recovered cluster, until it has begun and the user deletes the old volumes."""
    subject = snapshot.subject
    has_genesis = snapshot.find(CONFIG_MAP, subject.genesis_map) is not None
    is_served = snapshot.find(POD, subject.restore_name) is not None
    is_needed = bool(snapshot.sources) or is_served or not has_genesis
    return subject.recovered_from is not None and is_needed


def storage_size(snapshot: KubeSnapshot) -> str | None:
    """The largest size that was requested for a member's volume, as far as it has grown."""
    claims = (snapshot.find(CLAIM, snapshot.subject.claim(m)) for m in snapshot.subject.members)
    sizes = []
    for claim in filter(None, claims):
        both = (claim["spec"]["resources"]["requests"], claim.get("status", {}).get("capacity"))
        sizes.append(min((one["storage"] for one in both if one), key=amount))
    return max(sizes, key=amount, default=None)
