"""Stores the users and roles of the gateways, which serve etcd's API in front of the cluster.

They are replicated so that all gateways see the same accounts. The store keeps them as one opaque
value with a version number. The messages are in dwcp.wire.accounts.
"""

from __future__ import annotations

from typing import Final

from dwcp.wire.accounts import AccountsGetRequest, AccountsResponse, AccountsSetRequest
from dwcp.wire.constants import ACCOUNTS_BYTES_MAX
from dwcp.wire.operations import Failure
from dwcp_replica.store import failures
from dwcp_replica.store.layout import ACCOUNTS, decoder, encode
from dwcp_replica.store.undo import UndoRecords

_DATA: Final = ACCOUNTS + b"d"
"""The data has its own record, because gateways read the version much more often than the data."""
_decode = decoder(AccountsResponse)


class AccountTable:
    """The accounts, as of the last executed entry."""

    def __init__(self, records: UndoRecords) -> None:
        self._records = records

    def get(self, request: AccountsGetRequest, *, is_admin: bool) -> AccountsResponse:
        """Return the version. An administrator whose copy is outdated also gets the data."""
        head = self._head()
        # The data contains password hashes, which others could try to crack offline.
        if not is_admin or request.version == head.version:
            return head
        return AccountsResponse(head.version, head.enabled, self._records.get(_DATA) or b"")

    def set(self, request: AccountsSetRequest) -> AccountsResponse | Failure:
        """Replace the accounts, unless they have changed since the client read them."""
        if len(request.data) > ACCOUNTS_BYTES_MAX:
            return failures.ACCOUNTS_TOO_LARGE
        # Two gateways may edit the same version. The second must not undo the first's change.
        if request.version != self._head().version:
            return failures.ACCOUNTS_CHANGED
        head = AccountsResponse(request.version + 1, request.enabled)
        self._records.set(ACCOUNTS, encode(head))
        self._records.set(_DATA, request.data)
        return head

    def _head(self) -> AccountsResponse:
        data = self._records.get(ACCOUNTS)
        return AccountsResponse() if data is None else _decode(data)
