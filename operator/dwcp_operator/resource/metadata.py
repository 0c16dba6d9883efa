"""The user's labels and annotations for Pods, Services and claims."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Annotated, Any, Final

from pydantic import AfterValidator, Field

from dwcp_operator.resource.fields import Model, cel, refuse

ENTRIES_MAX: Final = 64
KEY_PATTERN: Final = (
    "^([a-z0-9]([a-z0-9-]*[a-z0-9])?([.][a-z0-9]([a-z0-9-]*[a-z0-9])?)*/)?"
    "[A-Za-z0-9]([A-Za-z0-9_.-]{0,61}[A-Za-z0-9])?$"
)
VALUE_PATTERN: Final = "^([A-Za-z0-9]([A-Za-z0-9_.-]*[A-Za-z0-9])?)?$"
RESERVED_PATTERN: Final = (
    "^(([^/]*[.])?dwcp[.]dev/.*|app[.]kubernetes[.]io/(name|instance|component|part-of|managed-by)"
    "|(topology|pv|volume|volume[.]beta)[.]kubernetes[.]io/.*|pod-template-hash)$"
)
BAD_KEY: Final = "has an invalid key: write it like team or example.com/team"
BAD_VALUE: Final = "has an invalid value: use letters, digits, hyphens, dots and underscores"
RESERVED: Final = (
    "has a key that the operator or Kubernetes sets, such as dwcp.dev/* or "
    "app.kubernetes.io/name: use another key"
)


def keys_problem(entries: Mapping[str, Any]) -> str | None:
    """Why the keys of these labels or annotations are refused, or None."""
    if not all(re.fullmatch(KEY_PATTERN, key) for key in entries):
        return BAD_KEY
    return RESERVED if any(re.fullmatch(RESERVED_PATTERN, key) for key in entries) else None


def _keys(entries: dict[str, str]) -> dict[str, str]:
    refuse(keys_problem(entries))
    return entries


def _values(labels: dict[str, str]) -> dict[str, str]:
    refuse(None if all(re.fullmatch(VALUE_PATTERN, v) for v in labels.values()) else BAD_VALUE)
    return labels


_KEYS: Final = Field(
    max_length=ENTRIES_MAX,
    json_schema_extra=cel(
        (f"self.all(k, k.matches('{KEY_PATTERN}'))", BAD_KEY),
        (f"self.all(k, !k.matches('{RESERVED_PATTERN}'))", RESERVED),
    ),
)
_LabelValue = Annotated[str, Field(max_length=63, json_schema_extra={"pattern": VALUE_PATTERN})]
Labels = Annotated[dict[str, _LabelValue], _KEYS, AfterValidator(_keys), AfterValidator(_values)]
Annotations = Annotated[
    dict[str, Annotated[str, Field(max_length=4096)]], _KEYS, AfterValidator(_keys)
]


class ExtraMetadata(Model):
    """Labels and annotations to add to objects."""

    labels: Labels | None = None
    """Additional labels. If you remove one here, it is removed from the objects."""
    annotations: Annotations | None = None
    """Additional annotations. If you remove one here, it is removed from the objects."""

    def added_to(self, metadata: Mapping[str, Any]) -> dict[str, Any]:
        """An object's metadata with these labels and annotations. Its own take precedence."""
        extra = {"labels": self.labels, "annotations": self.annotations}
        both = {part: {**own, **metadata.get(part, {})} for part, own in extra.items() if own}
        return {**metadata, **both}
