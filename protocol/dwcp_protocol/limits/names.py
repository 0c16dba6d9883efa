"""The names of the limits that can make a member or a gateway refuse a request.

Refusals are counted under these names. docs/reference/limits.md explains each limit.
"""

from typing import Literal

from dwcp_protocol.messages.hello import GatewayLimit

Limit = Literal[
    GatewayLimit,
    "write-queue",
    "read-queue",
    "disk-full",
    "store-quota",
    "leases",
    "sessions",
    "documents-full",
    "device-full",
    "documents-busy",
    "too-large",
    "slow-reader",
]

MeasuredLimit = Literal[
    "prefix-bytes",
    "allowance-bytes",
    "account-bytes",
    "document-bytes",
    "documents",
    "leases",
    "sessions",
    "connections",
]
"""The limits that fill up over time. Members report their use, so the status can warn early."""
