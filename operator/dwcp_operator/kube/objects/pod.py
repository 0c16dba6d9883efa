"""Builds a member's Pod, and the parts that it shares with gateway and backup Pods.

The operator creates each member's Pod itself, without a StatefulSet, and decides when to restart
it. `subject` is the cluster. A `PodTemplate` has the user's settings, and its hash is the Pod's
revision. The operator restarts Pods whose revision is outdated.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from dwcp_operator.kube.objects import restore_keys
from dwcp_operator.kube.objects.names import (
    CLIENT_PORT,
    MEMBER_LABEL,
    PEER_PORT,
    RESTORED_LABEL,
    Object,
    Subject,
    manifest,
)
from dwcp_operator.kube.objects.resources import MEMBER_REQUESTS, with_defaults
from dwcp_operator.kube.objects.secrets import CERTIFICATE, PRIVATE_KEY, TOKEN
from dwcp_operator.kube.objects.site import Exposure, is_local
from dwcp_operator.resource.pods import PodTemplate, tracing_variables
from dwcp_operator.resource.template import with_overrides
from dwcp_runtime.probe_settings import PERIOD_S, QUERY, WAIT_S_MAX

USER: Final = 65532
GRACE_PERIOD_S: Final = 15
CONTAINER: Final = "replica"
ZONE_LABEL: Final = "topology.kubernetes.io/zone"
SPEC_HASH: Final = "dwcp.dev/spec-hash"
"""Annotation: the revision of the template that this Pod was made from."""
SAFE_TO_EVICT: Final = "cluster-autoscaler.kubernetes.io/safe-to-evict"
"""Annotation: without it, the cluster autoscaler never removes a node with a Pod of a custom
controller. The disruption budget still applies."""

_DATA: Final = "/data"
_TOKEN_DIRECTORY: Final = "/run/dwcp"  # noqa: S105 - a path
_TLS: Final = "tls"
TLS_DIRECTORY: Final = "/run/dwcp-tls"


@dataclass(frozen=True, slots=True)
class PodSettings:
    """The operator's settings for all Pods."""

    image: str
    """The image to use if the resource names none."""
    pull_policy: str | None = None
    """None leaves the choice to Kubernetes."""
    pull_secrets: tuple[str, ...] = ()
    namespace: str = ""
    """The operator's namespace, which has the `pull_secrets`."""
    assigned_ids: bool = False
    """True if the platform chooses the user and group ids, as OpenShift does."""
    allowed_images: tuple[str, ...] = field(default=("*",), kw_only=True)
    """Patterns for the images that a resource may name, besides `image`."""
    allowed_template_fields: tuple[str, ...] = field(default=("*",), kw_only=True)
    """The fields of `metadata` and `spec` that a template may set; * stands for all."""

    def container_fields(self, image: str | None = None) -> Object:
        """What all our containers share: the image, and the restricted security profile."""
        policy = {} if self.pull_policy is None else {"imagePullPolicy": self.pull_policy}
        security = {"allowPrivilegeEscalation": False, "readOnlyRootFilesystem": True}
        return {
            "image": image or self.image,
            **policy,
            "terminationMessagePolicy": "FallbackToLogsOnError",
            "securityContext": {**security, "capabilities": {"drop": ["ALL"]}},
        }

    def pod_fields(self, subject: Subject) -> Object:
        """What all our Pods share: an unprivileged user, the pull secret, and no API token.

        We leave fsGroupChangePolicy unset on purpose. The kubelet then gives the group access to
        all files at each mount, so a volume stays usable if the user id changes.
        """
        ids = {} if self.assigned_ids else {"runAsUser": USER, "runAsGroup": USER, "fsGroup": USER}
        security = {"runAsNonRoot": True, **ids, "seccompProfile": {"type": "RuntimeDefault"}}
        pull = {"imagePullSecrets": [{"name": subject.pull_secret}]} if self.pull_secrets else {}
        unused = {"automountServiceAccountToken": False, "enableServiceLinks": False}
        return {**unused, "securityContext": security, **pull}


