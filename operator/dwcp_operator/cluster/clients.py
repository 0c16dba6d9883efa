"""Reconciles a cluster's clients: their keys, rights and files, and the epoch that lists them.

All members must change their clients and settings at the same log entry, so each change is an
order signed with the admin key, and begins a new epoch. A revoked key is never used again: a client
whose name comes back gets a new key.

    key created --> rights set --> an epoch names the client --> its user gets the files
"""

from __future__ import annotations

import ssl
from collections.abc import Iterator, Mapping

from dwcp.client import Client
from dwcp.errors import BadCluster
from dwcp.wire.epoch_chain import RecordChain
from dwcp.wire.records import ClientIdentity, EpochRecord
from dwcp_operator.cluster.genesis import Genesis
from dwcp_operator.cluster.keys import Keyring
from dwcp_operator.cluster.observer import Observer
from dwcp_operator.cluster.orders import post_order
from dwcp_operator.cluster.rights import (
    ClientRoster,
    RightsReconciler,
    administrator,
    describe_rights,
    wanted_rights,
)
from dwcp_operator.errors import ActionError
from dwcp_operator.plan.desired_state import rollout
from dwcp_operator.plan.differences import setting_changes
from dwcp_operator.plan.settings import protocol_for, settings_of
from dwcp_operator.platform import Platform
from dwcp_operator.resource.access import AccessStatus, rotation_annotation
from dwcp_operator.status.concerns import Concern
from dwcp_operator.status.events import EventReason
from dwcp_operator.status.phrases import listed


def clients_of(record: EpochRecord) -> dict[str, bytes]:
    """An epoch's clients: public keys by name."""
    return {client.name: client.key for client in record.clients}


def is_revoked(chain: RecordChain, key: bytes) -> bool:
    """True for a key that belonged to a client in an earlier epoch, but no longer does."""
    known = any(record.has_client(key) for record in chain.records)
    return known and not chain.current.has_client(key)


def roster_of(record: EpochRecord, wanted: Mapping[str, bytes]) -> ClientRoster:
    """The current and future clients. `wanted` maps names to public keys."""
    now = clients_of(record)
    keys = {**now, **wanted}
    return ClientRoster(keys, frozenset(name for name, key in now.items() if keys[name] == key))


def changes(before: Mapping[str, bytes], after: Mapping[str, bytes]) -> Iterator[str]:
    """What differs between two epochs' clients, a sentence each."""
    for name in sorted({*before, *after}):
        if name not in after:
            yield f"client {name} is revoked"
        elif name not in before:
            yield f"client {name} is added"
        elif before[name] != after[name]:
            yield f"client {name} has a new key, and the old one is revoked"


def _replacement(lost: bytes) -> str:
    """The value of the rotation annotation that gives up this key."""
    return f"lost-{lost.hex()[:8]}"


