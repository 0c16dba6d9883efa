"""The members' Services, NetworkPolicy and ServiceAccount."""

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
    """The headless Service: a name for each member, published before it is ready.

    Members must be reachable to receive the genesis, and are not ready until then.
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
    """The Service in front of the members that vote."""
    spec = {
        "type": "ClusterIP",
        **ALL_FAMILIES,
        "selector": subject.selector,
        "ports": list(_PORTS),
    }
    return manifest("v1", "Service", subject.service_metadata(subject.client_service), spec=spec)


def network_policy(subject: Subject) -> Object:
    """Clients, probes and scrapers reach the client port; only members reach the peer port.

    Other sites come through a load balancer or a node, so the firewall there must filter them.
    """
    ports = (CLIENT_PORT, PEER_PORT, METRICS_PORT) if subject.cluster.spec.site else (CLIENT_PORT,)
    members = subject.selector
    return ingress_policy(subject.metadata(subject.name), members, ports, PEER_PORT, [members])


def ingress_policy(
    metadata: Object, pods: Object, public: Iterable[int], private: int, callers: Iterable[Object]
) -> Object:
    """Open the `public` ports of Pods with these labels to all, and `private` only to `callers`."""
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
