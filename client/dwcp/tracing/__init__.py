"""OpenTelemetry traces (docs/how-to/tracing.md).

The modules of this package load OpenTelemetry. Import them only if `is_enabled` returns True.
"""

from __future__ import annotations

import os


def is_enabled() -> bool:
    """Whether this process records traces."""
    return os.environ.get("DWCP_TRACING") == "1"
