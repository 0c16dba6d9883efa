"""Sets the CPU and memory of our containers, and explains refusals by a namespace's quota.

There are default requests, which docs/reference/sizing.md explains, but no default limits. A
member's memory grows with the stored data, so a limit that is too low would kill all members at
once.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from fractions import Fraction
from typing import Any, Final

from dwcp_operator.kube.objects.names import Object
from dwcp_operator.resource.pods import Resources
from dwcp_operator.resource.rules import amount
from dwcp_operator.resource.template_schema import OWN_CONTAINERS

MEMBER_REQUESTS: Final = {"cpu": "50m", "memory": "400Mi"}
GATEWAY_REQUESTS: Final = {"cpu": "50m", "memory": "96Mi"}
JOB_REQUESTS: Final = {"cpu": "50m", "memory": "128Mi"}

_EXCEEDED: Final = re.compile(r"exceeded quota: \S+, requested: (\S+), used: (\S+), limited: (\S+)")
_BAD_AMOUNTS: Final = re.compile(
    r"must specify|usage per (Container|Pod)|limit to request ratio|less than or equal to \S+ limit"
)
"""How the API server words the refusals of a ResourceQuota and a LimitRange."""


def with_defaults(asked: Resources, defaults: Mapping[str, str]) -> Object:
    """Add default requests to the resources that the user has set.

    A resource with a limit gets no default, because Kubernetes then requests the limit.
    """
    resources = asked.model_dump(mode="json", exclude_none=True)
    unlimited = {name: size for name, size in defaults.items() if name not in (asked.limits or {})}
    requests = {**unlimited, **resources.get("requests", {})}
    return {**resources, "requests": requests} if requests else resources


def of_job(members: Resources) -> Object:
    """The resources of a backup Pod. It needs no more than a member, so it gets the same limits."""
    limits = {name: size for name, size in (members.limits or {}).items() if name in JOB_REQUESTS}
    requests = {
        name: min(size, limits.get(name, size), key=amount) for name, size in JOB_REQUESTS.items()
    }
    return {"requests": requests, "limits": limits} if limits else {"requests": requests}


def with_advice(refusal: str, field: str) -> str:
    """Append advice to an API error about a Pod's resources. `field` is where users set them."""
    if "exceeded quota" in refusal:
        return f"{refusal}; raise the namespace's ResourceQuota, or lower {field}"
    listed = re.findall(r" for: ([^;\s]+)", refusal)
    sidecars = sorted({name for names in listed for name in names.split(",")} - set(OWN_CONTAINERS))
    if sidecars:
        field = f"{field}, and for {', '.join(sidecars)} in the pod template"
    if _BAD_AMOUNTS.search(refusal):
        return f"{refusal}; set requests and limits in {field}"
    return refusal


def fits_without(refusal: str, pod: Mapping[str, Any]) -> bool:
    """Whether a ResourceQuota that refused a Pod will have room for it once `pod` is gone."""
    exceeded = _EXCEEDED.search(refusal)
    if exceeded is None:
        return False
    requested, used, limited = (_amounts(text) for text in exceeded.groups())
    return all(
        used[name] - _share(pod, name) + requested[name] <= limited[name] for name in requested
    )


def _share(pod: Mapping[str, Any], name: str) -> Fraction:
    """How much a Pod counts for an entry of a quota, such as limits.cpu, memory or pods."""
    if name in ("pods", "count/pods"):
        return Fraction(1)
    section = "limits" if name.startswith("limits.") else "requests"
    resource = name.removeprefix(f"{section}.")
    # An init container with a restartPolicy is a sidecar, which keeps running.
    init_containers = pod["spec"].get("initContainers", ())
    sidecars = [container for container in init_containers if container.get("restartPolicy")]
    containers = pod["spec"]["containers"] + sidecars
    sections = (container.get("resources", {}).get(section, {}) for container in containers)
    return sum((amount(amounts.get(resource, 0)) for amounts in sections), Fraction(0))


def _amounts(text: str) -> dict[str, Fraction]:
    return {name: amount(size) for name, size in re.findall(r"([^=,]+)=([^,]+)", text)}
