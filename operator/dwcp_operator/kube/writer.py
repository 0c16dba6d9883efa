"""Writes one cluster's own objects, only while this process holds the lease."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Mapping
from typing import Any

from dwcp_operator.errors import ActionError
from dwcp_operator.kube.api import ApiError, KubeApi, kind_of
from dwcp_operator.kube.objects.names import Object
from dwcp_operator.kube.objects.resources import with_advice
from dwcp_operator.kube.snapshot import Key, KubeSnapshot, is_ours


class TakenError(ActionError):
    """A required object exists but has another owner. The message says what to do."""

    def __init__(self, kind: str, name: str) -> None:
        super().__init__(
            f"a {kind} named {name} exists and does not belong to this cluster: it is left alone; "
            "wait while it is being deleted, or delete or rename it"
        )


class Writer:
    """Calls `require` before each write. It raises if this process has lost the lease."""

    def __init__(self, api: KubeApi, require: Callable[[], None]) -> None:
        self.api = api
        self._require = require
        self._applied: dict[Key, tuple[str, str]] = {}

    async def create(self, body: Object) -> Object:
        """Create an object. Raises ApiError, and TakenError when its name is in use."""
        self._require()
        try:
            return await self.api.create(body)
        except ApiError as error:
            if error.reason == "AlreadyExists":
                raise TakenError(body["kind"], body["metadata"]["name"]) from None
            raise

    async def create_pod(self, body: Object) -> Object:
        """Like `create`. If the Pod's resources are refused, the error says what to set."""
        try:
            return await self.create(body)
        except ApiError as error:
            message = with_advice(error.message, "the DWCPCluster's spec.resources")
            what = f"cannot create the Pod {body['metadata']['name']}"
            raise ApiError(what, error.status, error.reason, message) from None

    async def ensure(self, snapshot: KubeSnapshot, body: Object) -> Object:
        """Apply `body` if it or the object has changed, and return the object.

        Raises ApiError, TakenError.
        """
        kind = kind_of(body)
        name = body["metadata"]["name"]
        key = (kind.kind, name)
        existing = snapshot.find(kind, name)
        wanted = hashlib.sha256(json.dumps(body, sort_keys=True).encode()).hexdigest()
        if existing is None:
            # Server-side apply with force would take over an object of somebody else.
            existing = await self.api.get(kind, snapshot.subject.namespace, name)
            if existing is not None and not is_ours(snapshot.subject, existing):
                raise TakenError(kind.kind, name)
        elif self._applied.get(key) == (wanted, existing["metadata"]["resourceVersion"]):
            return existing
        self._require()
        try:
            applied = await self.api.apply(body)
        except ApiError as error:
            if not error.is_invalid or existing is None or "spec" not in body:
                raise
            # Somebody added a field that excludes ours, such as another port with the same name.
            self._require()
            await self.api.replace_spec(existing, body["spec"])
            self._require()
            applied = await self.api.apply(body)
        self._applied[key] = (wanted, applied["metadata"]["resourceVersion"])
        return applied

    async def ensure_labels(self, existing: Mapping[str, Any], labels: Mapping[str, str]) -> None:
        """Put back the labels that an object has lost. Raises ApiError."""
        metadata = existing["metadata"]
        is_right = labels.items() <= metadata.get("labels", {}).items()
        if not is_right and "deletionTimestamp" not in metadata:
            await self.merge(existing, {"metadata": {"uid": metadata["uid"], "labels": labels}})

    async def merge(self, existing: Mapping[str, Any], patch: Object) -> Object:
        """Change an object that was read, and return it. Raises ApiError."""
        self._require()
        return await self.api.merge(existing, patch)

    async def delete(self, existing: Mapping[str, Any]) -> None:
        """Remove exactly the object that was read. Raises ApiError."""
        self._require()
        await self.api.delete(existing)

    async def evict(self, pod: Mapping[str, Any]) -> None:
        """Remove exactly the Pod that was read, as its disruption budget allows.

        Raises ApiError, with status 429 when the budget does not.
        """
        self._require()
        await self.api.evict(pod)

    async def replace_status(self, raw: Object, status: Object) -> Object | None:
        """Write a resource's status. None if it has changed since it was read. Raises ApiError."""
        self._require()
        try:
            return await self.api.replace({**raw, "status": status}, "status")
        except ApiError as error:
            if error.is_conflict or error.is_missing:
                return None
            raise
