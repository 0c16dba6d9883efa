"""`dwcp up`, `dwcp down`, `dwcp status`: a cluster on this machine."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any, Final, NoReturn

import click

from dwcp_cli.common.advice import completed
from dwcp_cli.common.copies import refuse_copy
from dwcp_cli.common.exit_codes import (
    EXIT_BAD_INPUT,
    EXIT_NO_CLUSTER,
    EXIT_REFUSED,
    exit_on,
    exit_on_admin_errors,
    fail,
)
from dwcp_cli.common.interrupt import CHANGE_CONTINUES, if_interrupted, uninterrupted
from dwcp_cli.common.options import ANY_DIRECTORY, data_option, timeout_option
from dwcp_cli.common.output import OUTPUT, RESULT, cell_text, say, serialize, show, table

if TYPE_CHECKING:
    from dwcp.wire.sites import Policy
    from dwcp_operator.local.layout import Layout, SupervisorLock, Update
    from dwcp_operator.resource.cluster import ClusterStatus, DWCPCluster

DEFAULT_MANIFEST: Final = Path(__file__).with_name("quickstart.yaml")
_WATCH_INTERVAL_S: Final = 1.0
_COLUMNS: Final = ("name", "role", "ready", "lag", "node", "zone", "disk", "pid", "endpoint")
"""The fields in the members' table. One that no member has is left out."""


def _port_or_off(text: str) -> int | None:
    if text == "off":
        return None
    if not (text.isascii() and text.isdigit() and 0 < int(text) < 65536):
        raise click.BadParameter(f"{text!r} is not a port: write a number such as 2379, or off")
    return int(text)


WATCH: Final = click.option(
    "-w", "--watch", is_flag=True, help="Show each change, until you press Ctrl-C."
)


# --- up --------------------------------------------------------------------------------------


@click.command()
@click.option(
    "-f",
    "--file",
    "file",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="The manifest (a DWCPCluster). Not needed to start an existing cluster again.",
)
@data_option(type=click.Path(path_type=Path))
@click.option(
    "--create",
    is_flag=True,
    help="If DIR has no cluster, create one with four members. Not needed with -f, or for ./.dwcp.",
)
@click.option("--detach", is_flag=True, help="Leave the supervisor running in the background.")
@click.option(
    "--dry-run", is_flag=True, help="Only check the manifest, and show what would change."
)
@timeout_option(60.0, "How long to wait for the cluster to become available.", min_s=0.001)
@click.option(
    "--gateway",
    "gateway_port",
    type=_port_or_off,
    default="2379",
    show_default=True,
    envvar="DWCP_GATEWAY",
    metavar="PORT|off",
    help="The port on localhost for etcd's clients and the console. You can change it "
    "while the cluster runs. Later starts keep it.",
)
@RESULT
def up(
    file: Path | None,
    data_dir: Path,
    *,
    create: bool,
    detach: bool,
    dry_run: bool,
    timeout_s: float,
    gateway_port: int | None,
) -> None:
    """Start a local cluster, or apply a changed manifest to it.

    It prints and applies the fields that you have edited since you last applied the manifest. It
    keeps the changes of commands such as `dwcp scale` and `dwcp admin client add`. It warns about
    fields that have no effect here, and refuses those that would have limited access.

    In the foreground, it prints one line per event. Ctrl-C stops the members, and keeps the data.
    """
    from dwcp_operator.local.control import check_machine
    from dwcp_operator.local.errors import AlreadyRunningError, LocalError
    from dwcp_operator.local.layout import check_format

    # This comes first, or the user would correct an old manifest only to be refused afterwards.
    with exit_on(EXIT_NO_CLUSTER, LocalError):
        check_format(data_dir)
    # A restore that was interrupted must not end as an empty cluster.
    is_restoring = (data_dir / "restored.dwcpbackup").exists()
    if file is None and is_restoring and not (data_dir / "cluster.json").exists():
        file = data_dir / "manifest.yaml"
    # Elsewhere, a missing cluster is more likely a typo or a disk that is not mounted. An empty one
    # in its place would look to etcd's clients as if all their keys had been deleted.
    may_create = file is None and (create or data_dir == Path(".dwcp"))
    if is_default := may_create and not (data_dir / "cluster.json").exists():
        file = DEFAULT_MANIFEST
    wanted = _load_manifest(file, data_dir)
    with exit_on(EXIT_REFUSED, LocalError):
        check_machine(data_dir, wanted)
    if dry_run:
        _preview(wanted, data_dir)
        return
    try:
        layout, lock = _prepare(wanted, data_dir)
    except AlreadyRunningError as running:
        source = click.get_current_context().get_parameter_source("gateway_port")
        is_port_named = source is click.core.ParameterSource.COMMANDLINE
        if is_port_named and (file is None or gateway_port is None):
            _move_gateway(data_dir, gateway_port, is_only_change=file is None)
        elif file is None:
            fail(EXIT_REFUSED, running)
        if file is not None:
            _apply(file, wanted, data_dir, timeout_s, gateway_port if is_port_named else None)
        return
    gateway_port = _keep_gateway_port(layout, gateway_port)
    if not layout.genesis.exists() and _print_policy_lines(layout):
        lock.release()
        return
    if is_default:
        say(f"Creating a cluster with four members in {data_dir}.")
    if detach:
        _detach(layout, lock, timeout_s, gateway_port)
    else:
        _run_in_foreground(layout, lock, timeout_s)


