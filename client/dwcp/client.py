"""`Client`, the asyncio client through which applications use a DWCP cluster.

Up to f of the cluster's members may lie, so the client accepts only answers that f+1 have signed.
It learns the members' keys from *epoch records*: signed lists of the members and clients, of which
the first is the *genesis*.

This module creates clients, and has the methods for watches, locks, mirrors and documents. The
plain requests are in _client/calls.py. A `Driver` does the work behind both.
"""

from __future__ import annotations

import ssl
from collections.abc import Collection, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final, Self

from dwcp._arguments import check_created, checked
from dwcp._client.calls import Calls
from dwcp._client.drivers import Drivers
from dwcp._session.operation_queue import Limits
from dwcp.directory import CLIENT_KEY_FILE, ClientFiles, KeySource, read_directory, verified_genesis
from dwcp.driver import Driver
from dwcp.identity import Ed25519Signer
from dwcp.keys import as_bytes, key_range
from dwcp.recipes.lock import TTL_S, Election, Lock
from dwcp.recipes.mirror import MAX_AGE_MS, Mirror
from dwcp.recipes.update import ATTEMPTS, Changes, Modify, update
from dwcp.results import DocumentList
from dwcp.txn import Condition
from dwcp.watch import Watch
from dwcp.wire.documents.names import DocumentListRequest, DocumentNames
from dwcp.wire.epoch_chain import CertifiedRecord, RecordChain
from dwcp.wire.records import EpochRecord, SignedGenesis
from dwcp.wire.rights import (
    NO_RIGHTS,
    ClientRights,
)
from dwcp.wire.sites import rights_in
from dwcp.wire.watch import Filter

if TYPE_CHECKING:  # imported on first use: most programs have no documents
    from dwcp.documents.doc import Doc

DEADLINE_MS: Final = 30_000
DOCUMENTS_FILE: Final = "documents.db"


