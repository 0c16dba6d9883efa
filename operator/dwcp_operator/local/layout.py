"""The directory of a local cluster: which files it has, and how it is created, opened and changed.

The directory takes the place of the Kubernetes API. Commands store the wanted state in
manifest.yaml. A process called the supervisor reads that file, and runs the members accordingly.
`Layout` names every file, `prepare` creates the directory, and `apply` stores an edited manifest.

An *epoch record* is a signed configuration that lists the members and clients. The first record is
the *genesis*. A cluster that has a genesis is *founded*. From then on, some fields of the manifest
are *fixed*: they can no longer be changed.

If several organizations share a cluster, each runs one part, called a *site*, in its own directory.
All sites sign a *policy*, which has one line for each site.
"""

from __future__ import annotations

import json
import os
import secrets
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import IO, NamedTuple

import msgspec
import yaml
from msgspec import Struct
from pydantic import ValidationError

from dwcp import system
from dwcp.directory import data_flag, no_cluster, stored_records
from dwcp.identity import Ed25519Signer, KeyFileError
from dwcp.wire.constants import STATE_FORMAT
from dwcp.wire.records import CLUSTER_ID_BYTES, OTHER_FORMAT, EpochRecord, decode_genesis
from dwcp_operator.local import merge, ports
from dwcp_operator.local.errors import (
    AlreadyRunningError,
    NotADataDirectoryError,
    RefusedChangeError,
)
from dwcp_operator.plan.site import first_policy_problem
from dwcp_operator.resource import applicability, rules
from dwcp_operator.resource.applicability import Environment
from dwcp_operator.resource.cluster import (
    API_VERSION,
    APPLIED_ANNOTATION,
    KIND,
    PAUSED_ANNOTATION,
    ClusterSpec,
    DWCPCluster,
)
from dwcp_operator.resource.manifest import ManifestError, Problem, load_manifest
from dwcp_operator.secret_store import new_key
from dwcp_runtime.addresses import join_address
from dwcp_runtime.directory_watch import directory_id
from dwcp_runtime.files import DRAFTS, replace_file, write_once
from dwcp_runtime.gitignore import GITIGNORE, ignore_data_directory
from dwcp_runtime.progress import OnProgress, ignore_progress


class MemberPorts(Struct, frozen=True, rename="camel"):
    """A member's name and its two ports. `host` is loopback unless the cluster has sites."""

    name: str
    client_port: int
    peer_port: int
    host: str = ports.LOOPBACK

    @property
    def client_url(self) -> str:
        """Base URL of the client API."""
        return f"https://{self.client_address}"

    @property
    def client_address(self) -> str:
        """host:port of the client API."""
        return join_address(self.host, self.client_port)

    @property
    def peer_address(self) -> str:
        """host:port for connections from other members."""
        return join_address(self.host, self.peer_port)

    @property
    def own_ports(self) -> tuple[int, int]:
        """The member's client port and peer port."""
        return self.client_port, self.peer_port


class ClusterFile(Struct, frozen=True, rename="camel"):
    """The content of cluster.json: a local cluster's name, its id in hex, and its ports."""

    format: int
    name: str
    namespace: str
    cluster_id: str
    members: tuple[MemberPorts, ...]
    """All replicas that should run. The epoch record says which of them vote."""
    key_requests: dict[str, str] = msgspec.field(default_factory=dict)
    """For each annotation that requests a key rotation, the last value that was handled."""
    stopped: tuple[MemberPorts, ...] = ()
    """Replicas that are no longer wanted, but whose signing key has not been erased yet."""

    @property
    def taken_ports(self) -> set[int]:
        """The ports of all members."""
        every = (*self.members, *self.stopped)
        return {port for member in every for port in member.own_ports}

    def member(self, name: str) -> MemberPorts:
        """The ports of a member of this cluster."""
        return next(member for member in self.members if member.name == name)