def _run_in_foreground(layout: Layout, lock: SupervisorLock, timeout_s: float) -> None:
    from dwcp_operator.local.control import run_here
    from dwcp_operator.local.errors import LocalError

    context = click.get_current_context()

    def emit(line: str) -> None:
        # The thread that watches the directory reports too, and has no context of its own.
        with context.scope(cleanup=False):
            _print_event(line)

    try:
        asyncio.run(
            run_here(
                layout,
                emit=emit,
                on_available=lambda status: _print_up(layout, status),
                timeout_s=timeout_s,
            )
        )
    except LocalError as error:
        fail(EXIT_REFUSED, error)
    finally:
        lock.release()


def _keep_gateway_port(layout: Layout, port: int | None) -> int | None:
    """Store and return the port that the user named, or else that of the last start."""
    from dwcp_operator.local.gateway import request_port, requested_port

    # Otherwise a restored copy could take the original's port, and with it the original's clients.
    source = click.get_current_context().get_parameter_source("gateway_port")
    if source is click.core.ParameterSource.DEFAULT:
        with suppress(OSError, ValueError):
            return requested_port(layout)
    request_port(layout, port)
    return port


def _prepare(wanted: DWCPCluster, data_dir: Path) -> tuple[Layout, SupervisorLock]:
    """Create or open the cluster's directory, and lock it. Raises AlreadyRunningError."""
    from dwcp_operator.local.errors import AlreadyRunningError, LocalError
    from dwcp_operator.local.layout import prepare
    from dwcp_operator.local.ports import NoFreePortsError

    refuse_copy(data_dir)  # again, because the original may have started in the meantime
    try:
        return prepare(data_dir, wanted, partial(_announce, data_dir))
    except AlreadyRunningError:
        raise
    except (LocalError, NoFreePortsError) as error:
        fail(EXIT_REFUSED, error)


def _apply(
    file: Path, wanted: DWCPCluster, data_dir: Path, timeout_s: float, new_port: int | None
) -> None:
    """Apply the manifest to the running cluster, and give its gateway `new_port`, if any."""
    from dwcp_operator.local.changes import follow
    from dwcp_operator.local.control import wait_gateway, wait_stale_gateway_gone, waits_for_sites
    from dwcp_operator.local.errors import LocalError
    from dwcp_operator.local.gateway import running_port
    from dwcp_operator.local.layout import Layout, apply
    from dwcp_operator.resource.cluster import ClusterStatus

    layout = Layout(data_dir.absolute())
    _check_gateway_port(layout, new_port)
    old_port = running_port(layout)
    with exit_on(EXIT_REFUSED, LocalError):
        apply(layout, wanted, partial(_announce, data_dir))
        with if_interrupted(CHANGE_CONTINUES):
            applied = follow(layout, lambda now: now.is_applied, timeout_s, _print_event)
            wait_stale_gateway_gone(layout, timeout_s)
    status = ClusterStatus.model_validate(applied.status)
    if new_port is not None:  # not earlier, or it would open with the old manifest's client
        _move_gateway(data_dir, new_port, is_only_change=False)
    elif old_port and not waits_for_sites(status) and not wait_gateway(layout, old_port):
        say(f"Warning: the gateway has not started again: see {layout.supervisor_log}")
    elif old_port:
        _print_gateway_client(layout)
    _print_warnings(status)
    if waiting := waits_for_sites(status):
        show(status.manifest(), f"{file} is saved, and this site is {cell_text(waiting)}")
    elif status.policy is not None and status.policy.differs:
        show(status.manifest(), f"{file} is saved, but its policy has no effect.")
    elif not _print_policy_lines(layout):
        show(status.manifest(), f"{file} is applied. Mode {status.mode_reason}.")