@checked
class Client(Calls):
    """A connection to a whole cluster. It accepts only answers that enough members have signed.

    Create a client with `from_directory` or `connect`, in `async with` or at module level. It
    connects at its first use in each process and event loop. A forked child inherits no lock or
    lease. It reconnects and retries by itself, and the cluster executes each call at most once.

    Every method that sends a request can raise these errors, besides those that it lists:

    - `TimedOut`, `Busy` or `Refused`: nothing was executed.
    - `Indeterminate`: the request was sent, and may have been executed. Read before you retry.
    - `BrokenAnswer`: the members signed an answer that does not match the request.
    - `HistoryWentBack`: the cluster has lost writes that this client has seen. Do not retry.
    - `ClientClosed` or `ClientFailed`: the client is not running. If the call had already begun, it
      may have been executed.
    - `TypeError`: an argument has the wrong type. Nothing was sent.

    Example:
        >>> async with dwcp.Client.from_directory(".dwcp") as client:
        ...     await client.put("colour", "blue")
        ...     print((await client.get("colour")).value, len(client.record.members))
        b'blue' 4
    """

    def __new__(cls, *arguments: object, **_named: object) -> Self:
        """Raises TypeError unless `connect` or `from_directory` calls it."""
        check_created(cls, arguments, Drivers)
        return super().__new__(cls)

    @classmethod
    def connect(
        cls,
        genesis: SignedGenesis | EpochRecord,
        key: Ed25519Signer,
        *,
        deadline_ms: int = DEADLINE_MS,
        limits: Limits | None = None,
        authority: ssl.SSLContext | None = None,
        documents_dir: Path | str | None = None,
        via: Collection[str] | None = None,
        records: tuple[CertifiedRecord, ...] = (),
        short_lived: bool = False,
    ) -> Self:
        """Create a client from a genesis record and a key. It connects at its first use.

        Args:
            genesis: The cluster's first epoch record. A `SignedGenesis` is verified. A bare
                `EpochRecord` is trusted as it is.
            key: The private key of one of the cluster's clients.
            deadline_ms: How long each call waits for its answer by default, in milliseconds.
            limits: The sizes of the client's queues, and its retry times. None uses the defaults.
            authority: A TLS context that verifies the members' certificates. With None, each
                member must show the certificate that its record names.
            documents_dir: A folder that stores documents, for offline work. It is created if
                necessary. Only one client at a time can use it. None keeps documents in memory.
            via: The names of the members to sync documents with. None means all members.
            records: The records of later epochs, which are verified. They are needed if the key
                was added after genesis, or the first members have been replaced.
            short_lived: Whether to start about 0.3 s faster. The client then pauses for that long
                at the first change of epoch.

        Returns:
            A client that has not connected yet.

        Raises:
            BadCluster: If `genesis` or `records` are invalid, or `key` is not a client's key in
                the newest of them.

        Example:
            >>> key = dwcp.Ed25519Signer.load(".dwcp/client.key")
            >>> async with dwcp.Client.connect(client.genesis, key, deadline_ms=60_000) as second:
            ...     await second.put("colour", "blue")
        """
        if isinstance(genesis, SignedGenesis):
            genesis = verified_genesis(genesis)
        drivers = _drivers(
            genesis,
            key,
            None,
            records,
            deadline_ms=deadline_ms,
            limits=limits,
            authority=authority,
            documents_dir=documents_dir,
            via=via,
            short_lived=short_lived,
        )
        return cls(drivers)

    @classmethod
    def from_directory(
        cls,
        data_dir: Path | str,
        *,
        deadline_ms: int = DEADLINE_MS,
        limits: Limits | None = None,
        documents_dir: Path | str | None = None,
        via: Collection[str] | None = None,
        key_file: str = CLIENT_KEY_FILE,
        short_lived: bool = False,
    ) -> Self:
        """Create a client from the files in a directory. It connects at its first use.

        If its key is rotated, the client reads the new key from the directory and continues. Until
        the key is there, calls wait. A write that was in flight raises `Indeterminate`.

        Args:
            data_dir: The directory of `dwcp up`, or a mounted client Secret. It contains
                `genesis.msgpack` and the key. It may also contain `ca.crt`, the authority for the
                members' certificates, and `epochs.msgpack`, the records of later epochs. The
                client never writes to it.
            deadline_ms: How long each call waits for its answer by default, in milliseconds.
            limits: The sizes of the client's queues, and its retry times. None uses the defaults.
            documents_dir: A folder that stores documents, for offline work. It is created if
                necessary. Only one client at a time can use it. None keeps documents in memory.
            via: The names of the members to sync documents with. None means all members.
            key_file: The file with the client's private key, relative to `data_dir`.
            short_lived: Whether to start about 0.3 s faster. The client then pauses for that long
                at the first change of epoch.

        Returns:
            A client that has not connected yet.

        Raises:
            BadCluster: If a file is missing or invalid, or the key is not a client's key.

        Example:
            >>> async with dwcp.Client.from_directory(".dwcp") as client:
            ...     await client.put("colour", "blue")
        """
        files = read_directory(Path(data_dir), key_file)
        drivers = _drivers(
            verified_genesis(files.genesis),
            files.key,
            files.key_source,
            files.records,
            deadline_ms=deadline_ms,
            limits=limits,
            authority=files.authority,
            documents_dir=documents_dir,
            via=via,
            short_lived=short_lived,
        )
        drivers.directory = Path(data_dir).absolute()
        return cls(drivers)

    async def __aenter__(self) -> Self:
        self._driver.start()
        return self

    async def __aexit__(self, *error: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Close the session and all connections. The end of `async with` does this, too.

        It releases the locks, elections and leases of running blocks, and waits up to 10 s for
        that. Those blocks end with `LockLost`. Leases from `lease_grant` stay.

        Waiting calls and open watches end with `ClientClosed`. A client cannot be started again.
        Closing it twice does nothing. Other processes, such as the parent, are not affected.

        Without `documents_dir`, it waits up to 3 s for edits of documents that are not safe yet,
        and logs a warning if some remain.

        Raises:
            DocumentFileError: If received edits of documents cannot be saved.

        Example:
            >>> async with dwcp.Client.from_directory(".dwcp") as client:
            ...     await client.close()
            ...     await client.get("colour")
            Traceback (most recent call last):
            dwcp.errors.ClientClosed: the client is closed: create a new one
        """
        self._drivers.is_closed = True
        await self._drivers.release()

    def watch(
        self,
        key: str | bytes | None = None,
        range_end: str | bytes = b"",
        *,
        prefix: str | bytes | None = None,
        start_revision: int = 0,
        filters: Sequence[Filter] = (),
        prev_kv: bool = False,
        progress: bool = False,
    ) -> Watch:
        """Watch one key, a prefix or a range of keys for changes.

        Args:
            key: The key, or the first key of the range. Empty means the lowest possible key.
            range_end: The first key after the range, as in `range`. Empty means only `key`.
            prefix: Instead of `key`: watch all keys that start with this. "" means all keys.
            start_revision: The first revision to report. 0 starts with the next change.
            filters: The kinds of events to leave out: `"NOPUT"`, `"NODELETE"`.
            prev_kv: Whether events include the key's previous version, unless it is compacted.
            progress: Whether to also get responses without events, about every 5 s. They say up
                to which revision nothing has changed.

        Returns:
            A `Watch`. Start it with `async with`, and read it with `async for`.

        Raises:
            Refused: If the range is empty. `Watch` lists the errors of a running watch.
            TooLarge: If the two keys together are larger than 1.5 MiB.

        Example:
            >>> async with client.watch(prefix="config/") as watch:
            ...     await client.put("config/colour", "blue")
            ...     async for response in watch:
            ...         print([(event.type, event.kv.key) for event in response.events])
            ...         break
            [('PUT', b'config/colour')]
        """
        subscription = self._driver.watch(
            *key_range(key, range_end, prefix),
            start_revision=start_revision,
            filters=filters,
            prev_kv=prev_kv,
            progress=progress,
        )
        return Watch(subscription, self._driver)

    def lock(self, name: str | bytes, *, ttl_s: int = TTL_S, timeout_ms: int | None = None) -> Lock:
        """Hold a lock while a block runs. `dwcp lock` and `etcdctl lock` use the same locks.

        Args:
            name: The lock's name. The lock uses all keys that start with `name/`, so store nothing
                else there, not even other locks.
            ttl_s: How long the lock outlasts a holder that has crashed, in seconds. At least 2.
            timeout_ms: How long to wait for the lock, in milliseconds. None means no limit. With 0,
                it asks the cluster once, and does not wait for another holder.

        Returns:
            A `Lock`, to be used in `async with`. If the wait fails or is cancelled, the caller
            leaves the queue.

        Raises:
            LockLost: When the block ends, if the lock was lost meanwhile.
            NotAcquired: When the block begins, if `timeout_ms` has passed.
            Refused: When the block begins, if this client may not read and write the lock's keys,
                or one of them has no lease.
            DWCPError: When the block begins, any error of `lease_grant`.

        Example:
            >>> async with client.lock("locks/report") as lock:
            ...     written = await client.txn([lock.guard], [dwcp.Put("report", "done")])
            >>> written.succeeded
            True
        """
        return Lock(self, as_bytes(name), b"", ttl_s, timeout_ms)

    def election(
        self,
        name: str | bytes,
        value: str | bytes = b"",
        *,
        ttl_s: int = TTL_S,
        timeout_ms: int | None = None,
    ) -> Election:
        """Be the leader while a block runs, or find the leader. `etcdctl elect` can take part.

        Args:
            name: The election's name. It uses all keys that start with `name/`.
            value: What others see while this candidate is the leader, such as its address.
                Empty means its host and process ID.
            ttl_s: How long a leader that has crashed stays the leader, in seconds. At least 2.
            timeout_ms: How long to wait until this candidate is elected, as in `lock`.

        Returns:
            An `Election`. Use it in `async with` to be a candidate.

        Raises:
            DWCPError: When the block begins or ends, any error of `lock`.

        Example:
            >>> async with client.election("elections/scheduler", "10.0.0.7") as election:
            ...     print((await election.leader()).value)
            b'10.0.0.7'
        """
        return Election(self, as_bytes(name), as_bytes(value), ttl_s, timeout_ms)

    async def update(
        self,
        keys: str | bytes | Collection[str | bytes],
        modify: Modify,
        *,
        guard: Condition | None = None,
        attempts: int = ATTEMPTS,
        timeout_ms: int | None = None,
    ) -> Changes:
        """Read keys, compute new values and write them, all atomically. It retries on conflicts.

        Args:
            keys: The key or keys to read, up to 127. They keep their leases.
            modify: A function that gets a dict of the values of those `keys` that exist, and
                returns a dict of the values to write. None deletes a key. It may run several times,
                so it should have no other effects. If it raises an error, nothing is written.
            guard: The `guard` of a lock or an election, without which nothing is written.
            attempts: How often to try. The random pause between attempts grows up to 1 s.
            timeout_ms: How long all attempts may take together, in milliseconds. None uses the
                client's `deadline_ms` for each request.

        Returns:
            The dict that was written.

        Raises:
            Conflict: If other callers changed one of `keys` during every attempt.
            LockLost: If `guard` does not hold. This call has written nothing.
            Indeterminate: If a write got no answer. It is not retried, so it takes effect at most
                once.
            DWCPError: Any other error of `txn`.

        Example:
            >>> def count(old):
            ...     return {"visits": str(int(old.get("visits", 0)) + 1)}
            >>> await client.update("visits", count)
            {'visits': '1'}
        """
        return await update(self, keys, modify, guard, attempts, timeout_ms)

    def mirror(self, prefix: str | bytes, *, max_age_ms: int = MAX_AGE_MS) -> Mirror:
        """Keep a current copy of the keys with a prefix in memory while a block runs.

        Args:
            prefix: The start of the keys. "" means all keys.
            max_age_ms: How outdated the copy may be before reading it raises `Stale`, in
                milliseconds. The mirror sends three small reads in this time.

        Returns:
            A `Mirror`, to be used in `async with`. The block begins when the copy is complete.
            With `SyncClient`, you can also keep one at module level, without a block. Its first
            use in each process then waits for the copy, up to `deadline_ms` for each page.

        Raises:
            DWCPError: When the block begins, any error of `range`.

        Example:
            >>> await client.put("config/colour", "blue")
            >>> async with client.mirror("config/") as config:
            ...     print(config.get("config/colour"))
            b'blue'
        """
        return Mirror(self, as_bytes(prefix), max_age_ms)

    def doc(self, name: str) -> Doc:
        """Open a shared document. It syncs in the background until the client is closed.

        This does not wait for the network. The document starts empty, or with the copy in
        `documents_dir`. Call `Doc.synced` before you read or edit it.

        Args:
            name: The document's name, 1 to 256 characters. The first edit creates the document.

        Returns:
            A `Doc`.

        Raises:
            Refused: If the name is empty or too long.
            ClientClosed: If the client is not running.
            DocumentFileError: If `documents_dir` cannot be used, for example because another
                process is using it.

        Example:
            >>> doc = client.doc("notes")
            >>> await doc.synced()
            >>> with doc.edit() as edit:
            ...     edit.insert("body", 0, "Hello")
            >>> await doc.safe()
            >>> doc.view()
            {'body': 'Hello'}
        """
        return self._driver.doc(name)

    async def list_documents(
        self,
        prefix: str = "",
        *,
        after: str = "",
        limit: int = 1000,
        timeout_ms: int | None = None,
    ) -> DocumentList:
        """List the documents that this client may read, one page at a time.

        This needs a quorum. Pages are not taken at one point in time.

        Args:
            prefix: List only the names that start with this.
            after: List only the names after this one. Use the previous page's `after`.
            limit: The maximum number of names, from 1 to 1,000.
            timeout_ms: How long to wait, in milliseconds. None uses the client's `deadline_ms`.

        Returns:
            A `DocumentList`.

        Raises:
            Refused: If `limit` is out of range, or `prefix` or `after` has over 256 characters.

        Example:
            >>> doc = client.doc("plans/2027")
            >>> with doc.edit() as edit:
            ...     edit.set("title", "Plan")
            >>> await doc.safe()
            >>> (await client.list_documents("plans/")).names
            ('plans/2027',)
        """
        request = DocumentListRequest(prefix, after, limit)
        _, page = await self._driver.ask(request, DocumentNames, timeout_ms)
        return DocumentList(page.names, page.more, page.names[-1] if page.more else "")

    async def delete_document(self, name: str, *, timeout_ms: int | None = None) -> bool:
        """Delete a document, and free its name and its space. This needs a quorum.

        Edits that are on their way or offline are deleted too. Each `Doc` that has the document
        open raises `DocumentDeleted` once its client hears of it.

        Args:
            name: The document's name.
            timeout_ms: How long to wait, in milliseconds. None uses the client's `deadline_ms`.

        Returns:
            True if the document existed.

        Raises:
            Refused: If this client may not write the key `documents/NAME`.

        Example:
            >>> doc = client.doc("cart")
            >>> with doc.edit() as edit:
            ...     edit.set("apples", 3)
            >>> await doc.safe()
            >>> await client.delete_document(doc.name), client.doc("cart").view()
            (True, {})
        """
        return await self._driver.delete_document(name, timeout_ms)

    @property
    def liars(self) -> Mapping[str, str]:
        """The members that provably lied to this client: each name with a description."""
        return self._driver.liars

    @property
    def connected(self) -> Mapping[str, bool]:
        """The current members: each name with whether this client is connected to it."""
        return self._driver.connected

    @property
    def public_key(self) -> bytes:
        """This client's public key: 32 bytes. It changes when the key is rotated."""
        return self._driver.public_key

    @property
    def genesis(self) -> EpochRecord:
        """The cluster's first epoch record."""
        return self._driver.genesis

    async def rights(self, *, timeout_ms: int | None = None) -> ClientRights:
        """Get this client's rights. To change them, edit `spec.clients` in the manifest.

        Args:
            timeout_ms: How long to wait, in milliseconds. None uses the client's `deadline_ms`.

        Returns:
            The current `ClientRights`. With sites, they include the limits of the policy.

        Raises:
            DWCPError: If there is no valid answer in time, or the client is not running.

        Example:
            >>> await client.rights()
            ClientRights(read=('',), write=('',), admin=True, audit=True)
        """
        # Verifying any answer makes the client fetch the current record, which holds the rights.
        await self.store_status(timeout_ms=timeout_ms)
        return rights_in(self.record).get(self.public_key, NO_RIGHTS)

    @property
    def record(self) -> EpochRecord:
        """The newest verified epoch record. It names the current members and clients."""
        return self._driver.record


def chain_of(client: Client) -> RecordChain:
    """The epoch records that a client has verified. Do not change them."""
    return client._driver.chain


def client_of(
    files: ClientFiles, *, deadline_ms: int = DEADLINE_MS, short_lived: bool = False
) -> Client:
    """A client for files that were read before. Raises BadCluster."""
    drivers = _drivers(
        verified_genesis(files.genesis),
        files.key,
        files.key_source,
        files.records,
        deadline_ms=deadline_ms,
        authority=files.authority,
        short_lived=short_lived,
    )
    return Client(drivers)


def _drivers(
    genesis: EpochRecord,
    key: Ed25519Signer,
    key_source: KeySource | None,
    records: tuple[CertifiedRecord, ...],
    *,
    deadline_ms: int,
    authority: ssl.SSLContext | None,
    short_lived: bool,
    limits: Limits | None = None,
    documents_dir: Path | str | None = None,
    via: Collection[str] | None = None,
) -> Drivers:
    create = partial(
        Driver,
        genesis,
        key_source=key_source,
        deadline_ms=deadline_ms,
        limits=limits,
        authority=authority,
        document_file=None if documents_dir is None else Path(documents_dir, DOCUMENTS_FILE),
        via=via,
        short_lived=short_lived,
    )
    return Drivers(create, key, records)