def pod(
    subject: Subject,
    member: str,
    settings: PodSettings,
    template: PodTemplate,
    *,
    with_token: bool,
    exposure: Exposure | None = None,
) -> Object:
    """The Pod that runs a member on its volume, made from `template`.

    `with_token` mounts the one-time token with which the operator enrolls a new member.
    `exposure` has the public address of a member that other sites must reach.
    """
    metadata = subject.metadata(member, member)
    metadata["annotations"] = {SPEC_HASH: template.revision}
    if exposure:
        metadata["annotations"] |= exposure.annotations()
    container = _container(subject, member, settings, template, exposure)
    voters = _voters(subject, member)
    affinity = anti_affinity(voters)
    spread = even_spread(voters)
    if is_local(subject):
        # With externalTrafficPolicy Local, a site's members must share a node. Each has its own
        # port, but a load balancer chooses nodes for the whole Service.
        affinity = {"podAffinity": affinity["podAntiAffinity"]}
        spread = []
    spec = {
        "hostname": member,
        "subdomain": subject.members_service,
        "restartPolicy": "Always",
        "terminationGracePeriodSeconds": GRACE_PERIOD_S,
        "serviceAccountName": subject.account,
        **settings.pod_fields(subject),
        "tolerations": _tolerations(),
        "topologySpreadConstraints": spread,
        "affinity": affinity,
        "containers": [container],
    }
    body = manifest("v1", "Pod", metadata, spec=spec)
    _add_volumes(body, subject, member, with_token=with_token)
    body = with_overrides(body, template.pod_template)
    body["metadata"]["annotations"].setdefault(SAFE_TO_EVICT, "true")
    return body


def mounts_token(pod: Mapping[str, Any]) -> bool:
    """Whether this Pod mounts the member's token."""
    return any(volume.get("name") == TOKEN for volume in pod["spec"].get("volumes", ()))


def has_first_secrets(subject: Subject, pod: Mapping[str, Any]) -> bool:
    """Whether a Pod mounts the Secrets that spec.tls and spec.bootstrap call for.

    Users can change these fields until the cluster is founded, and the revision does not show that.
    """
    mounted = {
        volume["name"]: volume["secret"]["secretName"]
        for volume in pod["spec"]["volumes"]
        if "secret" in volume
    }
    restores = subject.restore_secret in mounted.values()
    return (mounted.get(_TLS), restores) == (subject.tls_secret, subject.restores)


def environment(variables: Mapping[str, str]) -> list[Object]:
    """The `env` of a container."""
    return [{"name": name, "value": value} for name, value in variables.items()]


def mount(pod: Object, volume: Object, path: str, *arguments: str, writes: bool = False) -> None:
    """Give a Pod's only container a volume, and the arguments that make it use the volume."""
    (container,) = pod["spec"]["containers"]
    mounted = {"name": volume["name"], "mountPath": path}
    if not writes:
        mounted["readOnly"] = True
    pod["spec"].setdefault("volumes", []).append(volume)
    container.setdefault("volumeMounts", []).append(mounted)
    container["args"] = [*container["args"], *arguments]


def claim_volume(name: str, claim: str) -> Object:
    """A volume with a claim. For read-only access, restrict the mount and not this volume.

    The kubelet applies no fsGroup to a read-only claim, so files that another user id has written
    would be unreadable. The file system could not replay its journal either.
    """
    return {"name": name, "persistentVolumeClaim": {"claimName": claim}}


def secret_volume(name: str, secret: str) -> Object:
    """A volume with a Secret's files, which only the Pod's user and group can read."""
    return {"name": name, "secret": {"secretName": secret, "defaultMode": 0o440}}


def _container(
    subject: Subject,
    member: str,
    settings: PodSettings,
    template: PodTemplate,
    exposure: Exposure | None,
) -> Object:
    ports = exposure.ports() if exposure else {"client": CLIENT_PORT, "peer": PEER_PORT}
    client_port_name = next(iter(ports))
    tracing = tracing_variables(template.tracing, f"{subject.name}-member")
    return {
        "name": CONTAINER,
        **settings.container_fields(template.image),
        "command": ["python", "-m", "dwcp_replica"],
        "args": [
            *("--name", member),
            *("--cluster", subject.name),
            *("--namespace", subject.namespace),
            *("--client-listen", f":{CLIENT_PORT}"),
            *("--peer-listen", f":{PEER_PORT}"),
            *template.arguments(),
            *(exposure.arguments() if exposure else ()),
        ],
        # A member that refuses its volume keeps running, so that the status can show the reason.
        "env": [*environment({"DWCP_STAY_ON_REFUSAL": "1", **tracing}), *_copy_checks()],
        "ports": [{"name": name, "containerPort": port} for name, port in ports.items()],
        "resources": with_defaults(template.resources, MEMBER_REQUESTS),
        **probes(client_port_name, CLIENT_PORT, "/healthz", tls=True),
    }


