"""Settings of Kubernetes probes. The operator defines the probes, and the servers answer them."""

from typing import Final

QUERY: Final = "kubelet"
"""The query parameter of /readyz that marks a kubelet's probe."""
PERIOD_S: Final = 5
"""The time between two readiness probes."""
WAIT_S_MAX: Final = 3600
"""After this long, a server passes the startup probe just by answering. It need not be ready."""