def _print_policy_lines(layout: Layout) -> bool:
    """If this is a site without a policy, print what it adds to one, and return True."""
    from dwcp_operator.local.errors import LocalError
    from dwcp_operator.local.layout import policy_lines

    spec = _load_manifest(None, layout.root).spec
    if spec.site is None or spec.policy is not None:
        return False
    with exit_on(EXIT_REFUSED, LocalError):
        lines = policy_lines(layout, spec)
    click.echo("Add this to spec.policy at every site, and apply the manifest again:", err=True)
    show(lines, "\n".join(lines.values()))
    return True


def _check_gateway_port(layout: Layout, port: int | None) -> None:
    from dwcp_operator.local.gateway import port_in_use, running_port
    from dwcp_operator.local.ports import is_free

    if port is not None and port != running_port(layout) and not is_free(port):
        fail(EXIT_REFUSED, port_in_use(layout, port))


def _move_gateway(data_dir: Path, port: int | None, *, is_only_change: bool) -> None:
    """Give the gateway of the running cluster another port, or stop it."""
    from dwcp_operator.local import gateway
    from dwcp_operator.local.control import GATEWAY_S_MAX, wait_gone
    from dwcp_operator.local.layout import Layout

    layout = Layout(data_dir.absolute())
    _check_gateway_port(layout, port)
    old = gateway.find_gateway(layout)
    gateway.request_port(layout, port)
    if port is not None:
        is_done = _await_gateway(layout, port)
    else:
        is_done = old is None or wait_gone([old], time.monotonic() + GATEWAY_S_MAX)
    if not is_done:
        fail(EXIT_REFUSED, f"the gateway has not changed yet: see {layout.supervisor_log}")
    if is_only_change:
        show({"gatewayPort": port}, f"The gateway is {f'on port {port}' if port else 'off'}.")


def _print_gateway_client(layout: Layout) -> None:
    """With several clients, say whose rights the gateway's callers get."""
    from dwcp_operator.local.gateway import gateway_client
    from dwcp_operator.local.status_file import read_status

    status = read_status(layout)
    rights = {client.name: client.rights for client in status.clients} if status else {}
    name = gateway_client(_load_manifest(None, layout.root).spec)
    if len(rights) > 1 and name in rights:
        say(f"The gateway acts as the client {name}, which may {rights[name]}.")


def _await_gateway(layout: Layout, port: int) -> bool:
    """Print the gateway's addresses once it answers, or else why it doesn't."""
    from dwcp_operator.local.control import wait_gateway
    from dwcp_operator.local.gateway import answers, port_in_use

    if wait_gateway(layout, port):
        endpoint = "" if port == 2379 else f" --endpoints 127.0.0.1:{port}"
        # A policy lets a site write only certain keys.
        example = "member list" if _load_manifest(None, layout.root).spec.policy else "put a b"
        say(f"etcd's clients can use http://127.0.0.1:{port}: etcdctl{endpoint} {example}")
        say(f"Console: http://127.0.0.1:{port}/console/")
        _print_gateway_client(layout)
        return True
    silent = f"the gateway does not answer on port {port}: see {layout.supervisor_log}"
    say(f"Warning: {port_in_use(layout, port) if answers(port) else silent}")
    return False


def _preview(wanted: DWCPCluster, data_dir: Path) -> None:
    """Show what `up` would do."""
    from dwcp_operator.local.errors import LocalError
    from dwcp_operator.local.layout import Layout, Update, check_new, preview

    layout = Layout(data_dir.absolute())
    with exit_on(EXIT_REFUSED, LocalError):
        if layout.cluster_file.exists():
            update = preview(layout, wanted)
        else:
            check_new(data_dir, wanted)
            if wanted.spec.restore is not None:
                from dwcp_operator.local.restore import check_backup

                with TemporaryDirectory() as scratch:
                    check_backup(wanted.spec, Path(scratch, "backup"))
            new = f"create a cluster with {wanted.spec.replicas} members in {data_dir}"
            if wanted.spec.site is not None:
                new = f"create the site {wanted.spec.site.name} in {data_dir}"
            update = Update(wanted, [new], [], [])
    _announce(data_dir, update)
    ending = (
        "This was a dry run: nothing was changed." if update.changes else "Nothing would change."
    )
    show({"changes": update.changes, "kept": update.kept}, ending)


