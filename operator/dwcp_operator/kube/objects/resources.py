"""The default requests of containers, and what to do if a namespace's limits refuse a Pod.

There are no default limits: a member's memory grows with its keys, and a limit that is too low
would end all members at once. The figures are explained in docs/reference/sizing.md.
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
    """The user's resources, plus the default request of each resource that they do not mention.

    If there is only a limit, Kubernetes requests that amount.
    """
    resources = asked.model_dump(mode="json", exclude_none=True)
    unlimited = {name: size for name, size in defaults.items() if name not in (asked.limits or {})}
    requests = {**unlimited, **resources.get("requests", {})}
    return {**resources, "requests": requests} if requests else resources


def of_job(members: Resources) -> Object:
    """A job's resources. It holds no more data than a member, so it gets the members' limits."""
    limits = {name: size for name, size in (members.limits or {}).items() if name in JOB_REQUESTS}
    requests = {
        name: min(size, limits.get(name, size), key=amount) for name, size in JOB_REQUESTS.items()
    }
    return {"requests": requests, "limits": limits} if limits else {"requests": requests}


def with_advice(refusal: str, field: str) -> str:
    """Add what to do, if a Pod was refused because of the resources that `field` sets."""
    if "exceeded quota" in refusal:
        return f"{refusal}; raise the namespace's ResourceQuota, or lower {field}"
    listed = re.findall(r" for: ([^;\s]+)", refusal)
    added = sorted({name for names in listed for name in names.split(",")} - set(OWN_CONTAINERS))
    if added:
        field = f"{field}, and for {', '.join(added)} in the pod template"
    if _BAD_AMOUNTS.search(refusal):
        return f"{refusal}; set requests and limits in {field}"
    return refusal


def fits_without(refusal: str, pod: Mapping[str, Any]) -> bool:
    """Whether a ResourceQuota that refused a Pod will have room for it once `pod` is gone."""
    exceeded = _EXCEEDED.search(refusal)
    if exceeded is None:
        return False
    requested, used, limited = (_amounts(text) for text in exceeded.groups())
    return all(used[n] - _share(pod, n) + requested[n] <= limited[n] for n in requested)


def _share(pod: Mapping[str, Any], name: str) -> Fraction:
    """How much a Pod counts for an entry of a quota, such as limits.cpu, memory or pods."""
    if name in ("pods", "count/pods"):
        return Fraction(1)
    section = "limits" if name.startswith("limits.") else "requests"
    resource = name.removeprefix(f"{section}.")
    sidecars = [c for c in pod["spec"].get("initContainers", ()) if c.get("restartPolicy")]
    sections = (
        c.get("resources", {}).get(section, {}) for c in pod["spec"]["containers"] + sidecars
    )
    return sum((amount(amounts.get(resource, 0)) for amounts in sections), Fraction(0))


def _amounts(text: str) -> dict[str, Fraction]:
    return {name: amount(size) for name, size in re.findall(r"([^=,]+)=([^,]+)", text)}