class Clients:
    """The clients of one cluster."""

    def __init__(self, platform: Platform, genesis: Genesis, observer: Observer) -> None:
        self._platform = platform
        self._keyring = Keyring(platform)
        self._genesis = genesis
        self._observer = observer
        self._rights = RightsReconciler()
        self._removed: set[str] = set()

    async def round(self, *, votes: bool) -> bool:
        """Reconcile the clients, and return whether their files changed.

        `votes` says whether a quorum votes. Raises ActionError.
        """
        known = self._genesis.membership()
        if not self._genesis.published or known is None or not known.is_current:
            return False  # the members have not reported the clients yet
        await self.create_keys()
        failure: ActionError | None = None
        try:
            changed = await self._genesis.publish()
        except ActionError as error:
            failure = error  # it must not keep a client from being revoked
        if self._genesis.is_admin:
            await self._set_rights(votes=votes)
            await self.order(settled=votes and self._are_rights_set())
        elif self._keys() == self._genesis.own_clients(self._chain.current):
            await self._remove_former()  # a site's list changes its clients: see site.py
        if failure is not None:
            raise failure
        return changed

    async def create_keys(self) -> None:
        """Create the keys that are missing, were revoked, or that an annotation asks to replace."""
        for name, public_key in self._lost().items():
            await self._keyring.restore_client(name, public_key)
        cluster, lost = self._platform.state.cluster, self._lost()
        self._removed -= {*cluster.spec.clients}
        for name in cluster.spec.clients:
            secret = self._keyring.client_secret(name)
            asked = cluster.metadata.annotations.get(secret.name.annotation)
            if name in lost and asked != _replacement(lost[name]):
                continue  # a new key would cut off the applications that still have the old one
            if not self._has_usable_key(name) or asked not in (None, secret.request):
                await self._keyring.replace_client(name)

    def _has_usable_key(self, name: str) -> bool:
        """A client may have been revoked because its key leaked, so that key never returns."""
        key = self._keyring.client_secret(name).valid_key()
        return key is not None and not is_revoked(self._chain, key.public_key)

    def _lost(self) -> dict[str, bytes]:
        """The public keys of wanted clients for which the platform has no usable key."""
        wanted = self._platform.state.cluster.spec.clients
        named = self._genesis.own_clients(self._chain.current)
        return {n: named[n] for n in wanted if n in named and not self._has_usable_key(n)}

    def concerns(self) -> Iterator[Concern]:
        """The clients whose keys are lost."""
        known = self._genesis.membership()
        stored = self._platform.state.genesis
        if not self._genesis.published or known is None or stored is None:
            return
        if not known.is_current:  # as in a hibernated cluster, after a restart of the operator
            if stored.published is None or self._keyring.missing(tokens=False):
                advice = "restore them, or start the members so that they can be repaired"
                message = f"keys or files of the clients are missing: {advice}"
                yield Concern(EventReason.SECRET_MISSING, "Secret missing", message)
        elif lost := self._lost():
            asked = (f"{rotation_annotation(n)}={_replacement(k)}" for n, k in lost.items())
            yield Concern(
                EventReason.SECRET_MISSING,
                "Client key lost",
                f"the operator has no key for the client {listed([*lost])}: restore it from a "
                "copy. For a new key, which cuts off those who use the old one, set the "
                f"annotation {' '.join(asked)}",
            )

    async def order(self, *, settled: bool) -> None:
        """Order an epoch that matches the resource. `settled` means that rights are already set.

        Raises ActionError, such as when no member accepts the order.
        """
        chain, spec = self._chain, self._platform.state.cluster.spec
        held, present = clients_of(chain.current), chain.current.settings
        stable = rollout(self._platform.state.cluster, self._platform.state.status).stable
        settings = settings_of(spec, chain.current, self._observer.replicas(), stable)
        wanted, others = self._keys(), list(setting_changes(present, settings))
        if wanted == held and not others:
            await self._remove_former()
        elif settled:
            # A client without an entry has all rights. So its rights are set before the epoch that
            # adds it, or it could do anything in between.
            await post_order(
                self._genesis,
                self._observer,
                protocol=protocol_for(chain.current, settings),
                clients=tuple(ClientIdentity(name, key) for name, key in wanted.items()),
                encoded_settings=settings.encoded(chain.current.version),
            )
            note = "; ".join([*changes(held, wanted), *others])
            await self._platform.report(EventReason.CLIENTS_ORDERED, f"the next epoch: {note}")

    async def _remove_former(self) -> None:
        """Remove the keys of revoked clients, once for each client."""
        former = {name for one in self._chain.records for name in self._genesis.own_clients(one)}
        for name in sorted(former - {*self._platform.state.cluster.spec.clients} - self._removed):
            await self._keyring.remove_client(name)
            self._removed.add(name)

    # --- rights ----------------------------------------------------------------------------------

    async def _set_rights(self, *, votes: bool) -> None:
        """Read the rights from the log if a check is due, and apply the differences."""
        spec = self._platform.state.cluster.spec
        if spec.access is None or spec.policy is not None or not (votes and self._genesis.is_admin):
            return
        wanted = wanted_rights(spec.clients, spec.access)
        roster = roster_of(self._chain.current, self._keys())
        if not self._rights.is_due(wanted, roster):
            return
        for step in await self._rights.apply(wanted, roster, self.connect):
            note = f"client {step.client} may now: {describe_rights(step.access)}"
            await self._platform.report(EventReason.ACCESS_CHANGED, note)

    def _are_rights_set(self) -> bool:
        """Whether new clients already have the rights that the resource gives them."""
        spec = self._platform.state.cluster.spec
        return spec.access is None or self._rights.has_applied(
            wanted_rights(spec.clients, spec.access)
        )

    def pending(self) -> tuple[str, ...]:
        """The client settings that are not applied yet, one phrase each."""
        spec, chain = self._platform.state.cluster.spec, self._genesis.chain
        if chain is None or not self._genesis.published or not self._genesis.is_admin:
            return ()
        differing = {*clients_of(chain.current)} ^ {*spec.clients}
        phrases = [f"client {name}" for name in sorted(differing)]
        if (
            spec.access is not None
            and spec.policy is None
            and self._rights.is_outdated(wanted_rights(spec.clients, spec.access))
        ):
            phrases.append("rights of clients")
        return tuple(phrases)

    def status(self) -> tuple[AccessStatus, ...]:
        """The clients' rights as last read from the log, or else from the stored status."""
        before = self._platform.state.status
        if self._platform.state.cluster.spec.access is None or not self._genesis.is_admin:
            return ()
        if self._rights.status is not None:
            return self._rights.status
        return () if before is None else before.access

    # --- connections -----------------------------------------------------------------------------

    def connect_administrator(self) -> Client:
        """A client with administrator rights. Raises BadCluster."""
        return self.connect(administrator(self._platform.state.cluster.spec))

    def connect(self, name: str) -> Client:
        """Create a client of the cluster. The caller starts and closes it.

        Raises BadCluster.
        """
        assert self._genesis.signed is not None, "the genesis is published"
        standing = self._genesis.standing
        if standing is not None and not (standing.is_admin or standing.listed):
            raise BadCluster("this site is not part of the cluster")
        try:
            key = self._keyring.client_secret(name).valid_key()
            pem = self._platform.authority()
        except ActionError as error:
            raise BadCluster(str(error)) from None
        if key is None or name in self._lost():
            raise BadCluster(f"there is no key for the client {name}")
        try:
            text = None if pem is None else pem.decode("ascii")
            authority = None if text is None else ssl.create_default_context(cadata=text)
        except (UnicodeDecodeError, ssl.SSLError) as error:
            raise BadCluster(f"ca.crt for the members' certificates is damaged: {error}") from None
        records = tuple(self._chain.shortest())
        return Client.connect(self._genesis.signed, key, authority=authority, records=records)

    def _keys(self) -> dict[str, bytes]:
        """The public keys that the clients are to have. A lost key stays in force."""
        keys = {name: key.public_key for name, key in self._keyring.clients().items()}
        keys |= self._lost()
        return {n: keys[n] for n in self._platform.state.cluster.spec.clients if n in keys}

    @property
    def _chain(self) -> RecordChain:
        assert self._genesis.chain is not None, "there is a genesis"
        return self._genesis.chain