def _announce(data_dir: Path, update: Update) -> None:
    from dwcp_operator.local.layout import Layout
    from dwcp_operator.local.status_file import read_status

    for change in update.changes:
        say(f"Change: {cell_text(change)}")
    if update.kept:
        say(f"Keeping what other commands have changed: {', '.join(update.kept)}")
    for sentence in update.kept_clients:
        say(f"  {cell_text(sentence)}")
    last = read_status(Layout(data_dir.absolute()))
    quota_bytes = update.cluster.spec.quota_bytes
    has_retention = update.cluster.spec.settings.has_retention
    store = None if last is None else last.store
    if store is not None and store.overflows(quota_bytes):
        say(
            f"Warning: {store.data_bytes / 1024**2:.1f} MiB of data are too much for a quota "
            f"of {quota_bytes / 1024**2:.0f} MiB. Puts fail until you delete keys or raise it."
        )
    elif store is not None and store.overflows(quota_bytes, with_history=has_retention):
        say(
            "Warning: with spec.compaction, the history counts towards the quota, and it does not "
            "fit. Puts fail until it is compacted, or until you raise the quota."
        )
    if update.changes and update.cluster.spec.policy and (data_dir / "admin.key").exists():
        _warn_of_read_only_data(data_dir, update.cluster.spec.policy.encoded())


def _warn_of_read_only_data(data_dir: Path, policy: Policy) -> None:
    """If this is the first policy of an existing cluster, name the data outside its prefixes."""
    from dwcp.client import Client
    from dwcp.errors import BadCluster
    from dwcp_operator.cluster.prefixes import read_only_warning

    async def check() -> str | None:
        client = Client.from_directory(data_dir, short_lived=True)
        return None if client.record.has_sites else await read_only_warning(client, policy)

    with suppress(BadCluster):  # it has not begun, or its status reports the missing files
        if warning := asyncio.run(check()):
            say(f"Warning: {cell_text(warning)}")


def _load_manifest(file: Path | None, data_dir: Path) -> DWCPCluster:
    """The user's file, with warnings about its ignored fields, or else the stored manifest."""
    from dwcp_operator.local.errors import LocalError
    from dwcp_operator.local.layout import open_layout
    from dwcp_operator.resource.applicability import Environment, ignored_fields
    from dwcp_operator.resource.manifest import ManifestError, load_manifest

    with exit_on(EXIT_NO_CLUSTER, LocalError), exit_on(EXIT_BAD_INPUT, ManifestError):
        if file is None:
            return open_layout(data_dir)[2]
        wanted = load_manifest(file)
    for warning in ignored_fields(wanted, Environment.LOCAL):
        click.echo(f"Warning: {cell_text(warning)}", err=True)
    return wanted


def _detach(
    layout: Layout, lock: SupervisorLock, timeout_s: float, gateway_port: int | None
) -> None:
    from dwcp_operator.local.control import (
        down,
        start_detached,
        wait_available,
        wait_stale_gateway_gone,
        waits_for_sites,
    )
    from dwcp_operator.local.errors import LocalError

    supervisor = start_detached(layout, lock)
    lock.release()
    try:
        status = wait_available(layout, supervisor, timeout_s, partial(click.echo, err=True))
        wait_stale_gateway_gone(layout, timeout_s)  # a killed supervisor may have left one
    except LocalError as error:
        fail(EXIT_REFUSED, error)
    except KeyboardInterrupt:
        with uninterrupted():
            click.echo("\nStopping the members. The data stays.", err=True)
            supervisor.terminate()
            down(layout)
        raise
    _print_up(layout, status)
    if gateway_port is not None and not waits_for_sites(status):
        _await_gateway(layout, gateway_port)
    say(f"The supervisor runs in the background (pid {supervisor.pid}).")
    if status.pending_clients:
        fail(EXIT_REFUSED, f"the manifest is not applied yet: see `dwcp status {layout.flag}`")


def _print_event(line: str) -> None:
    say(f"{datetime.now().astimezone():%H:%M:%S}  {cell_text(line)}")


def _print_up(layout: Layout, status: ClusterStatus) -> None:
    from dwcp.directory import data_flag
    from dwcp_operator.local.control import printable, waits_for_sites
    from dwcp_operator.status.cluster_status import is_available

    if waiting := waits_for_sites(status):
        show(status.manifest(), f"This site is {cell_text(waiting)}")
        return
    show(status.manifest(), _members_table(printable(layout, status)["members"]))
    data = data_flag(_relative(layout.root))
    _print_warnings(status)
    if is_available(status) and status.policy is not None:
        say(f"Available. See the sites with: dwcp status {data}")
    elif is_available(status):
        say(f"Available. Try: dwcp put {data} colour blue; dwcp get {data} colour")


