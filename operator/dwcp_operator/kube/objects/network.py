"""Builds the Services, the NetworkPolicy and the ServiceAccount for a cluster's members.

Each member has a client port for requests and a peer port for the consensus protocol. In all
functions, the argument `subject` describes the cluster.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping
from ipaddress import ip_network

from dwcp_operator.kube.objects.names import (
    ALL_FAMILIES,
    CLIENT_PORT,
    METRICS_PORT,
    PEER_PORT,
    PUBLIC_PORT,
    Object,
    Subject,
    manifest,
)
from dwcp_operator.resource.services import Public, PublicService
from dwcp_runtime.net.public_address import ports_of

_PORTS = ({"name": "client", "port": CLIENT_PORT, "targetPort": CLIENT_PORT},)


def members_service(subject: Subject) -> Object:
    """The headless Service, which gives each member a DNS name even before it is ready.

    The name is needed that early, because a member becomes ready only after others have reached it.
    """
    ports = [*_PORTS, {"name": "peer", "port": PEER_PORT, "targetPort": PEER_PORT}]
    spec = {
        "clusterIP": "None",
        **ALL_FAMILIES,
        "publishNotReadyAddresses": True,
        "selector": subject.selector,
        "ports": ports,
    }
    return manifest("v1", "Service", subject.service_metadata(subject.members_service), spec=spec)


def client_service(subject: Subject) -> Object:
    """The Service for clients. It routes requests to the members that are ready."""
    spec = {
        "type": "ClusterIP",
        **ALL_FAMILIES,
        "selector": subject.selector,
        "ports": list(_PORTS),
    }
    return manifest("v1", "Service", subject.service_metadata(subject.client_service), spec=spec)


def outside_service(
    subject: Subject,
    name: str,
    asked: PublicService,
    ports: Mapping[int, str],
    *,
    node_ports: Container[int],
    is_local: bool = False,
) -> Object:
    """The Service for a public address, or for the address of a site.

    `ports` maps each port to the name of a container port. Only one Pod has a port of that name. So
    a single load balancer reaches each member, and does not change when a member is replaced.
    `is_local` selects `externalTrafficPolicy: Local`.
    """
    entries = []
    for port, target in sorted(ports.items()):
        entry = {"name": target, "port": port, "targetPort": target}
        if asked.type == "NodePort" and port in node_ports:
            entry["nodePort"] = port
        entries.append(entry)
    spec: Object = {"type": asked.type, **ALL_FAMILIES, "selector": subject.selector}
    # Route to unready Pods too. They still confirm edits, and a site's member becomes ready only
    # after other sites reach it.
    spec |= {"publishNotReadyAddresses": True, "ports": entries}
    if asked.type != "ClusterIP":
        spec["externalTrafficPolicy"] = "Local" if is_local else "Cluster"
    ranges = asked.load_balancer_source_ranges
    if asked.type == "LoadBalancer" and ranges:
        spec["loadBalancerSourceRanges"] = [str(ip_network(cidr, strict=False)) for cidr in ranges]
    return manifest("v1", "Service", asked.added_to(subject.metadata(name)), spec=spec)


def public_service(subject: Subject, public: Public) -> Object:
    """The Service for `spec.public`."""
    ports = {port: public_port_name(port) for port in ports_of(public.address)}
    return outside_service(subject, subject.public_service, public.service, ports, node_ports=ports)


def public_port_name(port: int) -> str:
    """The name of the container port behind this port of `spec.public.address`."""
    return f"public-{port}"


def network_policy(subject: Subject) -> Object:
    """The NetworkPolicy that restricts the peer port to members. The client port is open to all.

    If the members are spread over several sites, the peer port is open too. Traffic from other
    sites arrives through a load balancer or a node, so a NetworkPolicy cannot recognize it by Pod
    labels. The user must filter it at the load balancer or the node.
    """
    ports = [CLIENT_PORT]
    if subject.cluster.spec.site:
        ports += [PEER_PORT, METRICS_PORT]
    if subject.cluster.spec.public:
        ports.append(PUBLIC_PORT)
    members = subject.selector
    return ingress_policy(subject.metadata(subject.name), members, ports, PEER_PORT, [members])


def ingress_policy(
    metadata: Object, pods: Object, public: Iterable[int], private: int, callers: Iterable[Object]
) -> Object:
    """A NetworkPolicy for the Pods with the labels `pods`.

    Anybody may reach the `public` ports. Only Pods that match one of the label sets in `callers`
    may reach the `private` port.
    """
    sources = [{"podSelector": {"matchLabels": labels}} for labels in callers]
    ingress = [
        {"ports": [{"protocol": "TCP", "port": port} for port in public]},
        {"from": sources, "ports": [{"protocol": "TCP", "port": private}]},
    ]
    spec = {"podSelector": {"matchLabels": pods}, "policyTypes": ["Ingress"], "ingress": ingress}
    return manifest("networking.k8s.io/v1", "NetworkPolicy", metadata, spec=spec)


def account(subject: Subject) -> Object:
    """The members' ServiceAccount. It has no permissions and no token."""
    metadata = subject.metadata(subject.account)
    return manifest("v1", "ServiceAccount", metadata, automountServiceAccountToken=False)
