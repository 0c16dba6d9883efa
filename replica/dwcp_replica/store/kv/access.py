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
from typing import Any

from dwcp.keys import KeyRights, intervals_used
from dwcp.wire import operations as wire
from dwcp.wire.documents.frontiers import FrontierGetRequest
from dwcp.wire.operations import Access, Failure, KeyOperation, PutRequest, RangeRequest, TxnRequest
from dwcp.wire.records import ClientIdentity
from dwcp.wire.sites import Sites
from dwcp_replica.store import failures
from dwcp_replica.store.kv.leases import Leases
from dwcp_replica.store.layout import ACCESS, FROM_KEY, after, decoder, encode, record_bytes
from dwcp_replica.store.meter import WorkMeter
from dwcp_replica.store.sites.site_rights import MACHINE_KEY, SiteRights
from dwcp_replica.store.undo import UndoRecords

GRANTS_PER_UNIT = 32
"""Comparing a key with this many grants is one unit of work."""
_GRANT_BYTES = 32
"""The size of a typical grant, to estimate their number without decoding them."""
ENTRIES_BYTES_MAX = 4 * 1024**2
"""The size of all entries. They need a limit of their own, because a full store accepts them."""
NOTHING = Access()
"""The permissions of anybody who is not a client."""

_BY_NAME = ACCESS + bytes(32)

_decode = decoder(Access)


class ClientRights(KeyRights):
    """The rights of a client that has an entry."""

    def __init__(self, client: bytes, entry: Access) -> None:
        super().__init__(entry.grants)
        self.client, self.entry = client, entry
        self.check_units = len(entry.grants) // GRANTS_PER_UNIT
        """The work of checking one interval."""


AccessRule = Callable[["AccessTable", ClientRights, Any], bool]
"""Decides whether a client with an entry may execute an operation, see operations.py."""


