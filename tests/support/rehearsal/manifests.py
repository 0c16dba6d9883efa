"""What the customer applies: the operator, the handbook's cluster, and the applications."""

import json
from pathlib import Path
from typing import Any, Final

import yaml

from support.pages import BLOCK, DOCS
from support.rehearsal.provider import HOME, IMAGE, POOL, PREFERRED

Object = dict[str, Any]

NAME: Final = "production"
ARCHIVE: Final = "trail"
"""The name of the audit archive's DWCPBackup, of its claim and of its key."""
AUDITOR: Final = "auditor"
"""The client that writes and reads the archive. It may not read any value."""
ENROLLER: Final = "devices"
"""The client that enrolls the devices."""
PREFIXES: Final = {
    "shop": ["config/", "invoices/", "locks/", "documents/sales"],
    "batch": ["dwcp-bench/"],
    "checker": [""],
}
"""The clients beside those of the handbook. `checker` belongs to the rehearsal itself."""
VAULT_CONFIG: Final = {
    "storage": {
        "etcd": {
            "address": f"https://{NAME}-gateway:2379",
            "ha_enabled": "true",
            "tls_ca_file": "/etc/dwcp/ca.crt",
            "tls_cert_file": "/etc/dwcp/tls.crt",
            "tls_key_file": "/etc/dwcp/tls.key",
        }
    },
    "listener": {"tcp": {"address": "0.0.0.0:8200", "tls_disable": True}},
    "disable_mlock": True,
    "cache_size": 64,  # so that reading a secret back shows what DWCP has
}
VAULT_SCRIPT: Final = f"""
echo '{json.dumps(VAULT_CONFIG)}' > /tmp/vault.json
export VAULT_API_ADDR=http://$POD_IP:8200 VAULT_CLUSTER_ADDR=https://$POD_IP:8201
until sleep 2 && [ -e /unseal/key ] && /app/vault operator unseal `cat /unseal/key`; do :; done &
exec /app/vault server -config /tmp/vault.json
"""


def operator(release_file: str) -> list[Object]:
    """The objects in the file of a release, with the operator on the node that never fails."""
    objects = list(yaml.safe_load_all(release_file))
    (deployment,) = (item for item in objects if item["kind"] == "Deployment")
    pod = deployment["spec"]["template"]["spec"]
    pod["nodeSelector"] = HOME
    pod["containers"][0]["resources"] = PREFERRED
    return objects


def cluster() -> Object:
    """The handbook's manifest, sized for one machine, with a node pool and our clients."""
    blocks = BLOCK.findall((DOCS / "how-to" / "operations.md").read_text())
    resource = yaml.safe_load(next(text for language, text in blocks if language == "yaml"))
    spec = resource["spec"]
    spec["storage"]["size"] = "2Gi"
    spec["logRetention"] = "256Mi"
    del spec["monitoring"]["labels"]  # the previous release lacks this field
    for part in (spec, spec["gateway"]):
        part["resources"]["requests"]["cpu"] = "250m"
    spec["podTemplate"] = spec["gateway"]["podTemplate"] = {"spec": {"nodeSelector": POOL}}
    spec["jobPodTemplate"] = {"spec": {"nodeSelector": HOME}}  # the backups outlive the pool
    _, web = spec["clients"]
    web["read"] = web["write"] = ["/vault/"]
    spec["clients"] += [{"name": c, "read": keys, "write": keys} for c, keys in PREFIXES.items()]
    spec["clients"].append({"name": AUDITOR, "audit": True})
    return resource


def _object(api: str, kind: str, name: str, **spec: object) -> Object:
    return {"apiVersion": api, "kind": kind, "metadata": {"name": name}, "spec": spec}


def backup(name: str, key: str, **schedule: object) -> list[Object]:
    """A DWCPBackup and its claim. The claim and the key's Secret are both called `key`."""
    size = {"requests": {"storage": "2Gi"}}
    spec = {"cluster": NAME, "claim": key, "keySecretName": key, **schedule}
    return [
        _object("v1", "PersistentVolumeClaim", key, accessModes=["ReadWriteOnce"], resources=size),
        _object("dwcp.dev/v1alpha1", "DWCPBackup", name, **spec),
    ]


def _pod(programs: Path, secret: str, *command: str, image: str = IMAGE) -> Object:
    token = {"name": "unseal", "key": "token", "optional": True}
    mounts = {"app": "/app", "dwcp": "/etc/dwcp", "unseal": "/unseal"}
    container = {
        "name": "app",
        "image": image,
        "command": command,
        "env": [
            {"name": "PYTHONPATH", "value": "/app"},
            # A real application's image has its bytecode. Here the first Pod writes it.
            {"name": "PYTHONDONTWRITEBYTECODE", "value": ""},
            {"name": "HOME", "value": "/tmp"},
            {"name": "SHOP_DWCP", "value": "/etc/dwcp"},
            {"name": "VAULT_ADDR", "value": "http://127.0.0.1:8200"},
            {"name": "VAULT_TOKEN", "valueFrom": {"secretKeyRef": token}},
            {"name": "POD_IP", "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}},
        ],
        "resources": {"requests": {"cpu": "100m"}},
        "volumeMounts": [{"name": name, "mountPath": path} for name, path in mounts.items()],
    }
    volumes = [
        {"name": "app", "hostPath": {"path": str(programs)}},
        {"name": "dwcp", "secret": {"secretName": f"{NAME}-{secret}"}},
        {"name": "unseal", "secret": {"secretName": "unseal", "optional": True}},
    ]
    return {"nodeSelector": HOME, "containers": [container], "volumes": volumes}


def shell(programs: Path, client: str) -> Object:
    """A Pod that has a client's name and key, and waits for commands."""
    pod = _pod(programs, f"client-{client}", "sleep", "infinity")
    if client == AUDITOR:
        pod["volumes"] += [
            {"name": "archive", "persistentVolumeClaim": {"claimName": ARCHIVE}},
            {"name": "archive-key", "secret": {"secretName": ARCHIVE}},
        ]
        pod["containers"][0]["volumeMounts"] += [
            {"name": name, "mountPath": f"/{name}", "readOnly": True}
            for name in ("archive", "archive-key")
        ]
    return _object("v1", "Pod", client, terminationGracePeriodSeconds=1, **pod)


def _service(name: str, pod: Object, port: int, ready: str) -> list[Object]:
    probe = {"httpGet": {"path": ready, "port": port}, "periodSeconds": 2, "timeoutSeconds": 10}
    # A Pod keeps serving until kube-proxy has removed it from the Service.
    lifecycle = {"preStop": {"sleep": {"seconds": 3}}}
    pod["containers"][0] |= {"readinessProbe": probe, "lifecycle": lifecycle}
    labels = {"app": name}
    spec = {
        "selector": {"matchLabels": labels},
        "template": {"metadata": {"labels": labels}, "spec": pod},
    }
    return [
        _object("apps/v1", "Deployment", name, replicas=2, minReadySeconds=5, **spec),
        _object("v1", "Service", name, selector=labels, ports=[{"port": port}]),
    ]


def shop(programs: Path, client: str, image: str) -> list[Object]:
    command = "python -m gunicorn --preload --workers 2 --bind :8000 support.rehearsal.shop_app:app"
    pod = _pod(programs, f"client-{client}", *command.split(), image=image)
    return _service("shop", pod, 8000, "/ready")


def vault(programs: Path) -> list[Object]:
    pod = _pod(programs, "gateway-client", "sh", "-c", VAULT_SCRIPT)
    return _service("vault", pod, 8200, "/v1/sys/health?standbyok=true")
