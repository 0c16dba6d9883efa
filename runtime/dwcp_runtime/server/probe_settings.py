"""Settings of Kubernetes probes. The operator defines the probes, and the servers answer them."""

from typing import Final

QUERY: Final = "kubelet"
"""The query parameter of /readyz that marks a kubelet's probe."""
PERIOD_S: Final = 5
"""The time between two readiness probes."""
LIVENESS_PERIOD_S: Final = 10
LIVENESS_TIMEOUT_S: Final = 5
LIVENESS_FAILURES_MAX: Final = 6
"""A server is restarted when this many liveness probes in a row have failed."""
WAIT_S_MAX: Final = 3600
"""How long the startup probe waits for a server to become ready.

After that time, the probe passes if the server answers at all.
"""
PROGRESS_PORT_VARIABLE: Final = "DWCP_PROGRESS_PORT"
"""Tells a backup Pod where to report its progress. An older image would refuse a new option."""
