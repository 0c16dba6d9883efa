"""The names under which refusals are counted. docs/reference/limits.md explains each one."""

from typing import Literal

from dwcp.wire.hello import GatewayLimit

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
