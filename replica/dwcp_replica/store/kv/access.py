"""Permissions of clients: which keys a client may read and write.

A client without an entry may do everything. This is the case for all clients of a new cluster. A
client with an entry may read and write the keys that its grants cover, and do administrative work
if the entry allows it.

Entries are changed by operations in the log. A changed permission therefore applies from the same
log position on, on every replica.

The epoch record lists the clients. Any other key has no permissions, even if it has an entry.
Entries can be created before their client is added.

A restored cluster usually has new keys. A restore therefore also stores each entry under its
client's name, where it applies until the client's rights are next set.

Whoever renews a lease, revokes it or attaches a key to it decides how long its keys live. As in
etcd, this needs the permission to write all of them now. A lease also belongs to the client that
granted it: others must be allowed to write every key that the owner may write, unless the owner is
no longer a client. Gateways with equal permissions thus share their leases.

A lease expires whatever has become of its owner's permissions. Otherwise the locks of a revoked
client would be held forever.

In a cluster of sites, no stored entry counts (site_rights.py), and a lease belongs to a site.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import lru_cache
from itertools import starmap

from dwcp.keys import interval_read
from dwcp.wire.accounts import AccountsGetRequest
from dwcp.wire.documents.frontiers import FrontierGetRequest
from dwcp.wire.documents.names import (
    DocumentCreateRequest,
    DocumentDeleteRequest,
    DocumentListRequest,
)
from dwcp.wire.documents.strategies import StrategiesGetRequest
from dwcp.wire.operations import (
    Access,
    AccessGetRequest,
    AccessGetResponse,
    AccessSetRequest,
    AccessSetResponse,
    DeleteRangeRequest,
    DocumentRequest,
    Failure,
    Grant,
    HistoryRequest,
    KeyOperation,
    LeaseGrantRequest,
    LeaseKeepAliveRequest,
    LeaseLeasesRequest,
    LeaseRevokeRequest,
    LeaseTimeToLiveRequest,
    ListRequest,
    PageRequest,
    PutRequest,
    RangeRequest,
    StatusRequest,
    TxnRequest,
)
from dwcp.wire.records import ClientIdentity
from dwcp.wire.sites import Sites
from dwcp_replica.store import failures
from dwcp_replica.store.kv.leases import Leases
from dwcp_replica.store.layout import ACCESS, FROM_KEY, after, decoder, encode, record_bytes
from dwcp_replica.store.meter import Meter
from dwcp_replica.store.sites.site_rights import MACHINE_KEY, SiteRights
from dwcp_replica.store.undo import UndoRecords

DOCUMENT_PREFIX = b"documents/"
"""Permissions apply to keys. For this purpose, documents are keys with this prefix."""
GRANTS_PER_UNIT = 32
"""Comparing a key with this many grants is one unit of work."""
_GRANT_BYTES = 32
"""The size of a typical grant, to estimate their number without decoding them."""
ENTRIES_BYTES_MAX = 4 * 1024**2
"""The size of all entries. They need a limit of their own, because a full store accepts them."""
NOTHING = Access()
"""The permissions of anybody who is not a client."""
_FOR_ALL_CLIENTS = (
    StatusRequest,
    AccessGetRequest,
    AccountsGetRequest,
    StrategiesGetRequest,
    DocumentListRequest,
)
"""Any other operation without a rule of its own is for administrators."""

_BY_NAME = ACCESS + bytes(32)

_decode = decoder(Access)


class AccessTable:
    """The permissions of clients, by public key (32 bytes)."""

    def __init__(self, records: UndoRecords, leases: Leases, meter: Meter) -> None:
        self._records = records
        self._meter = meter
        self._latest: tuple[bytes, Access | None] | None = None
        """The entry that was read last. All operations of an envelope need the same one."""
        self._leases = leases
        self._sites: SiteRights | None = None
        self._by_name: dict[bytes, bytes] = {}
        """The record with the restored rights of each client's name."""
        self.clients: frozenset[bytes] | None = None
        """The public keys of the current epoch's clients. None: permissions are not checked."""

    def set_clients(
        self,
        clients: frozenset[bytes],
        names: Iterable[ClientIdentity] = (),
        sites: Sites | None = None,
    ) -> None:
        """Set the keys of the epoch's clients. All other keys have no permissions."""
        self.clients = clients
        self._sites = None if sites is None else SiteRights(sites)
        self._by_name = {one.key: _BY_NAME + one.name.encode() for one in names}
        self._latest = None

    def keep_by_name(self) -> None:
        """Let the clients of a restored cluster inherit the rights of their names."""
        for client, key in self._by_name.items():
            if (data := self._records.get(ACCESS + client)) is not None:
                self._records.set(key, data)

    def knows(self, client: bytes) -> bool:
        """True if the key belongs to a client."""
        return self.clients is None or client in self.clients

    def of(self, client: bytes) -> Access | None:
        """Return the permissions of a key. None allows everything."""
        if self._latest is None or self._latest[0] != client:
            # A key without an entry may do everything, so this must not apply to a removed client.
            self._latest = (client, self._entry(client) if self.knows(client) else NOTHING)
        return self._latest[1]

    def _entry(self, client: bytes) -> Access | None:
        if self._sites is not None:
            return self._sites.access.get(client, NOTHING)
        data = self._records.get(ACCESS + client)
        if data is None and client in self._by_name:
            data = self._records.get(self._by_name[client])
        return None if data is None else _decode(data)

    def forget(self) -> None:
        """Clear the cached entry, because changes were undone."""
        self._latest = None

    def set(self, request: AccessSetRequest) -> AccessSetResponse | Failure:
        """Change a client's entry. After a Failure, the caller must undo the change."""
        self._latest = None
        if request.client in self._by_name:
            self._records.remove(self._by_name[request.client])
        if request.access is None:
            self._records.remove(ACCESS + request.client)
            return AccessSetResponse()
        self._records.set(ACCESS + request.client, encode(request.access))
        sizes = list(starmap(record_bytes, self._records.scan(ACCESS, after(ACCESS))))
        self._meter.charge(len(sizes), sum(sizes))
        return failures.ACCESS_TOO_LARGE if sum(sizes) > ENTRIES_BYTES_MAX else AccessSetResponse()

    def get(self, request: AccessGetRequest) -> AccessGetResponse:
        """Return a client's entry."""
        return AccessGetResponse(self._entry(request.client))

    def may_read(self, client: bytes, key: bytes, range_end: bytes) -> bool:
        """True if the client may read the whole interval."""
        entry = self.of(client)
        return entry is None or _covered(entry, key, range_end, write=False)

    def reader(self, client: bytes) -> Callable[[bytes], bool]:
        """A function that says whether the client may read a key now. Any thread may call it."""
        entry = self.of(client)
        return lambda key: entry is None or _covered(entry, key, b"", write=False)

    def may_administer(self, client: bytes) -> bool:
        """True if the client may do administrative work."""
        entry = self.of(client)
        return entry is None or entry.admin

    def may_command(self, client: bytes) -> bool:
        """True if the client may send commands to a user's machine."""
        return self._sites is None or self.refusal(client, PutRequest(MACHINE_KEY)) is None

    def document_owner(self, client: bytes) -> tuple[bytes, int]:
        """For whom this client's new documents count, and how many such owners there are."""
        return (b"", 1) if self._sites is None else (self.lease_owner(client), self._sites.count)

    def may_list(self, client: bytes, document: str) -> bool:
        """True if the client may see a document's name. The check is metered."""
        self._meter.charge(1)
        return not client or self.refusal(client, FrontierGetRequest(document)) is None

    def lease_owner(self, client: bytes) -> bytes:
        """Who owns the leases that this client grants: the client, or its site."""
        return client if self._sites is None else self._sites.owners.get(client, client)

    def refusal(self, client: bytes, operation: KeyOperation) -> Failure | None:
        """Check whether a client may execute an operation. Returns None if it may."""
        entry = self.of(client)
        if entry is None or self._allows(client, entry, operation):
            return None
        return failures.PERMISSION_DENIED

    def _allows(self, client: bytes, entry: Access, operation: KeyOperation) -> bool:
        if cost := len(entry.grants) // GRANTS_PER_UNIT:
            self._meter.charge(cost)
        # The frequent operations come first, and without patterns, which are slow.
        if type(operation) is PutRequest:
            may_attach = not operation.lease or self._may_use(client, entry, operation.lease)
            return may_attach and _may_write(entry, operation.key, b"", prev_kv=operation.prev_kv)
        if type(operation) is RangeRequest:
            return _covered(entry, operation.key, operation.range_end, write=False)
        if type(operation) is not TxnRequest:
            return self._allows_other(client, entry, operation)
        self._meter.charge(cost * len(operation.compare))
        # A comparison reveals a key's value, so it needs the permission to read. Both branches are
        # checked, as in etcd, before the comparisons choose one.
        for comparison in operation.compare:
            if not _covered(entry, comparison.key, comparison.range_end, write=False):
                return False
        for one in operation.success + operation.failure:
            if not self._allows(client, entry, one):
                return False
        return True

    def _allows_other(self, client: bytes, entry: Access, operation: KeyOperation) -> bool:
        match operation:
            case DeleteRangeRequest(key=key, range_end=end, prev_kv=prev_kv):
                return _may_write(entry, key, end, prev_kv=prev_kv)
            case PageRequest() | ListRequest() | HistoryRequest():
                return _covered(entry, *interval_read(operation), write=False)
            case (
                DocumentRequest(document)
                | DocumentCreateRequest(document)
                | DocumentDeleteRequest(document)
            ):
                return _covered(entry, DOCUMENT_PREFIX + document.encode(), b"", write=True)
            case FrontierGetRequest(document=document):
                return _covered(entry, DOCUMENT_PREFIX + document.encode(), b"", write=False)
            case LeaseGrantRequest() | LeaseKeepAliveRequest():
                writes = any(grant.write for grant in entry.grants)
                is_new = type(operation) is LeaseGrantRequest
                return writes and (is_new or self._may_use(client, entry, operation.id))
            case LeaseRevokeRequest(id=id_):
                return self._may_revoke(client, entry, id_)
            case LeaseTimeToLiveRequest(id=id_, keys=True):
                # The answer lists the names of the lease's keys.
                return self._covers_keys(entry, id_, write=False)
            case LeaseTimeToLiveRequest() | LeaseLeasesRequest():
                return True
            case _:
                return entry.admin or isinstance(operation, _FOR_ALL_CLIENTS)

    def _may_use(self, client: bytes, entry: Access, id_: int) -> bool:
        """True if a client with an entry may renew, revoke or attach to a lease, if it exists."""
        lease = self._leases.get(id_)
        return lease is None or (
            self._stands_for(client, entry, lease.owner)
            and self._covers_keys(entry, id_, write=True)
        )

    def _stands_for(self, client: bytes, entry: Access, owner: bytes) -> bool:
        """True if a client may act for the owner of a lease."""
        if owner == client:
            return True
        if not self.knows(client):
            return False
        if self._sites is not None:
            return self._sites.site_of(owner) == self.lease_owner(client)
        if not self.knows(owner):  # for example, a gateway's key was replaced
            return True
        mine, owners = self._records.get(ACCESS + client), self._records.get(ACCESS + owner)
        if mine is None:
            return False
        if mine != owners:
            pairs = len(entry.grants) * len(owners or b"") // _GRANT_BYTES
            self._meter.charge(pairs // GRANTS_PER_UNIT)
        return _may_write_as_much(mine, owners)

    def _may_revoke(self, client: bytes, entry: Access, id_: int) -> bool:
        if self._sites is None or (lease := self._leases.get(id_)) is None:
            return self._may_use(client, entry, id_)
        site = self._sites.site_of(lease.owner)
        # An evicted site may have left leases that last for years, so others can revoke those.
        if site not in (None, self.lease_owner(client)) or not any(g.write for g in entry.grants):
            return False
        return self._covers_keys(entry, id_, write=True)

    def _covers_keys(self, entry: Access, id_: int, *, write: bool) -> bool:
        """Looks at one key for each grant, so that a large lease is as cheap as a small one."""
        start = b""
        while start != FROM_KEY and (keys := self._leases.attached(id_, 1, start)):
            self._meter.charge(len(entry.grants) // GRANTS_PER_UNIT)
            if (grant := _grant_for(entry, keys[0], b"", write=write)) is None:
                return False
            start = grant.range_end or keys[0] + b"\0"
        return True


@lru_cache(maxsize=64)
def _may_write_as_much(mine: bytes, owners: bytes | None) -> bool:
    """True if one encoded entry may write every key that the owner's may.

    This is cached, because it compares each pair of grants.
    """
    entry = _decode(mine)
    grants = () if owners is None else _decode(owners).grants
    # An owner that has lost its permissions may still have keys anywhere.
    written = [(g.key, g.range_end) for g in grants if g.write] or [(b"\0", FROM_KEY)]
    return all(_covered(entry, key, end, write=True) for key, end in written)


def _may_write(entry: Access, key: bytes, range_end: bytes, *, prev_kv: bool) -> bool:
    """True if the entry allows writing the interval, and with `prev_kv` also reading it."""
    written = _covered(entry, key, range_end, write=True)
    return written and (not prev_kv or _covered(entry, key, range_end, write=False))


def _covered(entry: Access, key: bytes, range_end: bytes, *, write: bool) -> bool:
    """True if a single grant covers the whole interval. Like etcd, we don't combine grants."""
    return _grant_for(entry, key, range_end, write=write) is not None


def _grant_for(entry: Access, key: bytes, range_end: bytes, *, write: bool) -> Grant | None:
    for grant in entry.grants:
        if not (grant.write if write else grant.read) or key < grant.key:
            continue
        if not grant.range_end:
            if key == grant.key and not range_end:
                return grant
        elif grant.range_end == FROM_KEY:
            return grant
        elif not range_end:
            if key < grant.range_end:
                return grant
        elif range_end != FROM_KEY and range_end <= grant.range_end:
            return grant
    return None
