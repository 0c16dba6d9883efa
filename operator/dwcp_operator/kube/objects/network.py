"""Builds the Services, the NetworkPolicy and the ServiceAccount for a cluster's members.

Each member has a client port for requests and a peer port for the consensus protocol. In all
functions, the argument `subject` describes the cluster.
"""

from __future__ import annotations

from collections.abc import Iterable

from dwcp_operator.kube.objects.names import (
    ALL_FAMILIES,
    CLIENT_PORT,
    METRICS_PORT,
    PEER_PORT,
    Object,
    Subject,
    manifest,
)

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


def network_policy(subject: Subject) -> Object:
    """The NetworkPolicy that restricts the peer port to members. The client port is open to all.

    If the members are spread over several sites, the peer port is open too. Traffic from other
    sites arrives through a load balancer or a node, so a NetworkPolicy cannot recognize it by Pod
    labels. The user must filter it at the load balancer or the node.
    """
    ports = (CLIENT_PORT, PEER_PORT, METRICS_PORT) if subject.cluster.spec.site else (CLIENT_PORT,)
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
