"""The messages with which gateways read and replace their users and roles.

A gateway serves etcd's API in front of the cluster. The members store the accounts of all gateways
as one opaque value (dwcp_gateway.auth.accounts). Operations on keys cannot reach that value.
"""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct

from dwcp.wire.constants import ACCOUNTS_SUMMARY_LENGTH_MAX
from dwcp.wire.signing import Count


class AccountsGetRequest(Struct, frozen=True, array_like=True, tag="accounts_get"):
    """Ask for the accounts. Their data is left out if the client has this `version` already.

    With `serializable`, a member that is behind may answer, so the result can be outdated.
    """

    version: Count = 0
    serializable: bool = False


class AccountsSetRequest(Struct, frozen=True, array_like=True, tag="accounts_set"):
    """Replace the accounts if they still have this `version`. Requires admin rights.

    `summary` tells the audit trail what has changed.
    """

    version: Count
    enabled: bool
    data: bytes
    summary: Annotated[str, Meta(max_length=ACCOUNTS_SUMMARY_LENGTH_MAX)] = ""


class AccountsResponse(Struct, frozen=True, array_like=True, tag="accounts"):
    """The accounts' version, which counts from 1, and whether gateways must authenticate callers.

    `data` contains hashes of passwords, so only administrators get it.
    """

    version: Count = 1
    enabled: bool = False
    data: bytes | None = None
