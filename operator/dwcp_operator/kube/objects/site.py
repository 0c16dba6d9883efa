"""How other sites reach this site's members: one Service, with two ports for each member.

Each port of the Service targets a port name that only one Pod has. So a site needs only one load
balancer, and that does not change when a member is replaced.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from ipaddress import ip_network
from typing import Any, Final

from dwcp_operator.kube.objects.names import (
    ALL_FAMILIES,
    CLIENT_PORT,
    METRICS_PORT,
    PEER_PORT,
    Object,
    Subject,
    manifest,
)
from dwcp_operator.resource.sites import OwnSite, slot_ports
from dwcp_runtime.addresses import join_address, split_address

URL_ANNOTATION: Final = "dwcp.dev/url"
KEY_ANNOTATION: Final = "dwcp.dev/site-key"
_USUAL_NODE_PORTS: Final = range(30000, 32767)


@dataclass(frozen=True, slots=True)
class Exposure:
    """A member's public URL, and its site's public key in hex."""

    url: str
    key: str

    @classmethod
    def of(cls, pod: Mapping[str, Any] | None) -> Exposure:
        """What a Pod was created with. Both are empty for a Pod of no site."""
        written = (pod or {}).get("metadata", {}).get("annotations") or {}
        return cls(written.get(URL_ANNOTATION, ""), written.get(KEY_ANNOTATION, ""))

    def annotations(self) -> dict[str, str]:
        """The Pod's annotations."""
        return {URL_ANNOTATION: self.url, KEY_ANNOTATION: self.key}

    def arguments(self) -> list[str]:
        """The replica's options."""
        return ["--site-key", self.key, "--metrics-listen", f":{METRICS_PORT}"]

    def ports(self) -> dict[str, int]:
        """The container's ports by name, the client port first."""
        port = port_of(self.url)
        return {_name(port): CLIENT_PORT, _name(port + 1): PEER_PORT, "site-metrics": METRICS_PORT}


def port_of(url: str) -> int:
    """The port of a member's URL."""
    return int(url.rpartition(":")[2])


def peer_address(url: str) -> str:
    """The peer address of the member with this URL."""
    host, port = split_address(url.partition("://")[2])
    return join_address(host, port + 1)


def _name(port: int) -> str:
    return f"site-{port}"


def is_local(subject: Subject) -> bool:
    """True if only a member's own node passes traffic on to it, with the source address.

    A founder's members stay spread over the nodes until other sites take their places.
    """
    site = subject.cluster.spec.site
    if site is None or site.service.type == "ClusterIP" or not subject.has_other_sites:
        return False
    return site.service.external_traffic_policy == "Local"


def service(subject: Subject, site: OwnSite, urls: Iterable[str]) -> Object:
    """The Service for the site's ports, and for those of `urls`, which may be older."""
    asked = site.service
    own = slot_ports(site.address)
    firsts = {*own, *map(port_of, urls)}
    # The port of a former load balancer is no valid node port, and would get the Service refused.
    pinned = {*own, *(first for first in firsts if first in _USUAL_NODE_PORTS)}
    pinned |= {first + 1 for first in pinned}
    ports = [
        {"name": _name(port), "port": port, "targetPort": _name(port)}
        | ({"nodePort": port} if asked.type == "NodePort" and port in pinned else {})
        for port in sorted(firsts | {first + 1 for first in firsts})
    ]
    spec: Object = {"type": asked.type, **ALL_FAMILIES, "selector": subject.selector}
    # A member becomes ready only after other sites have reached it.
    spec |= {"publishNotReadyAddresses": True, "ports": ports}
    if asked.type != "ClusterIP":
        spec["externalTrafficPolicy"] = "Local" if is_local(subject) else "Cluster"
    if asked.type == "LoadBalancer" and (ranges := asked.load_balancer_source_ranges):
        spec["loadBalancerSourceRanges"] = [str(ip_network(one, strict=False)) for one in ranges]
    metadata = asked.added_to(subject.metadata(subject.site_service))
    return manifest("v1", "Service", metadata, spec=spec)
