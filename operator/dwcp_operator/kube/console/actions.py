"""Carries out the web console's actions on Kubernetes, with the rights of the signed-in user.

An action only patches the DWCPCluster or creates a DWCPBackup. The operator then does the work. To
preview an action, the console observes the cluster with the operator's own code, but never writes.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Final

import aiohttp
import msgspec
import yaml

from dwcp import errors
from dwcp_console.actions import Action, ActionOffer, ActionPreview
from dwcp_operator.cluster.actions import (
    BACKUP_STEPS,
    ClusterView,
    offers_of,
    refuse,
    view_of,
)
from dwcp_operator.cluster.changes import Resource, claim_store, new_backup
from dwcp_operator.cluster.freshness import why_stale
from dwcp_operator.cluster.metrics import OperatorMetrics
from dwcp_operator.errors import UnreadableError
from dwcp_operator.kube.objects.names import CLUSTER_LABEL, Object
from dwcp_operator.kube.objects.pod import PodSettings
from dwcp_operator.kube.platform import KubePlatform, KubeSettings
from dwcp_operator.kube.server.api import BACKUP, CLAIM, CLUSTER, ApiError, KubeApi
from dwcp_operator.kube.server.events import Events
from dwcp_operator.kube.snapshot import read_without_secrets
from dwcp_operator.kube.writer import Writer
from dwcp_operator.platform import MemberContact, StoredGenesis
from dwcp_protocol.messages.codes import Code
from dwcp_runtime.net.http import http_session

_CODES: Final = frozendict(
    {
        400: Code.INVALID_ARGUMENT,
        401: Code.UNAUTHENTICATED,
        403: Code.PERMISSION_DENIED,
        404: Code.NOT_FOUND,
        409: Code.FAILED_PRECONDITION,
        422: Code.INVALID_ARGUMENT,
        429: Code.RESOURCE_EXHAUSTED,
    }
)
"""Maps the API server's HTTP status codes to gRPC codes."""


@contextmanager
def refusals() -> Iterator[None]:
    """Pass the API server's errors on to the user."""
    try:
        yield
    except ApiError as error:
        raise errors.Refused(_CODES.get(error.status, Code.UNAVAILABLE), error.message) from None
    except UnreadableError as error:
        refuse(str(error))


def _never() -> None:
    raise AssertionError("observing a cluster writes nothing")


class _ReadOnlyPlatform(KubePlatform):
    """A read-only version of the operator's access to Kubernetes.

    It reads no Secrets, because the user might not have permission to read them.
    """

    def __init__(self, api: KubeApi, http: aiohttp.ClientSession, raw: Object) -> None:
        super().__init__(
            Writer(api, _never),
            Events(api, ""),
            http,
            OperatorMetrics(),
            KubeSettings(PodSettings("", None)),  # unused, because no Pod is created
            raw["metadata"]["namespace"],
            raw["metadata"]["name"],
        )
        self._raw = raw

    async def read(self) -> bool:
        self._remember(await read_without_secrets(self._writer.api, self._raw))
        return True

    def contact(self, name: str) -> MemberContact:
        """Address a member by its DNS name instead of its Pod's IP address.

        When the console runs on a user's machine, its port forwarding works only for DNS names.
        """
        contact = super().contact(name)
        if not contact.current_url:
            return contact
        return replace(contact, current_url=self._subject.client_url(name))

    def _genesis(self) -> StoredGenesis | None:
        """Return the genesis without reading a Secret."""
        # Normally `stored.published` is read from a Secret, and includes the members' signatures.
        # Use `stored.record` instead: the same genesis without signatures, read from a ConfigMap.
        # The signatures are fetched from the members later.
        stored = super()._genesis()
        return None if stored is None else replace(stored, published=stored.record)


async def observe(api: KubeApi, raw: Object) -> ClusterView:
    """Read the current state of the DWCPCluster `raw` and its members. Raises errors.Refused."""
    with refusals():
        async with http_session() as http:
            return await view_of(_ReadOnlyPlatform(api, http, raw), http)


