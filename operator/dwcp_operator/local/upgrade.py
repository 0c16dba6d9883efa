"""The steps of `dwcp restart`, which also upgrades a local cluster to the installed version.

After the user installs a new version, the running processes still have the old code. They are
replaced in this order:

1. The supervisor, which manages the other processes. It is killed, because a normal stop would
   also stop the members.
2. The members. The new supervisor restarts them one at a time.
3. The gateway, which serves etcd's API. The new supervisor does this too, so the upgrade finishes
   even if the command is interrupted.

A supervisor or gateway that already runs this version is left alone.
"""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial

import psutil

from dwcp_operator.cluster.changes import Emit, Resource, Restart
from dwcp_operator.local import changes, control
from dwcp_operator.local.errors import AlreadyRunningError, RefusedChangeError, StartFailedError
from dwcp_operator.local.gateway import running_port
from dwcp_operator.local.layout import (
    Layout,
    SupervisorLock,
    open_layout,
    read_process,
    read_supervisor,
)
from dwcp_operator.local.processes import (
    SUPERVISOR_MODULE,
    find_outdated,
    find_supervisor,
    kill,
)
from dwcp_operator.local.restart_advice import why_no_rolling_restart
from dwcp_replica.durable.datadir import check_version
from dwcp_replica.durable.faults import ForeignDirectory
from dwcp_runtime.progress import STALL_S, ignore_progress


def restart(
    layout: Layout, timeout_s: float | None, emit: Emit, show_progress: Emit = ignore_progress
) -> Resource:
    """Restart a running cluster with the installed version of DWCP. Raises LocalError."""
    try:
        for member in open_layout(layout.root).file.members:
            check_version(layout.volume(member.name))
    except ForeignDirectory as error:
        raise RefusedChangeError(str(error)) from None
    if refusal := why_no_rolling_restart(layout):
        raise RefusedChangeError(refusal)
    supervisor = find_outdated(read_supervisor(layout))
    gateway = find_outdated(read_process(layout.gateway_file))
    port = running_port(layout)
    # Save our request to restart the members before we replace the supervisor. Otherwise the new
    # supervisor could restart each member twice: first to upgrade it, and again for our request.
    before = changes.save(layout, Restart())
    is_done = partial(Restart().is_done, before)
    if supervisor is not None:
        emit("upgrading the supervisor")
        deadline = time.monotonic() + (timeout_s or STALL_S)
        if SUPERVISOR_MODULE not in supervisor.cmdline():
            _replace_service(layout, supervisor, deadline)
        else:
            # Ctrl-C does not stop a thread. Otherwise it could leave the cluster unsupervised.
            with ThreadPoolExecutor() as pool:
                pool.submit(_replace_supervisor, layout, supervisor, deadline).result()
    now = changes.follow(layout, is_done, timeout_s, emit, show_progress)
    if gateway is not None and port is not None:
        emit("upgrading the gateway")
        control.wait_next_gateway(layout, gateway, port, timeout_s or STALL_S)
    return now


def _replace_service(layout: Layout, old: psutil.Process, deadline: float) -> None:
    # Let the service manager start the new supervisor. A supervisor that we started ourselves would
    # run outside the service.
    kill(old)
    while find_supervisor(read_supervisor(layout)) in (None, old):
        if time.monotonic() > deadline:
            raise StartFailedError(
                "the service did not start again, and the members keep running: see "
                "`systemctl status dwcp`"
            )
        time.sleep(control.POLL_S)


def _take_lock(layout: Layout, deadline: float) -> SupervisorLock:
    while time.monotonic() < deadline:
        with suppress(AlreadyRunningError):
            return SupervisorLock.take(layout)
        time.sleep(control.POLL_S)
    return SupervisorLock.take(layout)


def _replace_supervisor(layout: Layout, old: psutil.Process, deadline: float) -> None:
    kill(old)  # on SIGTERM, it would stop all members
    control.wait_gone([old], deadline)
    # The old process holds the lock until its last thread has ended, so we may have to wait.
    lock = _take_lock(layout, deadline)
    new = control.start_detached(layout, lock)
    lock.release()
    while find_supervisor(read_supervisor(layout)) is None:
        if new.poll() is not None or time.monotonic() > deadline:
            raise StartFailedError(
                "the new supervisor did not start, and the members keep running: see "
                f"{layout.supervisor_log}, then run `dwcp up --detach {layout.flag}`"
            )
        time.sleep(control.POLL_S)
