"""The names under which refusals are counted. docs/reference/limits.md explains each one."""

from typing import Literal

Limit = Literal[
    "gateway-queue",
    "write-queue",
    "read-queue",
    "watches",
    "disk-full",
    "store-quota",
    "leases",
    "sessions",
    "documents-full",
    "documents-busy",
    "logins",
    "too-large",
    "too-many-connections",
    "too-much-memory",
    "slow-reader",
]
