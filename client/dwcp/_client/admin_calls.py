"""The methods of `Client` that administer the store: history, rights and document settings."""

from __future__ import annotations

from dwcp._arguments import checked
from dwcp._client.calls import Calls
from dwcp.keys import with_bytes
from dwcp.results import (
    Header,
    StatusResult,
)
from dwcp.wire.documents.strategies import (
    DocumentSettings,
    StrategiesGetRequest,
    StrategiesResponse,
    StrategiesSetRequest,
)
from dwcp.wire.operations import (
    Access,
    AccessGetRequest,
    AccessGetResponse,
    AccessSetRequest,
    AccessSetResponse,
    CompactionRequest,
    CompactionResponse,
    StatusRequest,
    StatusResponse,
)


@checked
class AdminCalls(Calls):
    """The base class of `Client`."""

    async def compact(self, revision: int, *, timeout_ms: int | None = None) -> Header:
        """Discard the history before a revision. The current values stay.

        Args:
            revision: The oldest revision that can still be read or watched afterwards.
            timeout_ms: How long to wait, in milliseconds. None uses the client's `deadline_ms`.

        Returns:
            The answer's `Header`.

        Raises:
            Refused: If the history is already compacted up to `revision`, `revision` is in the
                future, or this client lacks the admin right.
            DWCPError: If there is no valid answer in time, or the client is not running.

        Example:
            >>> old = await client.put("colour", "blue")
            >>> new = await client.put("colour", "red")
            >>> await client.compact(new.revision)
            >>> await client.range("colour", revision=old.revision)
            Traceback (most recent call last):
            dwcp.errors.Refused: etcdserver: mvcc: required revision has been compacted
        """
        header, _ = await self._driver.ask(
            CompactionRequest(revision), CompactionResponse, timeout_ms
        )
        return header

    async def store_status(self, *, timeout_ms: int | None = None) -> StatusResult:
        """Get the store's size, quota, last compaction and alarms.

        Args:
            timeout_ms: How long to wait, in milliseconds. None uses the client's `deadline_ms`.

        Returns:
            A `StatusResult`.

        Raises:
            DWCPError: If there is no valid answer in time, or the client is not running.

        Example:
            >>> status = (await client.store_status()).status
            >>> status.db_size < status.quota_bytes, status.alarms
            (True, ())
        """
        header, result = await self._driver.ask(StatusRequest(), StatusResponse, timeout_ms)
        return StatusResult(header, result)

    # --- access ------------------------------------------------------------------------------

    async def access(self, client: bytes, *, timeout_ms: int | None = None) -> Access | None:
        """Get a client's rights.

        Args:
            client: That client's public key, 32 bytes.
            timeout_ms: How long to wait, in milliseconds. None uses the client's `deadline_ms`.

        Returns:
            The `Access` that was set for the key. None means that none was set: a client with
            this key may do everything.

        Raises:
            Refused: If `client` does not have 32 bytes.
            DWCPError: If there is no valid answer in time, or the client is not running.

        Example:
            >>> key = dwcp.Ed25519Signer.load(".dwcp/client.key")
            >>> await client.access(key.public_key) is None
            True
        """
        _, result = await self._driver.ask(AccessGetRequest(client), AccessGetResponse, timeout_ms)
        return result.access

    async def set_access(
        self, client: bytes, access: Access | None, *, timeout_ms: int | None = None
    ) -> Header:
        """Replace a client's rights. The change also applies to its open watches.

        Keep at least one client with the admin right: nobody else can restore it.

        Args:
            client: That client's public key, 32 bytes. It need not be a client of the cluster yet.
            access: The new rights. None allows everything.
            timeout_ms: How long to wait, in milliseconds. None uses the client's `deadline_ms`.

        Returns:
            The answer's `Header`.

        Raises:
            Refused: If this client lacks the admin right, `client` does not have 32 bytes, or
                there are more than 1,024 grants.
            DWCPError: If there is no valid answer in time, or the client is not running.

        Example:
            >>> reader = dwcp.Ed25519Signer.generate().public_key
            >>> grant = dwcp.Grant(b"config/", dwcp.prefix_end("config/"), read=True)
            >>> await client.set_access(reader, dwcp.Access(grants=(grant,)))
            >>> (await client.access(reader)).grants == (grant,)
            True
        """
        request = AccessSetRequest(client, with_bytes(access))
        header, _ = await self._driver.ask(request, AccessSetResponse, timeout_ms)
        return header

    # --- documents ---------------------------------------------------------------------------

    async def document_settings(self, *, timeout_ms: int | None = None) -> DocumentSettings:
        """Get the settings of all documents: conflict strategies, retention and quota.

        Args:
            timeout_ms: How long to wait, in milliseconds. None uses the client's `deadline_ms`.

        Returns:
            The current `DocumentSettings`.

        Raises:
            DWCPError: If there is no valid answer in time, or the client is not running.

        Example:
            >>> (await client.document_settings()).retention_s  # 0: edits are kept forever
            0
        """
        _, result = await self._driver.ask(StrategiesGetRequest(), StrategiesResponse, timeout_ms)
        return result.settings

    async def set_document_settings(
        self, settings: DocumentSettings, *, timeout_ms: int | None = None
    ) -> Header:
        """Replace the settings of all documents.

        If the cluster's manifest has `spec.documents`, change that instead: the operator restores
        its settings.

        Args:
            settings: The new settings.
            timeout_ms: How long to wait, in milliseconds. None uses the client's `deadline_ms`.

        Returns:
            The answer's `Header`.

        Raises:
            Refused: If this client lacks the admin right, a rule is invalid, two rules apply to
                the same documents and path, or the rules are larger than 32 KiB.
            DWCPError: If there is no valid answer in time, or the client is not running.

        Example:
            >>> rule = dwcp.StrategyRule("plans/", "Prefix", path=(), strategy="Manual")
            >>> await client.set_document_settings(dwcp.DocumentSettings(rules=(rule,)))
            >>> (await client.document_settings()).rules == (rule,)
            True
        """
        request = StrategiesSetRequest(settings)
        header, _ = await self._driver.ask(request, StrategiesResponse, timeout_ms)
        return header
