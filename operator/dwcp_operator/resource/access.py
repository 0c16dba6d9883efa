"""The resource's fields for TLS, gateways and clients' rights."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Final, Self

from pydantic import Field, model_validator

from dwcp_operator.resource import rules
from dwcp_operator.resource.fields import (
    DURATION,
    EMPTY,
    Label,
    Model,
    SecretName,
    Time,
    Unique,
    checked,
    refuse,
)
from dwcp_operator.resource.pods import Resources
from dwcp_operator.resource.services import GatewayService
from dwcp_operator.resource.template import PodOverrides

CLIENTS_MAX: Final = 16
PREFIXES_MAX: Final = 64
PREFIX_LENGTH_MAX: Final = 512
GATEWAY_REPLICAS_MAX: Final = 32

NO_ADMIN: Final = (
    "leaves no client with administrator rights: remove one client's entry, or set admin: true"
)
NO_CLIENT: Final = "names a client that is not in spec.clients: add it there, or use another one"
DUPLICATE_CLIENT: Final = "names a client twice: use one entry for each client"
NO_READER: Final = (
    "allows anonymous users, but its client may write: set spec.gateway.client to a client whose "
    "entry in spec.access has neither write nor admin"
)

ISSUER_INCOMPLETE: Final = "has an issuer but no secretName: name the Secret for the certificate"

Prefix = Annotated[str, Field(max_length=PREFIX_LENGTH_MAX)]
Prefixes = Annotated[tuple[Prefix, ...], Field(strict=False, max_length=PREFIXES_MAX)]


class Issuer(Model):
    """One of cert-manager's issuers."""

    name: Annotated[str, Field(min_length=1, max_length=253)]
    """The issuer's name."""
    kind: Annotated[str, Field(min_length=1, max_length=63)] = "Issuer"
    """Issuer (in the cluster's namespace) or ClusterIssuer, or a kind of another API group."""
    group: Annotated[str, Field(min_length=1, max_length=253)] = "cert-manager.io"
    """The issuer's API group."""


class Tls(Model):
    """TLS on a port."""

    secret_name: SecretName | None = None
    """A Secret with tls.crt, tls.key and ca.crt, as cert-manager creates it. Renewed certificates
    take effect without a restart. Absent: DWCP creates the certificates."""
    issuer: Issuer | None = None
    """The cert-manager issuer that creates the Secret."""

    @model_validator(mode="after")
    def _issuer_has_a_secret(self) -> Self:
        if self.issuer is not None and self.secret_name is None:
            refuse(ISSUER_INCOMPLETE)
        return self


class ClientAccess(Model):
    """What one client may do. A client without an entry may do everything."""

    client: Label
    """The client's name in spec.clients."""
    admin: bool = False
    """The client may compact, handle alarms, and change the rights of clients."""
    read: Prefixes = ()
    """Prefixes of the keys that the client may read. "" means all keys."""
    write: Prefixes = ()
    """Prefixes of the keys that the client may write. This does not include reading."""


class GatewayUsers(Model):
    """The gateways' individual users."""

    secret_name: SecretName
    """A Secret whose key `users` contains a line for each user, as `dwcp gateway user` prints it.
    Only these users can use the gateways. Changes take effect without a restart. If the gateways'
    client is an administrator, the users are also copied to the cluster's stored users."""
    clients: Annotated[tuple[Label, ...], Field(strict=False, max_length=CLIENTS_MAX), Unique] = ()
    """Additional clients that users may act as. The gateways get their keys."""


class Gateway(Model):
    """Gateways that speak etcd's API, as a Deployment with a Service.

    A local cluster has one gateway, and uses only watchProgressNotifyInterval.
    """

    replicas: Annotated[
        int, Field(ge=1, le=GATEWAY_REPLICAS_MAX, json_schema_extra={"format": "int32"})
    ] = 2
    """Number of gateways. If one fails, its users fail over to another one."""
    client: Label | None = None
    """The client that the gateways use. Their users have its rights. Default: the first of
    spec.clients."""
    anonymous: bool = False
    """Allow users without a certificate. Only possible if the client may neither write nor
    administer. Otherwise, users need a certificate that ca.crt has signed, such as the one in the
    Secret NAME-gateway-client."""
    users: GatewayUsers | None = None
    """Users with passwords or certificates of their own. Absent: all users act as the gateways'
    client."""
    watch_progress_notify_interval: (
        Annotated[str, DURATION, checked(rules.PROGRESS_NOTIFY.problem)] | None
    ) = None
    """How often an idle watch that asked for progress notifications gets one, at least 100ms. A
    change restarts the gateways. Absent: 600s, as in etcd."""
    tls: Tls = Field(default_factory=Tls, json_schema_extra=EMPTY)
    """The gateways' certificates. Without secretName, the operator creates them, and renews them 30
    days before they expire."""
    service: GatewayService = Field(default_factory=GatewayService, json_schema_extra=EMPTY)
    """The gateways' Service, which can let clients outside Kubernetes connect."""
    resources: Resources = Field(default_factory=Resources, json_schema_extra=EMPTY)
    """Compute resources of each gateway."""
    pod_template: PodOverrides | None = None
    """A partial Pod that is merged over the gateways' Pods. Their container is named gateway."""


def access_problem(clients: Sequence[str], access: Sequence[ClientAccess] | None) -> str | None:
    """Why spec.access is invalid, or None."""
    entries = {entry.client: entry for entry in access or ()}
    if len(entries) < len(access or ()):
        return DUPLICATE_CLIENT
    if not entries.keys() <= set(clients):
        return NO_CLIENT
    if all(name in entries and not entries[name].admin for name in clients):
        return NO_ADMIN
    return None


def gateway_problem(
    clients: Sequence[str], access: Sequence[ClientAccess] | None, gateway: Gateway | None
) -> str | None:
    """Why spec.gateway is invalid, beginning with the field, or None."""
    if gateway is None:
        return None
    if gateway.client is not None and gateway.client not in clients:
        return f".gateway {NO_CLIENT}"
    if gateway.users is not None and not set(gateway.users.clients) <= set(clients):
        return f".gateway.users {NO_CLIENT}"
    entry = next((e for e in access or () if e.client == gateway.client), None)
    if gateway.anonymous and (entry is None or entry.admin or entry.write):
        return f".gateway {NO_READER}"
    return None


def rotation_annotation(client: str) -> str:
    """The annotation that rotates this client's key when it changes."""
    return f"rotate-client.dwcp.dev/{client}"


class AccessStatus(Model):
    """One client's rights, as stored in the cluster."""

    client: str
    """The client's name."""
    rights: str
    """The client's rights in words, such as "everything" or "read and write web/*"."""


class CertificateStatus(Model):
    """When a certificate in one of the cluster's Secrets expires."""

    secret: str
    """The name of the Secret."""
    file: str
    """tls.crt for the certificate and its chain, ca.crt for the authorities."""
    expires: Time
    """When it expires."""
    renew_by: Time
    """From this time on, its renewal is overdue, and the condition Degraded says so."""


class GatewayStatus(Model):
    """The status of the gateways."""

    endpoint: str
    """The address of the gateways inside Kubernetes."""
    external_endpoints: Annotated[tuple[str, ...], Field(strict=False)] | None = None
    """The addresses of the load balancer, once it has any."""
    node_port: int | None = None
    """The gateways' port on the nodes, if the Service has one."""
    replicas: int = 0
    """Number of gateways."""
    ready: int = 0
    """Number of gateways that answer."""