class AccessTable:
    """The permissions of clients, by public key (32 bytes)."""

    def __init__(self, records: UndoRecords, leases: Leases, meter: WorkMeter) -> None:
        self._records = records
        self._meter = meter
        self._latest: tuple[bytes, ClientRights | None] | None = None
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

    def of(self, client: bytes) -> ClientRights | None:
        """Return the permissions of a key. None allows everything."""
        if self._latest is None or self._latest[0] != client:
            # A key without an entry may do everything, so this must not apply to a removed client.
            entry = self._entry(client) if self.knows(client) else NOTHING
            self._latest = (client, None if entry is None else ClientRights(client, entry))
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

    def set(self, request: wire.AccessSetRequest) -> wire.AccessSetResponse | Failure:
        """Change a client's entry. After a Failure, the caller must undo the change."""
        self._latest = None
        if request.client in self._by_name:
            self._records.remove(self._by_name[request.client])
        if request.access is None:
            self._records.remove(ACCESS + request.client)
            return wire.AccessSetResponse()
        self._records.set(ACCESS + request.client, encode(request.access))
        sizes = list(starmap(record_bytes, self._records.scan(ACCESS, after(ACCESS))))
        self._meter.charge(len(sizes), sum(sizes))
        return (
            failures.ACCESS_TOO_LARGE
            if sum(sizes) > ENTRIES_BYTES_MAX
            else wire.AccessSetResponse()
        )

    def get(self, request: wire.AccessGetRequest) -> wire.AccessGetResponse:
        """Return a client's entry."""
        return wire.AccessGetResponse(self._entry(request.client))

    def covers(self, client: bytes, key: bytes, range_end: bytes, *, write: bool) -> bool:
        """True if the client may read or write the whole interval. The check is not metered."""
        rights = self.of(client)
        return rights is None or rights.covers(key, range_end, write=write)

    def reader(self, client: bytes) -> Callable[[bytes], bool]:
        """A function that says whether the client may read a key now. Any thread may call it."""
        rights = self.of(client)
        return lambda key: rights is None or rights.covers(key, b"", write=False)

    def may_administer(self, client: bytes) -> bool:
        """True if the client may do administrative work."""
        rights = self.of(client)
        return rights is None or rights.entry.admin

    def may_command(self, client: bytes) -> bool:
        """True if the client may send commands to a user's machine."""
        return self._sites is None or self.allows(client, PutRequest(MACHINE_KEY))

    def document_owner(self, client: bytes) -> tuple[bytes, int]:
        """For whom this client's new documents count, and how many such owners there are."""
        return (b"", 1) if self._sites is None else (self.lease_owner(client), self._sites.count)

    def may_list(self, client: bytes, document: str) -> bool:
        """True if the client may see a document's name. The check is metered."""
        self._meter.charge(1)
        return not client or self.allows(client, FrontierGetRequest(document))

    def lease_owner(self, client: bytes) -> bytes:
        """Who owns the leases that this client grants: the client, or its site."""
        return client if self._sites is None else self._sites.owners.get(client, client)

    def allows(
        self, client: bytes, operation: KeyOperation, rule: AccessRule | None = None
    ) -> bool:
        """True if a rule lets the client execute an operation. The default is `may_use_keys`."""
        latest = self._latest  # every operation comes here, so this saves a call
        if (rights := latest[1] if latest and latest[0] == client else self.of(client)) is None:
            return True
        if rights.check_units:
            self._meter.charge(rights.check_units)
        return (rule or AccessTable.may_use_keys)(self, rights, operation)

    # --- rules -----------------------------------------------------------------------------------

    def may_use_keys(self, rights: ClientRights, one: KeyOperation) -> bool:
        """The rule for an operation that names its keys, see `intervals_used`."""
        if type(one) is PutRequest:
            if one.lease and not self._may_use(rights, one.lease):
                return False
            if not one.prev_kv:  # this case and the next are the usual ones, and faster
                return rights.covers(one.key, b"", write=True)
        elif type(one) is RangeRequest:
            return rights.covers(one.key, one.range_end, write=False)
        used = list(intervals_used(one))
        assert used, "an operation without keys needs another rule"
        return all(rights.covers(key, end, write=write) for key, end, write in used)

    def may_transact(self, rights: ClientRights, txn: TxnRequest) -> bool:
        """As in etcd, both branches are checked before the comparisons choose one."""
        if units := rights.check_units:
            self._meter.charge(units * len(txn.compare))
        for comparison in txn.compare:  # it reveals a key's value
            if not rights.covers(comparison.key, comparison.range_end, write=False):
                return False
        for one in txn.success + txn.failure:
            if units:
                self._meter.charge(units)
            if not (
                self.may_transact(rights, one)
                if type(one) is TxnRequest
                else self.may_use_keys(rights, one)
            ):
                return False
        return True

    def may_grant(self, rights: ClientRights, _: KeyOperation) -> bool:
        """Only a client that may write some key needs leases."""
        return any(grant.write for grant in rights.grants)

    def may_renew(self, rights: ClientRights, one: wire.LeaseKeepAliveRequest) -> bool:
        """A renewal decides how long the lease's keys live."""
        return self.may_grant(rights, one) and self._may_use(rights, one.id)

    def may_revoke(self, rights: ClientRights, one: wire.LeaseRevokeRequest) -> bool:
        """A revocation deletes the lease's keys."""
        if self._sites is None or (lease := self._leases.get(one.id)) is None:
            return self._may_use(rights, one.id)
        site = self._sites.site_of(lease.owner)
        # An evicted site may have left leases that last for years, so others can revoke those.
        if site not in (None, self.lease_owner(rights.client)) or not self.may_grant(rights, one):
            return False
        return self._covers_keys(rights, one.id, write=True)

    def may_see_lease(self, rights: ClientRights, one: wire.LeaseTimeToLiveRequest) -> bool:
        """The answer can list the names of the lease's keys."""
        return not one.keys or self._covers_keys(rights, one.id, write=False)

    def _may_use(self, rights: ClientRights, id_: int) -> bool:
        """True if a client with an entry may renew, revoke or attach to a lease, if it exists."""
        lease = self._leases.get(id_)
        return lease is None or (
            self._stands_for(rights.client, rights.entry, lease.owner)
            and self._covers_keys(rights, id_, write=True)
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

    def _covers_keys(self, rights: ClientRights, id_: int, *, write: bool) -> bool:
        """Looks at one key for each grant, so that a large lease is as cheap as a small one."""
        start: bytes | None = b""
        while start is not None and (keys := self._leases.attached(id_, 1, start)):
            self._meter.charge(rights.check_units)
            if (start := rights.first_denied(keys[0], write=write)) == keys[0]:
                return False
        return True


@lru_cache(maxsize=64)
def _may_write_as_much(mine: bytes, owners: bytes | None) -> bool:
    """True if one encoded entry may write every key that the owner's may.

    This is cached, because it compares each pair of grants.
    """
    rights = KeyRights(_decode(mine).grants)
    grants = () if owners is None else _decode(owners).grants
    # An owner that has lost its permissions may still have keys anywhere.
    written = [(g.key, g.range_end) for g in grants if g.write] or [(b"\0", FROM_KEY)]
    return all(rights.covers(key, end, write=True) for key, end in written)