def _copy_checks() -> list[Object]:
    """Variables from which a member can tell that a backup tool has restored its Pod.

    Such a member must not vote, and it may start before the operator can stop it.
    """
    fields = {
        "DWCP_POD_NAMESPACE": "metadata.namespace",
        "DWCP_POD_RESTORED_BY": f"metadata.labels['{RESTORED_LABEL}']",
    }
    return [
        {"name": name, "valueFrom": {"fieldRef": {"fieldPath": path}}}
        for name, path in fields.items()
    ]


def _add_volumes(body: Object, subject: Subject, member: str, *, with_token: bool) -> None:
    mount(body, claim_volume("data", subject.claim(member)), _DATA, "--data", _DATA, writes=True)
    if with_token:
        token = secret_volume(TOKEN, subject.token_secret(member))
        mount(body, token, _TOKEN_DIRECTORY, "--token-file", f"{_TOKEN_DIRECTORY}/{TOKEN}")
    if subject.tls_secret is not None:
        options = ["--client-tls-certificate", f"{TLS_DIRECTORY}/{CERTIFICATE}"]
        options += ["--client-tls-key", f"{TLS_DIRECTORY}/{PRIVATE_KEY}"]
        mount(body, secret_volume(_TLS, subject.tls_secret), TLS_DIRECTORY, *options)
    # A member that joins later copies the data from the other members instead.
    if subject.restores and member not in subject.joining:
        keys = restore_keys.volume(subject, restore_keys.MEMBER)
        path = restore_keys.DIRECTORY
        mount(body, keys, path, "--restore", subject.restore_url, "--restore-tls", path)


def _voters(subject: Subject, member: str) -> Object:
    """Select the members that will vote together with this one, to spread them over nodes.

    That leaves out the member that this one replaces, so the two may share a node.
    """
    voters = subject.next_members if member in subject.next_members else subject.members
    others = [name for name in subject.everyone if name not in (*voters, member)]
    rules = [{"key": MEMBER_LABEL, "operator": "NotIn", "values": others}] if others else []
    return {"matchLabels": subject.selector, "matchExpressions": rules}


def _tolerations() -> list[Object]:
    """Tolerate an unreachable node.

    An eviction would not free the volume: the Pod stays until its node confirms that it has ended.
    Only a person or the cloud can know that the node is off. They then delete the Node or set the
    out-of-service taint, and Kubernetes removes the Pod.
    """
    keys = ("node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable")
    return [{"key": key, "operator": "Exists", "effect": "NoExecute"} for key in keys]


def even_spread(selector: Object) -> list[Object]:
    """Prefer an even spread, wherever the planner leaves the scheduler a choice."""
    return [
        {
            "maxSkew": 1,
            "topologyKey": key,
            "whenUnsatisfiable": "ScheduleAnyway",
            "labelSelector": selector,
        }
        for key in ("kubernetes.io/hostname", ZONE_LABEL)
    ]


def anti_affinity(selector: Object) -> Object:
    """Prefer a node without another such Pod, more strongly than the scheduler's own balance."""
    term = {"topologyKey": "kubernetes.io/hostname", "labelSelector": selector}
    preferred = [{"weight": 100, "podAffinityTerm": term}]
    return {"podAntiAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": preferred}}


def probes(port_name: str, port: int, live_path: str, *, tls: bool = False) -> Object:
    """The three probes of a server that answers /readyz and `live_path`.

    No probe fails during a normal start or stop.
    """
    where = {"port": port_name, "scheme": "HTTPS" if tls else "HTTP"}
    ready_path = f"/readyz?{QUERY}=1"
    return {
        "startupProbe": startup(f"{'https' if tls else 'http'}://localhost:{port}{ready_path}"),
        "livenessProbe": {
            "httpGet": {"path": live_path, **where},
            "periodSeconds": 10,
            "timeoutSeconds": 5,
            "failureThreshold": 6,
        },
        "readinessProbe": {
            "httpGet": {"path": ready_path, **where},
            "periodSeconds": PERIOD_S,
            "timeoutSeconds": 7,
            "failureThreshold": 1,  # the server itself waits before it reports a failure
        },
    }


def startup(url: str) -> Object:
    """A startup probe that runs once, and waits for this URL."""
    return {
        "exec": {"command": ["python", "-m", "dwcp_runtime.startup_probe", url]},
        "periodSeconds": 1,
        "timeoutSeconds": WAIT_S_MAX + 60,
        "failureThreshold": 1,
    }