class KubeActions:
    """The actions on one cluster, for the duration of one web request.

    `api` has the user's credentials. `raw` is the DWCPCluster, freshly read through `api`.
    """

    def __init__(self, api: KubeApi, raw: Object) -> None:
        self._api = api
        self._raw = raw
        self._namespace: str = raw["metadata"]["namespace"]
        self._name: str = raw["metadata"]["name"]

    async def offers(self) -> list[ActionOffer]:
        """List all actions. For each forbidden action, say which permission the user lacks."""
        with refusals():
            offers = offers_of(Resource(self._raw, why_stale(self._raw, self._api.answered_at_s)))
            if not await self._api.may("patch", CLUSTER, self._namespace, self._name):
                refusal = "You need the right to patch this DWCPCluster."
                offers = [msgspec.structs.replace(offer, refusal=refusal) for offer in offers]
            return [*offers, await self._backup_offer()]

    async def preview(self, action: Action) -> ActionPreview:
        """Preview an action. A dry run shows whether the API server would refuse the change."""
        with refusals():
            if action.kind == "backup":
                body = await self._backup(action.value)
                await self._api.create(body, dry_run=True)
                start = f"starting a Pod that mounts {action.value}"
                return ActionPreview(yaml.safe_dump(body), (start, *BACKUP_STEPS))
            view = await observe(self._api, self._raw)
            await self._api.merge(self._raw, view.patch(action), dry_run=True)
            return view.preview(action)

    async def apply(self, action: Action) -> str:
        """Patch the DWCPCluster, or create a DWCPBackup."""
        with refusals():
            if action.kind == "backup":
                backup = await self._api.create(await self._backup(action.value))
                command = (
                    f"kubectl get dwcpbackup -n {self._namespace} {backup['metadata']['name']}"
                )
                return (
                    "The backup is requested. The overview will show its file, or why it failed. "
                    f"You can also follow it with `{command}`."
                )
            view = await observe(self._api, self._raw)
            await self._patch(self._raw, view.confirmed_patch(action))
            problem = why_stale(self._raw, self._api.answered_at_s)
            return f"The change is saved, but {problem}." if problem else view.announcement(action)

    async def _patch(self, raw: Object, patch: Object, retries: int = 5) -> None:
        """Patch the resource. After a conflict, retry if its spec and annotations are unchanged."""
        patch.setdefault("metadata", {})["resourceVersion"] = raw["metadata"]["resourceVersion"]
        try:
            await self._api.merge(raw, patch)
        except ApiError as error:
            if not (error.is_conflict and retries):
                raise
            fresh = await self._api.get(CLUSTER, self._namespace, self._name)
            same = ("uid", "generation", "annotations")
            if not fresh or any(fresh["metadata"].get(k) != raw["metadata"].get(k) for k in same):
                raise
            await self._patch(fresh, patch, retries - 1)

    async def _backup_offer(self) -> ActionOffer:
        for verb in ("create", "list"):  # the list shows which key encrypts the backups
            if not await self._api.may(verb, BACKUP, self._namespace):
                return ActionOffer("backup", refusal=f"You need the right to {verb} DWCPBackups.")
        claims = (claim["metadata"] for claim in await self._api.list(CLAIM, self._namespace))
        names = tuple(
            claim_metadata["name"]
            for claim_metadata in claims
            if CLUSTER_LABEL not in claim_metadata.get("labels", {})
        )
        refusal = "" if names else "Create a PersistentVolumeClaim for backups first."
        return ActionOffer("backup", names, refusal=refusal)

    async def _backup(self, claim: str) -> Object:
        offer = await self._backup_offer()
        if claim not in offer.choices:
            refuse(offer.refusal or f"choose one of {', '.join(offer.choices)}")
        others = await self._api.list(BACKUP, self._namespace)
        return new_backup(self._raw, claim_store(self._name, claim, others))