class Layout:
    """The paths of the files in a cluster's directory."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.flag = data_flag(root)
        """The command-line option that selects this directory, for use in messages."""
        self.cluster_file = root / "cluster.json"
        """Name, cluster id and ports."""
        self.manifest = root / "manifest.yaml"
        """The manifest as applied, without the fields that have their defaults."""
        self.admin_key = root / "admin.key"
        """The private key that signs the genesis and later changes of the configuration."""
        self.next_admin_key = root / "admin.next.key"
        """The next admin key, during a rotation."""
        self.site_key = root / "site.key"
        """The site's private key."""
        self.record = root / "genesis-record.msgpack"
        """The genesis record with the admin's signature, before members have signed."""
        self.origin = root / "origin.msgpack"
        """Where the cluster's first state came from, if it was restored from a backup."""
        self.used_origin = root / "origin.used"
        """The `origin` file is renamed to this path after all members have loaded the backup."""
        self.backup = root / "restored.dwcpbackup"
        """The verified backup from which the members load their initial data."""
        self.genesis = root / "genesis.msgpack"
        """The genesis that every member has signed."""
        self.epochs = root / "epochs.msgpack"
        """The verified epoch records after the genesis."""
        self.supervisor_log = root / "supervisor.log"
        """The supervisor's events."""
        self.supervisor_file = root / "supervisor.json"
        """Process id and start time of the supervisor."""
        self.gateway_file = root / "gateway.json"
        """Process id and start time of the gateway."""
        self.gateway_port = root / "gateway-port"
        """The port that the user wants for the gateway (the server for etcd's API), or `off`."""
        self.metrics_address = root / "metrics-address"
        """Where the supervisor serves metrics: HOST:PORT, or `off`."""
        self.lock = root / "supervisor.lock"
        """The file that the supervisor keeps locked while it runs."""
        self.status = root / "status.json"
        """The status that the supervisor wrote last."""
        self.members = root / "members"
        """The folder with the members' volumes."""
        self.former = root / "former"
        """The volumes and records of the clusters that recoveries have replaced."""
        self.recovery = root / "recovery.partial"
        """The scratch folder of a recovery (switch.py)."""
        self.recovery_plan = self.recovery / "plan.json"
        """Exists while a recovery replaces the old cluster's files."""

    def client_key(self, number: int, name: str) -> Path:
        """A client's private key. Client 0 gets the file that `dwcp.Client` reads by default."""
        return self.root / "client.key" if number == 0 else self.root / "clients" / f"{name}.key"

    def volume(self, member: str) -> Path:
        """The member's own directory: its volume."""
        return self.members / member

    def token(self, member: str) -> Path:
        """The one-time token with which a new member and the supervisor authenticate each other."""
        return self.root / "tokens" / member

    def log(self, member: str) -> Path:
        """The member's log."""
        return self.root / "logs" / f"{member}.log"


class OpenedCluster(NamedTuple):
    """A cluster's directory, with the content of its cluster.json and its manifest.yaml."""

    layout: Layout
    file: ClusterFile
    manifest: DWCPCluster


def open_layout(path: Path) -> OpenedCluster:
    """Read an existing data directory. Raises NotADataDirectoryError."""
    check_format(path)
    layout = Layout(path.absolute())
    if layout.recovery_plan.exists():
        raise NotADataDirectoryError(
            f"the recovery of {path} is unfinished: finish it with `dwcp recover {layout.flag}`"
        )
    return OpenedCluster(layout, read_cluster(path), _stored_manifest(layout))


def _stored_manifest(layout: Layout) -> DWCPCluster:
    try:
        return load_manifest(layout.manifest)
    except ManifestError as error:
        if not layout.manifest.exists():
            raise
        advice = Problem(
            "if a newer version of dwcp wrote this file, use that version to apply a manifest "
            "without its new settings, and then roll back"
        )
        raise ManifestError(error.source, (*error.problems, advice)) from None


def check_format(path: Path) -> None:
    """Raise NotADataDirectoryError if there is a cluster here that this version cannot read."""
    has_cluster = os.path.lexists(Layout(path).cluster_file)
    if has_cluster and read_cluster(path).format != STATE_FORMAT:
        raise NotADataDirectoryError(f"{path}: {OTHER_FORMAT}")


def read_cluster(path: Path) -> ClusterFile:
    """Read cluster.json without checking its format version. Raises NotADataDirectoryError."""
    layout = Layout(path.absolute())
    try:
        data = layout.cluster_file.read_bytes()
    except (FileNotFoundError, NotADirectoryError):
        raise NotADataDirectoryError(no_cluster(path)) from None
    except OSError as error:
        raise NotADataDirectoryError(f"the cluster in {path} cannot be read: {error}") from None
    try:
        return msgspec.json.decode(data, type=ClusterFile)
    except msgspec.DecodeError as error:
        raise NotADataDirectoryError(
            f"{layout.cluster_file} is damaged ({error}): restore it"
        ) from None


