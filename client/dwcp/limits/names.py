"""The names under which refusals are counted. docs/reference/limits.md explains each one."""

from typing import Literal

GatewayLimit = Literal[
    "gateway-queue", "watches", "logins", "open-calls", "too-many-connections", "too-much-memory"
]
"""The limits that a gateway reports to the members. Members have some of them too."""
Limit = Literal[
    GatewayLimit,
    "write-queue",
    "read-queue",
    "disk-full",
    "store-quota",
    "leases",
    "sessions",
    "documents-full",
    "documents-busy",
    "too-large",
    "slow-reader",
]
