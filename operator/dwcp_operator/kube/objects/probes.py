"""The probes of our containers. None fails while a container starts or stops as it should."""

from __future__ import annotations

from dwcp_operator.kube.objects.names import Object
from dwcp_runtime.probe_settings import PERIOD_S, QUERY, WAIT_S_MAX


def probes(port_name: str, port: int, live_path: str, *, tls: bool = False) -> Object:
    """The three probes of a server that answers /readyz and `live_path`."""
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
            "failureThreshold": 1,  # the server has waited before it says no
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
