"""The gateways' users and roles. They are replicated state, but key operations cannot reach them.

The members store them as one value that they don't interpret (dwcp_gateway.auth.accounts).
"""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct

from dwcp.wire.constants import ACCOUNTS_SUMMARY_LENGTH_MAX
from dwcp.wire.signing import Count


class AccountsGetRequest(Struct, frozen=True, array_like=True, tag="accounts_get"):
    """Ask for the accounts. Their data is left out if the client has this `version` already.

    `serializable` is as in a RangeRequest.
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
