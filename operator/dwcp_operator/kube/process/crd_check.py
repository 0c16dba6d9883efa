"""Whether the API server keeps every field that this operator writes.

If the definitions are managed apart from the chart, they can be older than the operator. The API
server then silently drops unknown fields, and the status would lose what it must remember.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from dwcp_operator.kube.api import CLUSTER, KubeApi
from dwcp_operator.resource import crds


def fields(schema: Mapping[str, Any], place: str = "") -> Iterator[str]:
    """Every field of a schema, such as spec.storage.size."""
    for name, inner in schema.get("properties", {}).items():
        yield f"{place}{name}"
        yield from fields(inner, f"{place}{name}.")
    if isinstance(items := schema.get("items"), Mapping):
        yield from fields(items, place)


async def dropped(api: KubeApi) -> tuple[str, ...]:
    """Fields that the API server would drop; none if it does not publish the kind's schema.

    Raises ApiError.
    """
    schemas = await api.schemas(CLUSTER.api_version)
    served = next((s for name, s in schemas.items() if name.endswith(f".{CLUSTER.kind}")), None)
    if served is None:
        return ()
    return tuple(sorted(set(fields(crds.schema())) - set(fields(served))))