def _print_warnings(status: ClusterStatus) -> None:
    from dwcp_operator.status.readiness import inconsistency_in

    if (cause := inconsistency_in(status)) is not None:
        say(f"Warning: {cause.reason}: {cell_text(cause.message)}")
        return
    if status.pending_clients:
        say(f"Warning: these clients have not changed yet: {', '.join(status.pending_clients)}")
    # The gateway's problem has been printed as an event, or follows when `up` waits for it.
    for condition in (one for one in status.conditions if one.reason != "GatewaysNotReady"):
        if (condition.type, condition.status) in (("Available", "False"), ("Degraded", "True")):
            say(f"Warning: {cell_text(condition.message)}")


def _relative(path: Path) -> Path:
    return path.relative_to(Path.cwd()) if path.is_relative_to(Path.cwd()) else path


# --- down ------------------------------------------------------------------------------------


@click.command()
@data_option(type=click.Path(path_type=Path), callback=None)
@RESULT
def down(data_dir: Path) -> None:
    """Stop the local cluster, and keep its data."""
    from dwcp_operator.local.control import down as stop
    from dwcp_operator.local.errors import LocalError
    from dwcp_operator.local.layout import Layout, read_cluster

    with exit_on(EXIT_NO_CLUSTER, LocalError):
        read_cluster(data_dir)  # its error names the directory as the user wrote it
    with uninterrupted():
        stopped = stop(Layout(data_dir.absolute()))
    for sentence in stopped:
        say(sentence)
    if not stopped:
        show({"stopped": False}, f"nothing runs in {data_dir}")
    else:
        show({"stopped": True}, completed("The data stays: bring it up again with `dwcp up`."))


# --- status ----------------------------------------------------------------------------------


@click.command()
@ANY_DIRECTORY
@OUTPUT
@WATCH
def status(data_dir: Path, output: str, *, watch: bool) -> None:
    """Show the cluster and every member.

    Term, leader and mode are shown if more members report them than may be down. The supervisor
    asks the members all the time. If it doesn't run, this command asks them itself. It also does
    so if DIR is a client's directory, on any machine that reaches the members.

    The exit code is 1 unless the cluster is available, which means that a write would succeed.
    A lost quorum can take 3 s to show. For all details, use `-o yaml`.
    """
    from dwcp_operator.diagnostics.status import status_reader

    with exit_on_admin_errors(), status_reader(data_dir) as read_status:
        show_status(read_status, output, watch=watch)


def show_status(read: Callable[[], dict[str, Any]], output: str, *, watch: bool) -> None:
    """Print the status once, and fail unless the cluster is available. Or print every change."""
    from dwcp_operator.diagnostics.status import is_available

    if watch:
        with suppress(KeyboardInterrupt):
            _watch_status(read, output)
        return
    tree = read()
    if output == "table":
        _print_status(tree)
    else:
        click.echo(serialize(tree, output, indent=2))
    if not is_available(tree):
        is_unknown = tree.get("summary") == "Unknown"
        verdict = "may not be" if is_unknown else "is not"
        fail(EXIT_REFUSED, f"the cluster {verdict} available: see its conditions")


def _watch_status(read: Callable[[], dict[str, Any]], output: str) -> NoReturn:
    """Print the status whenever it changes. JSON takes one line for each change."""
    last = None
    while True:
        if (tree := read()) != last:
            last = tree
            if output == "table":
                click.clear()  # does nothing if the output is not a terminal
                _print_status(tree)
                click.echo()
            else:
                click.echo(serialize(tree, output))
        time.sleep(_WATCH_INTERVAL_S)