class SupervisorLock:
    """The supervisor's lock on a data directory. It lasts until `release` or the process exits."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file

    @classmethod
    def take(cls, layout: Layout) -> SupervisorLock:
        """Take the lock. Raises AlreadyRunningError when another process holds it."""
        # Two supervisors would both start members and overwrite each other's cluster.json.
        file = layout.lock.open("ab")
        try:
            system.lock(file.fileno())
        except BlockingIOError:
            file.close()
            raise AlreadyRunningError(
                f"the cluster in {layout.root} is already running: see it with "
                f"`dwcp status {layout.flag}`, or stop it with `dwcp down {layout.flag}`"
            ) from None
        return cls(file)

    @classmethod
    def inherit(cls, fd: int) -> SupervisorLock:
        """The lock that was inherited from the parent process."""
        return cls(os.fdopen(fd, "ab"))

    def fileno(self) -> int:
        """The open file that holds the lock."""
        return self._file.fileno()

    def release(self) -> None:
        """Release the lock."""
        self._file.close()


@dataclass(frozen=True, slots=True)
class Update:
    """The effect of applying the user's manifest file.

    - `cluster`: the merged manifest that will be stored.
    - `changes`: one line of text for each change.
    - `kept`: the fields that will differ from the user's file, because a command such as `dwcp
      scale` has changed them.
    """

    cluster: DWCPCluster
    changes: list[str]
    kept: list[str]
    kept_clients: list[str]
    """One sentence for each client that will differ from the user's file."""


Announce = Callable[[Update], None]


def prepare(
    path: Path,
    wanted: DWCPCluster | None,
    announce: Announce = lambda _: None,
    on_progress: OnProgress = ignore_progress,
) -> tuple[Layout, SupervisorLock]:
    """Create the data directory, or apply the manifest to the existing one, and lock it.

    None means the stored manifest. Raises AlreadyRunningError, RefusedChangeError,
    NotADataDirectoryError.
    """
    layout = Layout(path.absolute())
    if wanted is not None and not layout.cluster_file.exists():
        check_new(path, wanted)
    # The directory will contain private keys.
    layout.root.mkdir(parents=True, exist_ok=True, mode=0o700)
    lock = SupervisorLock.take(layout)
    try:
        ignore_data_directory(layout.root)
        # Read it only now. Until we had the lock, a recovery could replace the stored manifest.
        wanted = wanted or open_layout(path).manifest
        if layout.cluster_file.exists() and not _starts_over(layout, wanted):
            apply(layout, wanted, announce, on_progress)
        else:
            _make(layout, wanted, on_progress)
    except BaseException:
        lock.release()
        raise
    return layout, lock


def _is_founded(layout: Layout) -> bool:
    """True if a genesis exists, even if the only copy is in a member's directory.

    A recovery counts too, so that no manifest can discard the recovered data.
    """
    is_recovered = any(layout.former.glob("*"))
    return is_recovered or layout.record.exists() or any(layout.root.rglob(layout.genesis.name))


def _starts_over(layout: Layout, wanted: DWCPCluster) -> bool:
    """True if the cluster must be created again because the user has changed a fixed field.

    Only a cluster that is not founded yet can be created again. Raises RefusedChangeError.
    """
    before = open_layout(layout.root).manifest
    return not _is_founded(layout) and bool(_fixed_changes(layout, before, wanted))


def check_new(path: Path, wanted: DWCPCluster) -> None:
    """Check that a cluster can be created here. Raises LocalError."""
    _check_fields(wanted)
    _check_site(Layout(path.absolute()), None, wanted.spec)
    if path.exists():
        _check_unused(path)
        _check_prepared_restore(Layout(path.absolute()), wanted.spec)


def _check_prepared_restore(layout: Layout, spec: ClusterSpec) -> None:
    """If the directory holds restored data, refuse a manifest that would ignore that data."""

    def starts_from_it(candidate: ClusterSpec) -> bool:
        file = candidate.restore.file if candidate.restore else None
        return file is not None and Path(file).resolve() == layout.backup.resolve()

    if not layout.backup.exists() or starts_from_it(spec):
        return
    if layout.manifest.exists() and starts_from_it(load_manifest(layout.manifest).spec):
        raise RefusedChangeError(
            f"{layout.root} holds restored data, which this manifest would not use: start the "
            f"cluster with -f {layout.manifest} first, and then apply your own manifest"
        )


def _take_backup(layout: Layout, spec: ClusterSpec, on_progress: OnProgress) -> None:
    """Verify the backup to restore, copy it into the directory, and record where it came from."""
    from dwcp_operator.local.restore import check_backup, is_prepared  # slow to import

    if is_prepared(spec, layout.backup, layout.origin):
        return
    origin = check_backup(spec, layout.backup, on_progress)
    replace_file(layout.origin, msgspec.msgpack.encode(origin))


def _check_fields(wanted: DWCPCluster) -> None:
    if refused := applicability.refusals(wanted.spec, Environment.LOCAL):
        raise RefusedChangeError("\n".join(refused))


def _check_unused(path: Path) -> None:
    """Refuse a directory that contains unrelated files.

    Files from a restore or from an interrupted start are allowed.
    """
    known = {
        GITIGNORE,
        "gateway-port",
        "supervisor.lock",
        "manifest.yaml",
        "restored.dwcpbackup",
        "origin.msgpack",
        "admin.key",
        "site.key",
        "client.key",
        "clients",
    }
    drafts = {draft.name for draft in path.glob(DRAFTS)}  # half-written temporary files
    if not path.is_dir() or any(entry.name not in known | drafts for entry in path.iterdir()):
        raise NotADataDirectoryError(
            f"{path} holds something else: name an empty or new directory with --data"
        )


def _make(layout: Layout, wanted: DWCPCluster, on_progress: OnProgress) -> None:
    """Write the files of a new cluster."""
    # A site's members get their ports later, from the address in `spec.site`.
    names = () if wanted.spec.site else wanted.member_names
    if wanted.spec.restore is not None:
        _take_backup(layout, wanted.spec, on_progress)
    else:  # an interrupted start with another manifest may have left this file
        layout.origin.unlink(missing_ok=True)
    chosen = ports.choose(2 * len(names)) if names else ()
    client_ports = chosen[: len(names)]
    peer_ports = chosen[len(names) :]
    members = zip(names, client_ports, peer_ports, strict=True)
    cluster = ClusterFile(
        format=STATE_FORMAT,
        name=wanted.metadata.name,
        namespace=wanted.metadata.namespace,
        cluster_id=secrets.token_hex(CLUSTER_ID_BYTES),
        members=tuple(MemberPorts(name, client, peer) for name, client, peer in members),
    )
    if wanted.spec.site is not None:
        write_once(layout.site_key, new_key())
    annotations = {APPLIED_ANNOTATION: as_applied(wanted), **wanted.metadata.annotations}
    write_manifest(layout, _with(wanted, wanted.spec, annotations), 1)
    # Write cluster.json last. Its existence tells other commands that the directory is complete.
    store_cluster(layout, cluster)


@contextmanager
def changing(layout: Layout) -> Iterator[None]:
    """Let one command at a time change the stored manifest."""
    with (layout.root / "change.lock").open("ab") as lock:
        system.lock(lock.fileno(), wait=True)
        yield


def apply(
    layout: Layout,
    wanted: DWCPCluster,
    announce: Announce = lambda _: None,
    on_progress: OnProgress = ignore_progress,
) -> int:
    """Merge the user's manifest into the stored manifest, and return the new generation.

    `announce` is called before anything changes. Raises RefusedChangeError.
    """
    with changing(layout):
        update = preview(layout, wanted)
        announce(update)
        return replace_manifest(layout, update.cluster, on_progress)


def preview(layout: Layout, wanted: DWCPCluster) -> Update:
    """Compute what `apply` would do, by a three-way merge (merge.py). Raises RefusedChangeError."""
    _check_fields(wanted)
    before = open_layout(layout.root).manifest
    if wanted == before:  # the user has named no file, so `wanted` is the stored manifest
        return Update(before, [], [], [])
    current = before.spec.manifest()
    asked = wanted.spec.manifest()
    old = before.metadata.annotations
    if "bootstrap" in current and _is_founded(layout):
        # A restore adds `bootstrap` to the stored manifest, so the user's file may lack this field.
        # Copy the field over. Otherwise it would look as if the user wanted to remove it.
        asked.setdefault("bootstrap", current["bootstrap"])
    applied: merge.Tree = json.loads(old.get(APPLIED_ANNOTATION, "null")) or current
    try:
        base = ClusterSpec.from_any_release(applied).manifest()
        spec = ClusterSpec.model_validate(merge.merged(base, current, asked))
    except ValidationError as error:
        raise RefusedChangeError(
            f"the manifest conflicts with changes made by commands ({error.errors()[0]['msg']}): "
            f"compare it with {layout.manifest}"
        ) from None
    named = _without_applied(wanted)
    new = _merged_annotations(applied.get("annotations", {}), old, named)
    cluster = _with(wanted, spec, {**new, APPLIED_ANNOTATION: as_applied(wanted)})
    _check_change(layout, before, cluster)
    # A local cluster has a gateway even without `spec.gateway`. So adding that field with its
    # default values is not a change.
    gateway = {"gateway": ClusterSpec.model_validate({"gateway": {}}).manifest()["gateway"]}
    changes = merge.describe_changes(gateway | current, gateway | spec.manifest())
    changes += [
        f"annotation {key}: {new.get(key, 'absent')}"
        for key in old | new
        if old.get(key) != new.get(key)
    ]
    kept = merge.differing_fields(asked, spec.manifest())
    kept += [f"annotation {key}" for key, value in named.items() if new.get(key) != value]
    return Update(cluster, changes, kept, merge.kept_clients(asked, spec.manifest()))


def as_applied(wanted: DWCPCluster) -> str:
    """Encode the user's manifest as JSON. It is stored as the base for the next three-way merge."""
    return json.dumps({**wanted.spec.as_applied(), "annotations": _without_applied(wanted)})


def _merged_annotations(
    applied: dict[str, str], current: dict[str, str], named: dict[str, str]
) -> dict[str, str]:
    """Apply the user's edits to the `current` annotations.

    `named` holds the annotations in the user's file. `applied` holds those in the previously
    applied file.

    PAUSED_ANNOTATION is the only annotation that the user can remove by deleting it from the file.
    All others stay, because removing one could trigger an action such as a restart.
    """
    merged = current | {key: value for key, value in named.items() if applied.get(key) != value}
    if PAUSED_ANNOTATION in applied and PAUSED_ANNOTATION not in named:
        merged.pop(PAUSED_ANNOTATION, None)
    return merged


def replace_manifest(
    layout: Layout, wanted: DWCPCluster, on_progress: OnProgress = ignore_progress
) -> int:
    """Store a manifest for the supervisor, and return its generation. Raises RefusedChangeError."""
    before = open_layout(layout.root).manifest
    _check_change(layout, before, wanted)
    generation = before.metadata.generation
    if before.spec != wanted.spec or _without_applied(before) != _without_applied(wanted):
        generation += 1
    if wanted != before:
        _prepare_site(layout, wanted.spec, on_progress)
        write_manifest(layout, wanted, generation)
    return generation


def _check_change(layout: Layout, before: DWCPCluster, wanted: DWCPCluster) -> None:
    if refused := _fixed_changes(layout, before, wanted):
        advice = f"this change needs a restart: run `dwcp down {layout.flag}` first"
        raise RefusedChangeError("\n".join(refused) if _is_founded(layout) else advice)


def _fixed_changes(layout: Layout, before: DWCPCluster, wanted: DWCPCluster) -> tuple[str, ...]:
    """Describe each change to a fixed field. Raises RefusedChangeError for other mistakes."""
    cluster = open_layout(layout.root).file
    _check_fields(wanted)
    for field, held, asked in (
        ("metadata.name", cluster.name, wanted.metadata.name),
        ("metadata.namespace", cluster.namespace, wanted.metadata.namespace),
    ):
        if held != asked:
            raise RefusedChangeError(
                f"{layout.root} holds the cluster with {field}={held}, and the manifest says "
                f"{asked}: name another directory with --data"
            )
    _check_site(layout, before.spec, wanted.spec)
    # Leave `storage` out of the comparison. The rules forbid a smaller `storage.size`, because a
    # Kubernetes volume cannot shrink. In a local cluster, the size is only a quota and may shrink.
    new = wanted.spec.manifest()
    return rules.forbidden_changes(before.spec.manifest() | {"storage": new["storage"]}, new)


def _without_applied(cluster: DWCPCluster) -> dict[str, str]:
    return {
        key: value
        for key, value in cluster.metadata.annotations.items()
        if key != APPLIED_ANNOTATION
    }


def _with(cluster: DWCPCluster, spec: ClusterSpec, annotations: dict[str, str]) -> DWCPCluster:
    metadata = cluster.metadata.model_copy(update={"annotations": annotations})
    return cluster.model_copy(update={"metadata": metadata, "spec": spec})


def store_cluster(layout: Layout, cluster: ClusterFile) -> None:
    """Write cluster.json."""
    replace_file(layout.cluster_file, msgspec.json.format(msgspec.json.encode(cluster)) + b"\n")


def write_manifest(layout: Layout, wanted: DWCPCluster, generation: int) -> None:
    """Write manifest.yaml, without any checks."""
    metadata = {"name": wanted.metadata.name, "namespace": wanted.metadata.namespace}
    tree = {
        "apiVersion": API_VERSION,
        "kind": KIND,
        "metadata": {
            **metadata,
            "generation": generation,
            "annotations": dict(wanted.metadata.annotations),
        },
        "spec": wanted.spec.without_defaults(),
    }
    replace_file(layout.manifest, yaml.safe_dump(tree, sort_keys=False).encode())


class SupervisorFile(Struct, frozen=True):
    """supervisor.json or gateway.json: a process id, its Unix start time, and its DWCP version.

    Process ids are reused, so the start time is needed to recognize a process. The start time is
    stored in two forms. `started` is wall-clock time, and becomes wrong when somebody sets the
    clock. `boot_start` does not depend on the wall clock, so it is preferred.
    """

    pid: int
    started: float
    version: str
    boot_start: str = ""
    directory: str = ""
    """The `directory_id` of the process's cluster. Empty if version 0.1.0 wrote the file."""
    problem: str = ""
    """Why the supervisor's last reconcile failed. After a failure, status.json may be outdated."""


def read_supervisor(layout: Layout) -> SupervisorFile | None:
    """The most recent supervisor. It may no longer be running."""
    return read_process(layout.supervisor_file)


def read_process(file: Path) -> SupervisorFile | None:
    """Read supervisor.json or gateway.json.

    Return None if the file is missing or damaged, or if it was copied from another directory.
    """
    try:
        named = msgspec.json.decode(file.read_bytes(), type=SupervisorFile)
        # If the directory was copied, the file names a process of the original cluster.
        return named if named.directory in ("", directory_id(file.parent)) else None
    except (FileNotFoundError, msgspec.DecodeError):
        return None


# --- sites ----------------------------------------------------------------------------------------


def _check_site(layout: Layout, before: ClusterSpec | None, spec: ClusterSpec) -> None:
    """Check spec.site and spec.policy against this directory. Raises RefusedChangeError."""
    site = spec.site
    has_begun = layout.record.exists() or layout.genesis.exists()
    old = before.site if before else None
    # If both the site's name and its address have changed, the manifest probably belongs to another
    # site. If only one has changed, the user may be fixing a mistake.
    if old and (site is None or (site.name != old.name and site.address != old.address)):
        raise RefusedChangeError(
            f"{layout.root} belongs to the site {old.name}: keep spec.site.name, or name "
            "another directory with --data"
        )
    if site is None or spec.policy is None:
        return
    if not layout.site_key.exists():
        raise RefusedChangeError(
            f"{layout.site_key} is missing: restore it. For a new site, apply the manifest "
            "without spec.policy first, which creates the key"
        )
    newest = _newest_record(layout) if has_begun else None
    if newest and newest.has_sites:
        # The cluster already has a policy. The check below is only for the first policy, which must
        # list this site's key. A later policy may remove the site or give it another key.
        return
    key = public_key(layout.site_key)
    is_creator = has_begun and layout.admin_key.exists()
    if problem := first_policy_problem(spec, key, newest, is_creator=is_creator):
        raise RefusedChangeError(problem)


def _newest_record(layout: Layout) -> EpochRecord:
    try:
        file = layout.genesis if layout.genesis.exists() else layout.record
        later = stored_records(layout.root)
        return later[-1].record if later else decode_genesis(file.read_bytes()).record
    except (OSError, msgspec.DecodeError) as error:
        raise RefusedChangeError(f"the records in {layout.root} cannot be read: {error}") from None


def _prepare_site(layout: Layout, spec: ClusterSpec, on_progress: OnProgress) -> None:
    """Create the site's key. If the policy names a backup to restore, verify and copy the backup.

    Raises RefusedChangeError.
    """
    if spec.site is None:
        return
    write_once(layout.site_key, new_key())
    if spec.policy and spec.policy.origin and spec.restore and not layout.record.exists():
        _take_backup(layout, spec, on_progress)


def public_key(file: Path) -> bytes:
    """The public key for a key file. Raises RefusedChangeError."""
    try:
        return Ed25519Signer.load(file).public_key
    except KeyFileError as error:
        raise RefusedChangeError(str(error)) from None
