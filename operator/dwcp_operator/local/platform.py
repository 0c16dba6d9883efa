"""A cluster on this machine, as the reconcile loop sees it (dwcp_operator/platform.py).

Members are processes, volumes are directories, and the resource is manifest.yaml. The supervisor is
the only one that writes cluster.json and status.json; commands change the manifest.
"""

from __future__ import annotations

import os
import shutil
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from dwcp.directory import EPOCHS_FILE, GENESIS_FILE
from dwcp.wire.decoders import canonical_decoder_of
from dwcp.wire.records import Origin
from dwcp_operator.cluster.keys import Keyring, site_public_key
from dwcp_operator.errors import ActionError, UnreadableError
from dwcp_operator.local import ports
from dwcp_operator.local.errors import LocalError
from dwcp_operator.local.gateway import GatewaySettings, gateway_settings
from dwcp_operator.local.layout import ClusterFile, Layout, MemberPorts, open_layout, store_cluster
from dwcp_operator.local.member_processes import MemberProcesses
from dwcp_operator.local.processes import member_command
from dwcp_operator.local.status_file import read_status, write_status
from dwcp_operator.plan.change import never_joined
from dwcp_operator.plan.history import HISTORY_FILE
from dwcp_operator.plan.observation import MemberObserved, Source, Volume
from dwcp_operator.plan.steps import WaitFor
from dwcp_operator.platform import (
    ClusterState,
    MemberContact,
    ServedBackup,
    StoredGenesis,
)
from dwcp_operator.resource import applicability
from dwcp_operator.resource.applicability import Environment
from dwcp_operator.resource.cluster import (
    ClusterStatus,
    DWCPCluster,
)
from dwcp_operator.resource.manifest import ManifestError
from dwcp_operator.resource.pods import (
    PodTemplate,
    Upgrade,
    tracing_variables,
)
from dwcp_operator.resource.secret_ids import NEXT_ADMIN_FILE, SITE, SecretId
from dwcp_operator.resource.sites import inside_url, slot_ports, slot_urls
from dwcp_operator.secret_store import MISSING, Secret
from dwcp_operator.status.concerns import Concern
from dwcp_operator.status.conditions import Situation
from dwcp_operator.status.events import EventKind, EventReason
from dwcp_runtime.addresses import split_address
from dwcp_runtime.files import PUBLIC, make_directory, replace_file, sync_directory, write_once

IDENTITY_FILE: Final = "identity.key"
WRITTEN_LAST: Final = "member.json"
"""A volume with this file holds a member's identity."""
FORMER_FILE: Final = "former"
FORMER_KEPT: Final = 4
"""The directories of this many former members are kept, to find out why they failed."""

_decode_origin: Callable[[bytes], Origin] = canonical_decoder_of(Origin)


