"""The members' Services, NetworkPolicy and ServiceAccount."""

from __future__ import annotations

from dwcp_operator.kube.objects.names import (
    ALL_FAMILIES,
    CLIENT_PORT,
    METRICS_PORT,
    PEER_PORT,
    Object,
    Subject,
)

_PORTS = ({"name": "client", "port": CLIENT_PORT, "targetPort": CLIENT_PORT},)


def members_service(subject: Subject) -> Object:
    """The headless Service: a name for each member, published before it is ready.

    Members must be reachable to receive the genesis, and are not ready until then.
    """
    ports = [*_PORTS, {"name": "peer", "port": PEER_PORT, "targetPort": PEER_PORT}]
    return {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": subject.service_metadata(subject.members_service),
        "spec": {
            "clusterIP": "None",
            **ALL_FAMILIES,
            "publishNotReadyAddresses": True,
            "selector": subject.selector,
            "ports": ports,
        },
    }


def client_service(subject: Subject) -> Object:
    """The Service in front of the members that vote."""
    return {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": subject.service_metadata(subject.client_service),
        "spec": {
            "type": "ClusterIP",
            **ALL_FAMILIES,
            "selector": subject.selector,
            "ports": list(_PORTS),
        },
    }


def network_policy(subject: Subject) -> Object:
    """Clients, probes and scrapers reach the client port; only members reach the peer port.

    Other sites come through a load balancer or a node, so the firewall there must filter them.
    """
    ports = (CLIENT_PORT, PEER_PORT, METRICS_PORT) if subject.cluster.spec.site else (CLIENT_PORT,)
    return {
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": subject.metadata(subject.name),
        "spec": {
            "podSelector": {"matchLabels": subject.selector},
            "policyTypes": ["Ingress"],
            "ingress": [
                {"ports": [{"protocol": "TCP", "port": port} for port in ports]},
                {
                    "from": [{"podSelector": {"matchLabels": subject.selector}}],
                    "ports": [{"protocol": "TCP", "port": PEER_PORT}],
                },
            ],
        },
    }


def account(subject: Subject) -> Object:
    """The members' ServiceAccount. It has no permissions and no token."""
    return {
        "apiVersion": "v1",
        "kind": "ServiceAccount",
        "metadata": subject.metadata(subject.account),
        "automountServiceAccountToken": False,
    }
