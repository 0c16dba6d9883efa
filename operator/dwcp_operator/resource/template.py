"""A pod template: the user's partial Pod, and how it is merged over the operator's."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, Final

from pydantic import WithJsonSchema

from dwcp_operator.resource import template_schema
from dwcp_operator.resource.fields import Model
from dwcp_operator.resource.metadata import ExtraMetadata

DEFAULT_CONTAINER: Final = "kubectl.kubernetes.io/default-container"
_MERGE_KEYS: Final = {"containers": "name", "topologySpreadConstraints": "topologyKey"}


class PodOverrides(Model):
    """A partial Pod, which is merged over the operator's."""

    metadata: ExtraMetadata | None = None
    """Labels and annotations of the Pods."""
    # Not checked here: the operator must still read, and repair, a cluster whose template is wrong.
    spec: Annotated[dict[str, Any], WithJsonSchema(template_schema.schema())] | None = None
    """Fields as in a Pod's spec. See docs/how-to/pod-templates.md."""


def with_overrides(pod: Mapping[str, Any], overrides: PodOverrides | None) -> dict[str, Any]:
    """A Pod, or a Deployment's template, with the user's template merged over it.

    The template must have passed kube/admission.py. Our container stays the first.
    """
    overrides = overrides or PodOverrides()
    metadata = (overrides.metadata or ExtraMetadata()).added_to(pod["metadata"])
    default = {DEFAULT_CONTAINER: pod["spec"]["containers"][0]["name"]}
    metadata["annotations"] = {**default, **metadata.get("annotations", {})}
    return {**pod, "metadata": metadata, "spec": _merged(pod["spec"], overrides.spec or {})}


def _merged(ours: Any, theirs: Any, field: str = "") -> Any:
    if isinstance(ours, dict):
        return {**ours, **{name: _merged(ours.get(name), v, name) for name, v in theirs.items()}}
    if not isinstance(ours, list):
        return theirs
    if field == "env":
        return list({variable["name"]: variable for variable in (*ours, *theirs)}.values())
    if key := _MERGE_KEYS.get(field):
        patches: list[Any] = [next((t for t in theirs if t[key] == o[key]), {}) for o in ours]
        return [*map(_merged, ours, patches), *(t for t in theirs if t not in patches)]
    return [*ours, *(item for item in theirs if item not in ours)]