class LocalPlatform:
    """One data directory and its processes; `emit` gets a line for each event."""

    def __init__(
        self, layout: Layout, processes: MemberProcesses, emit: Callable[[str], None]
    ) -> None:
        self._layout = layout
        self._processes = processes
        self._emit = emit
        self._manifest = b""
        self._file: ClusterFile
        self._cluster: DWCPCluster
        self._stored_genesis: StoredGenesis | None = None
        self._members: tuple[str, ...] | None = None
        self._joining: tuple[str, ...] = ()
        self._refusals: tuple[str, ...] = ()
        self.status = read_status(layout)
        self._is_file_current = False
        self.problem = ""
        """Why the cluster is unusable, until a round gets as far as writing a status."""
        self.gateway_settings: GatewaySettings | None = None
        self.gateway_problem = ""

    # --- the resource ----------------------------------------------------------------------------

    @property
    def state(self) -> ClusterState:
        """The current state. Its manifest lacks the fields that apply only to Kubernetes."""
        members = self._cluster.member_names if self._members is None else self._members
        everyone = (*members, *self._joining)
        stopped = (m.name for m in self._file.stopped if m.name not in everyone)
        return ClusterState(
            cluster=self._cluster,
            cluster_id=self._file.cluster_id,
            status=self.status,
            genesis=self._stored_genesis,
            members=members,
            joining=self._joining,
            refusals=self._refusals,
            orphans=tuple(m.name for m in self._file.members if m.name not in everyone),
            retained={name: str(self._layout.volume(name)) for name in stopped},
        )

    def has_changed(self) -> bool:
        """Whether the manifest has changed since it was read."""
        try:
            return self._layout.manifest.read_bytes() != self._manifest
        except OSError:
            return True

    async def read(self) -> bool:
        """Read the directory. Raises UnreadableError."""
        try:
            self._manifest = self._layout.manifest.read_bytes()
            _, self._file, manifest = open_layout(self._layout.root)
        except (LocalError, ManifestError, OSError) as error:
            raise UnreadableError(str(error)) from None
        # Commands store no refused field, but somebody may have edited the file.
        self._refusals = tuple(applicability.refusals(manifest.spec, Environment.LOCAL))
        spec = applicability.without(manifest.spec, applicability.KUBERNETES_ONLY)
        # Without DNS, restarts need no settle time.
        spec = spec.model_copy(update={"upgrade": Upgrade(settle_time="0s")})
        self._cluster = manifest.model_copy(update={"spec": spec})
        self.gateway_settings = gateway_settings(self._layout, manifest)
        self._stored_genesis = self._genesis()
        return True

    async def have_keys_changed(self) -> bool:
        """False: keys are read from their files whenever they are used."""
        return False

    def as_stored(self, status: ClusterStatus) -> Mapping[str, object]:
        """The whole status."""
        return status.manifest()

    async def write_status(self, status: ClusterStatus) -> bool:
        """Write status.json, with the other fields that `dwcp status` shows."""
        self.status = status
        self.problem = ""
        self._is_file_current = False
        with suppress(OSError):  # a full disk is no reason to stop supervising
            write_status(self._layout, self._file, status, self._processes.pids())
            self._is_file_current = True
        return True

    def confirm_status(self) -> None:
        """Touch status.json if it is still true. `dwcp status` does not believe an old file."""
        if self._is_file_current:
            with suppress(OSError):
                os.utime(self._layout.status)

    def note_ready(self) -> None:
        """Record which members are ready, and remove tokens that are no longer needed."""
        for member in self.status.members if self.status is not None else ():
            if self._ports(member.name) is None:
                continue  # another site runs it
            self._processes.note_ready(member.name, ready=member.ready)
            if member.ready:
                self._layout.token(member.name).unlink(missing_ok=True)

    async def report(self, reason: EventReason, note: str, *, kind: EventKind = "Normal") -> None:
        """Log the event."""
        del reason, kind
        self._emit(note)

    async def report_unusable(self, reason: EventReason, problem: str) -> None:
        """Log the problem once."""
        del reason
        self._is_file_current = False  # the members are not observed meanwhile
        if problem != self.problem:
            self._emit(problem)
        self.problem = problem

    def upkeep(self, seen: Situation) -> Iterator[tuple[str, Awaitable[object]]]:
        """Retire the stopped replicas that no order can make members any more."""
        known = seen.observed.membership
        if known is not None and known.is_current and seen.inconsistency is None:
            finished = {*never_joined(seen.observed), *known.used.difference(known.members)}
            for name in seen.observed.retained:
                if name in finished or self.genesis_on_volume(name) is None:
                    yield f"key of {name}", self._retire(name)

    def concerns(self, seen: Situation) -> Iterator[Concern]:
        """A gateway that is down."""
        del seen
        if self.gateway_problem:
            yield Concern(EventReason.GATEWAYS_NOT_READY, "Gateway down", self.gateway_problem)

    def waits(self, seen: Situation) -> Iterator[WaitFor]:
        """None, as there are no supporting objects."""
        del seen
        return iter(())

    # --- members ---------------------------------------------------------------------------------

    def set_members(
        self,
        members: tuple[str, ...] | None,
        joining: tuple[str, ...],
        urls: Mapping[str, str] | None = None,
        used: frozenset[str] | None = None,
    ) -> None:
        """Set the members from the newest epoch record; None before there is one."""
        del urls, used  # cluster.json has the addresses
        self._members = members
        self._joining = joining

    def _ports(self, name: str) -> MemberPorts | None:
        return next((m for m in (*self._file.members, *self._file.stopped) if m.name == name), None)

    def member(self, name: str) -> MemberObserved:
        """The state of the member's directory and process."""
        run = self._processes.poll(name)
        place = self._ports(name)
        ready_ms = 0 if run.ready_since is None else _ms_since(run.ready_since)
        running = run.process is not None
        return MemberObserved(
            name=name,
            volume=Volume.PRESENT if self._has_volume(name) else Volume.ABSENT,
            running=running,
            endpoint="" if place is None else place.client_url,
            attempts=run.attempts,
            last_exit=run.last_exit,
            cause=run.cause,
            stopped_for_ms=0 if running else _ms_since(run.stopped_at),
            revision="" if run.process is None else run.process.revision,
            serving=run.ready_since is not None,
            unready_for_ms=0 if run.process is None or ready_ms else run.process.age_ms(),
            steady_for_ms=ready_ms,
            needs_restart=self._must_move(name),
        )

    def _must_move(self, name: str) -> bool:
        """True if the site's address was corrected before any record names the member."""
        site = self._cluster.spec.site
        place = self._ports(name)
        if site is None or place is None or self._stored_genesis is not None:
            return False
        return place.client_url not in slot_urls(site.address)

    def _take_slot(self, name: str, address: str) -> None:
        """Raises ActionError. A port that another program has is reported at the start."""
        others = _without(self._file.members, name)
        taken = {port for member in others for port in member.own_ports}
        port = next((one for one in slot_ports(address) if taken.isdisjoint((one, one + 1))), None)
        if port is None:
            raise ActionError(f"all ports of {address} are in use: replace fewer members at once")
        place = MemberPorts(name, port, port + 1, host=split_address(address)[0])
        self._store(members=(*others, place))

    def _has_volume(self, name: str) -> bool:
        volume = self._layout.volume(name)
        # A member whose directory was emptied has forgotten its votes, and could vote twice if it
        # started again. So an empty directory counts as a lost volume.
        began = self._genesis() is not None and name not in self._joining
        return (volume / WRITTEN_LAST if began else volume).exists() and bool(self._ports(name))

    def contact(self, name: str) -> MemberContact:
        """The member's ports on localhost. It has none until its volume is created."""
        if (place := self._ports(name)) is None:
            return MemberContact("", "", None)
        url = place.client_url
        return MemberContact(place.peer_address, url, inside_url(url))

    def genesis_on_volume(self, name: str) -> bytes | None:
        """The genesis in the member's directory."""
        return _read(self._layout.volume(name) / GENESIS_FILE)

    async def ensure_volume(self, name: str) -> None:
        """Choose ports, and create the directory. Local volumes have no size."""
        # Without a genesis, which may only be lost, it could be a former member's directory.
        if name in self._joining and (self._layout.volume(name) / FORMER_FILE).exists():
            shutil.rmtree(self._layout.volume(name))  # a learner that never joined had this name
        if (site := self._cluster.spec.site) and self._ports(name) is None:
            self._take_slot(name, site.address)
        elif self._ports(name) is None:
            client, peer = ports.choose(2, taken=self._file.taken_ports)
            new_ports = MemberPorts(name, client, peer)
            self._store(members=(*self._file.members, new_ports))
        make_directory(self._layout.volume(name).parent)
        make_directory(self._layout.volume(name), 0o700)

    async def keep_volume(self, name: str) -> None:
        """Do nothing: a directory fits every manifest, so no edit deletes it."""

    def _store(self, **changes: object) -> None:
        self._file = msgspec.structs.replace(self._file, **changes)
        store_cluster(self._layout, self._file)

    async def start_member(
        self,
        name: str,
        template: PodTemplate,
        *,
        published: bool,
        **_placement: object,
    ) -> None:
        """Start the member's process. There is only one machine to place it on."""
        if (site := self._cluster.spec.site) and self._must_move(name):
            self._take_slot(name, site.address)
        place = self._ports(name)
        if place is None:
            raise ActionError(f"{name} has no ports: its volume comes first")
        if place in self._file.stopped:  # the order that names it took effect after all
            stopped = _without(self._file.stopped, name)
            self._store(members=(*self._file.members, place), stopped=stopped)
        if not published:
            await Keyring(self).ensure_token(name)
        command = member_command(self._layout, self._file, place)
        command += template.arguments()
        if site is not None:
            command += ["--site-key", site_public_key(self.secret(SITE), self.status).hex()]
        if self._layout.token(name).exists():
            command += ["--token-file", str(self._layout.token(name))]
        if self._layout.origin.exists() and name not in self._joining:
            command += ["--restore", str(self._layout.backup)]
        tracing = tracing_variables(template.tracing, f"{self._file.name}-member")
        self._processes.start(place, command, revision=template.revision, variables=tracing)

    async def restart_member(self, name: str, template: PodTemplate) -> bool:
        """Ask the member to stop. A leader hands over first. A later round starts it again."""
        del template
        return self._processes.stop(name)

    async def note_move(self, name: str, place: object) -> None:
        """Nothing moves on one machine."""

    def resting_zones(self) -> frozenset[str | None]:
        """One machine has no zones."""
        return frozenset()

    async def stop_member(self, name: str) -> bool:
        """Stop a process. An unwanted replica keeps its key and ports until `upkeep`."""
        if self._processes.poll(name).process is not None:
            return self._processes.stop(name)
        if name in self.state.orphans:
            self._layout.token(name).unlink(missing_ok=True)
            stopped = (*self._file.stopped, self._file.member(name))
            self._store(members=_without(self._file.members, name), stopped=stopped)
            self._processes.forget(name)
        return False

    async def allow_drain(self, *, is_allowed: bool) -> bool:
        """False: nobody drains a host."""
        del is_allowed
        return False

    async def _retire(self, name: str) -> None:
        """Erase a replica's key and mark its directory. Delete all but the newest marked ones."""
        volume = self._layout.volume(name)
        # Stolen keys of enough former members could certify a false successor of their epoch.
        (volume / IDENTITY_FILE).unlink(missing_ok=True)
        if volume.is_dir():
            (volume / FORMER_FILE).touch()
        self._store(stopped=_without(self._file.stopped, name))
        marks = sorted(volume.parent.glob(f"*/{FORMER_FILE}"), key=lambda m: m.stat().st_mtime_ns)
        for old in (mark.parent for mark in marks[:-FORMER_KEPT]):
            if self._ports(old.name) is None:
                shutil.rmtree(old, ignore_errors=True)
                for log in self._layout.log(old.name).parent.glob(f"{old.name}.log*"):
                    log.unlink()
                self._emit(f"deleted the directory and the logs of the former member {old.name}")

    # --- secrets ---------------------------------------------------------------------------------

    def _paths(self, name: SecretId) -> dict[str, Path]:
        layout = self._layout
        is_first = name.owner == self._cluster.spec.client_names[0]
        match name.kind:
            case "admin":  # in this order, a reader cannot miss a key that is being promoted
                return {NEXT_ADMIN_FILE: layout.next_admin_key, name.file: layout.admin_key}
            case "site":
                return {name.file: layout.site_key}
            case "client":
                return {name.file: layout.client_key(0 if is_first else 1, name.owner)}
            case "token":
                return {name.file: layout.token(name.owner)}
        return {}  # clients read the data directory itself, so nothing is published

    def secret(self, name: SecretId) -> Secret:
        """Read the secret's files. Its request is in cluster.json."""
        paths = self._paths(name)
        request = self._file.key_requests.get(name.annotation)
        files = {file: data for file, path in paths.items() if (data := _read(path)) is not None}
        return Secret(name, str(paths.get(name.file)), files, request, "" if files else MISSING)

    async def put_secret(
        self, name: SecretId, files: Mapping[str, bytes], request: str | None = None
    ) -> None:
        """Write the files that differ, then remove the others, then store the request."""
        paths = self._paths(name)
        before = self.secret(name)
        for file, data in files.items() - before.files.items():
            make_directory(paths[file].parent, 0o700)
            replace_file(paths[file], data)
        for file in before.files.keys() - files.keys():
            sync_directory(paths[file].parent)  # a killed writer may not have synced the new files
            paths[file].unlink()
            sync_directory(paths[file].parent)
        if request not in (None, before.request):
            self._store(key_requests={**self._file.key_requests, name.annotation: request})

    async def delete_secret(self, name: SecretId) -> None:
        """Remove the secret's files."""
        await self.put_secret(name, {})

    def authority(self) -> bytes | None:
        """None: the epoch records pin the members' certificates."""

    # --- genesis ---------------------------------------------------------------------------------

    def _genesis(self) -> StoredGenesis | None:
        """The published genesis, or else the record that not all members have signed yet."""
        for path in (self._layout.genesis, self._layout.record):
            if (content := _read(path)) is not None:
                published = content if path == self._layout.genesis else None
                epochs = _read(self._layout.epochs)
                history = _read(self._layout.root / HISTORY_FILE)
                return StoredGenesis(str(path), content, epochs, published, history)
        return None

    async def store_genesis(self, record: bytes, epochs: bytes | None) -> None:
        """Store the record. Raises ActionError if there already is one."""
        if not write_once(self._layout.record, record):
            raise ActionError(f"{self._layout.record} exists: a genesis is created only once")
        if epochs is not None:
            replace_file(self._layout.epochs, epochs, mode=PUBLIC)

    async def store_history(self, history: bytes) -> None:
        """Replace the file in the data directory."""
        replace_file(self._layout.root / HISTORY_FILE, history, mode=PUBLIC)

    async def publish(self, files: Mapping[str, bytes], clients: Sequence[str]) -> bool:
        """Write what clients read into the data directory; their keys are there already."""
        del clients
        write_once(self._layout.genesis, files[GENESIS_FILE], mode=PUBLIC)
        epochs = files.get(EPOCHS_FILE)
        if epochs is None or epochs == _read(self._layout.epochs):
            return False
        replace_file(self._layout.epochs, epochs, mode=PUBLIC)
        return True

    # --- starting from a backup ------------------------------------------------------------------

    async def served_backup(self, *, begun: bool) -> ServedBackup:
        """The backup to restore. It was verified when the directory was created."""
        del begun
        if (origin := _read(self._layout.origin)) is None:
            return ServedBackup()
        return ServedBackup(Source.SERVING, _decode_origin(origin))

    async def serve_backup(self) -> None:
        """Let members that start from now on read the backup."""
        self._layout.used_origin.replace(self._layout.origin)

    async def drop_backup(self) -> None:
        """Stop offering the backup."""
        self._layout.origin.replace(self._layout.used_origin)


def _without(members: tuple[MemberPorts, ...], name: str) -> tuple[MemberPorts, ...]:
    return tuple(member for member in members if member.name != name)


def _read(path: Path) -> bytes | None:
    try:
        return path.read_bytes()
    except FileNotFoundError:
        return None


def _ms_since(moment_s: float) -> int:
    """Milliseconds since a time of the monotonic clock."""
    return int((time.monotonic() - moment_s) * 1000)
