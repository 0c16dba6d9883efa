"""Reads the status of a local cluster, or of one on Kubernetes, as `dwcp status` prints it.

A local cluster is run by a *supervisor*, the process that `dwcp up` starts. It saves the status in
the cluster's directory. If that file is stale, or we have only a client's directory, we ask the
members. The modules for that are imported late, so that the usual case starts quickly.
"""

from __future__ import annotations

import asyncio
import json
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any, Final

import psutil

from dwcp.wire.constants import STATE_FORMAT
from dwcp_operator.admin.errors import AdminError, NoClusterError
from dwcp_operator.cluster.freshness import status_to_show
from dwcp_operator.errors import StoreError, UnreadableError

LOCAL_AGE_S_MAX: Final = 2.5
"""A supervisor touches its status after every round, and a round takes up to 2 s."""


def is_available(status: dict[str, Any]) -> bool:
    """True if a status says that the cluster accepts writes."""
    return any(c["type"] == "Available" and c["status"] == "True" for c in status["conditions"])


def is_clients_directory(data_dir: Path) -> bool:
    """True for a directory with a client's files, and False for the one where the cluster runs."""
    return (data_dir / "genesis.msgpack").exists() and not (data_dir / "cluster.json").exists()


@contextmanager
def status_reader(data_dir: Path) -> Iterator[Callable[[], dict[str, Any]]]:
    """Yield a function that reads the status. Entering and reading can raise AdminError."""
    if not is_clients_directory(data_dir):
        yield lambda: local_status(data_dir)
        return
    from dwcp_operator.diagnostics.client_view import ClientView

    view = ClientView(data_dir)
    # `dwcp top` reads in threads, and has an event loop of its own. With a factory, the runner
    # does not make its loop the current one.
    runner = asyncio.Runner(loop_factory=asyncio.new_event_loop)
    lock = threading.Lock()

    def read() -> dict[str, Any]:
        with lock:
            return runner.run(view.status())

    try:
        yield read
    finally:
        with lock, closing(runner):
            runner.run(view.close())


def local_status(data_dir: Path) -> dict[str, Any]:
    """The supervisor's latest status. Without a supervisor, ask the members. Raises AdminError."""
    if (status := _supervisors_status(data_dir)) is not None:
        return status
    from dwcp_operator.local.control import observe, printable
    from dwcp_operator.local.errors import LocalError
    from dwcp_operator.local.layout import open_layout
    from dwcp_operator.resource.manifest import ManifestError

    try:
        layout = open_layout(data_dir)[0]
    except (LocalError, ManifestError) as error:
        raise NoClusterError(str(error)) from None
    try:
        return printable(layout, asyncio.run(observe(layout)))
    except (LocalError, StoreError, UnreadableError) as error:
        raise AdminError(str(error)) from None


def _supervisors_status(data_dir: Path) -> dict[str, Any] | None:
    """The saved status. None if no supervisor runs, or if it has just started, fails or hangs.

    The supervisor writes every change at once, and progress each second. Reading that takes a third
    of the time of asking the members.
    """
    try:
        state_format = json.loads((data_dir / "cluster.json").read_bytes())["format"]
        supervisor = json.loads((data_dir / "supervisor.json").read_bytes())
        status: dict[str, Any] = json.loads((data_dir / "status.json").read_bytes())
        age_s = abs(time.time() - (data_dir / "status.json").stat().st_mtime)
    except (OSError, ValueError, KeyError):
        return None
    if state_format != STATE_FORMAT:  # don't show a cluster as healthy that other commands refuse
        return None
    is_current = age_s <= LOCAL_AGE_S_MAX and psutil.pid_exists(supervisor["pid"])
    is_working = is_current and status["conditions"] and not supervisor.get("problem")
    return status if is_working else None


def resource_status(resource: dict[str, Any], now_s: float) -> dict[str, Any]:
    """The status in a DWCPCluster that was read from Kubernetes, shaped like a local one."""
    status = status_to_show(resource, now_s)
    members = [{"pid": None, "role": "follower", **member} for member in status.get("members", [])]
    return {
        "cluster": resource["metadata"]["name"],
        "namespace": resource["metadata"]["namespace"],
        **{k: status.get(k) for k in ("mode", "epoch", "term", "leader")},
        **status,
        "conditions": status.get("conditions", []),
        "members": members,
    }