def _print_status(tree: Mapping[str, Any]) -> None:
    shown = {k: tree.get(k) for k in ("mode", "epoch", "term", "leader")}
    shown["cluster version"] = tree.get("clusterVersion")
    where = "  ".join(f"{k} {'-' if v is None else v}" for k, v in shown.items())
    health = cell_text(tree.get("summary") or "")
    click.echo(f"{tree['namespace']}/{tree['cluster']}  {where}  {health}".rstrip() + "\n")
    click.echo(_members_table(tree["members"]) + "\n")
    _print_sites(tree.get("policy"), tree.get("sites", ()))
    for member in tree["members"]:
        for what in ("illness", "suspicion"):
            if member.get(what):
                click.echo(f"{member['name']}: {what}: {cell_text(member[what])}")
        if skew_s := member.get("clockSkewSeconds"):
            way = "ahead of" if skew_s > 0 else "behind"
            click.echo(f"{member['name']}: its clock is {abs(skew_s)} s {way} those of the others")
    for label, text in (
        ("tolerates", tree.get("tolerates")),
        ("mode", tree.get("modeReason", "").replace(":", ",", 1)),
        ("store", tree.get("store") and _describe_store(tree["store"])),
        ("machine", tree.get("machine") and "{name}, version {version}".format(**tree["machine"])),
        ("oldest machine version needed", tree.get("oldestMachineVersion")),
        ("joining or leaving", ", ".join(tree.get("learners", ()))),
        ("retained volumes", ", ".join(tree.get("retainedVolumes", ()))),
    ):
        if text:
            click.echo(f"{label}: {cell_text(text)}")
    rows = _condition_rows(tree["conditions"])
    click.echo(table(None, rows), nl=bool(rows))
    if tree.get("seenByClient"):
        click.echo("\nAs seen by a client. It cannot see processes, or changes that are pending.")


def _condition_rows(conditions: Sequence[Mapping[str, str]]) -> list[tuple[str, str, str]]:
    """One cause often sets several conditions. Only the first of them shows its message."""
    from dwcp_operator.resource.problems import is_notable

    rows: list[tuple[str, str, str]] = []
    for condition in filter(is_notable, conditions):
        if (condition["type"], condition["status"]) == ("Ready", "True"):
            continue  # it only sums up the others
        text = condition["reason"]
        if not any(shown.endswith(f" {condition['message']}") for _, _, shown in rows):
            text += f": {condition['message']}"
        rows.append((condition["type"], condition["status"], text))
    return rows


def sites_table(sites: Sequence[Mapping[str, Any]]) -> str:
    """The sites of a status, with the round trips between them."""
    names = [site["name"] for site in sites if site["joined"]]

    def row(site: Mapping[str, Any]) -> list[object]:
        ready = f"{site['ready']}/{len(site['members'])}"
        versions = ", ".join(site["versions"])
        trips_us = map(site["roundTripsUs"].get, names)
        trips = (None if us is None else f"{us / 1000:.1f} ms" for us in trips_us)
        applied = site.get("policyVersion")
        return [site["name"], site["address"], ready, versions or None, applied, *trips]

    headings = ["SITE", "ADDRESS", "READY", "VERSION", "POLICY", *(f"TO {n}" for n in names)]
    return table(headings, map(row, sites))


def _print_sites(policy: Mapping[str, Any] | None, sites: Sequence[Mapping[str, Any]]) -> None:
    if policy is None:
        return
    lines = [f"this site: {policy['line']}"] if "line" in policy else []
    lines += [f"agreed policy: {policy.get('version', 'none')}"]
    lines += [f"pending: {policy['pending']}"] if policy.get("pending") else []
    lines += [f"  {change}" for change in policy.get("changes", ())]
    problems = (site["problem"] for site in sites if site.get("problem"))
    lines += [problem for problem in problems if problem not in (policy.get("pending") or "")]
    click.echo("\n".join([sites_table(sites), "", *map(cell_text, lines), ""]))


def _describe_disk(disk: Mapping[str, Any]) -> str:
    return f"{disk['usedBytes'] / 1024**2:.1f} MiB used, {disk['freeBytes'] / 1024**3:.1f} GiB free"


def _describe_store(store: Mapping[str, Any]) -> str:
    size, data, quota = (store[f"{name}Bytes"] / 1024**2 for name in ("size", "data", "quota"))
    if store.get("retainedBytes"):
        return (
            f"{data:.1f} MiB of data and {max(0, size - data):.1f} MiB of history "
            f"({size / quota:.0%} of the quota of {quota:.0f} MiB)"
        )
    return (
        f"{data:.1f} MiB of data ({data / quota:.0%} of the quota of {quota:.0f} MiB), "
        f"{max(0, size - data):.1f} MiB of history"
    )


def _members_table(members: Sequence[Mapping[str, Any]]) -> str:
    rows = [{**m, "disk": m.get("disk") and _describe_disk(m["disk"])} for m in members]
    columns = [key for key in _COLUMNS if key == "ready" or any(row.get(key) for row in rows)]
    return table(columns, ([row.get(key) for key in columns] for row in rows))
