"""`up`: starts a sandbox. Each step is idempotent, so it also completes a half-started one."""

import secrets
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from support.sandbox import binaries, record, teardown
from support.sandbox.cluster import Sandbox
from support.sandbox.components import control_plane, disks, dns, node, pki, storage
from support.sandbox.host import cgroups, network, packages
from support.sandbox.host.processes import boot_id
from support.sandbox.images import COMPONENT_IMAGES, Images
from support.sandbox.layout import DNS_DOMAIN, NODES_MAX, VOLUMES_MAX, Node
from support.sandbox.shell import CommandError, SandboxError, say, step, wait_until, write_file

DNS_REPLICAS_MAX = 2
QUERIES_PER_DNS_POD = 4
API_TIMEOUT_S = 60.0
READY_TIMEOUT_S = 90.0
PROBE_NAME = f"kubernetes.default.svc.{DNS_DOMAIN}"


def up(sandbox: Sandbox, nodes: int, volumes: int, archives: Sequence[Path]) -> None:
    """Bring the sandbox up with `nodes` nodes and `volumes` local volumes per node and mode.

    A sandbox that is up and healthy is left as it is. One of another boot, other programs or
    more nodes is taken down first. `archives` are imported into every node.
    """
    started = time.monotonic()
    _check(nodes, volumes, archives)
    packages.require_root()
    packages.extend_path()
    packages.ensure()
    packages.ensure_kernel()
    programs = binaries.ensure(sandbox.cache)
    images = Images(sandbox.cache).components(programs)
    with record.locked(sandbox.layout):
        _clear_stale(sandbox, nodes, volumes)
        if _healthy(sandbox, nodes):
            say(f"{nodes} nodes are up")
        else:
            _start(sandbox, record_for(sandbox, nodes, volumes), [*images], archives)
        for archive in archives:
            with step(f"load {archive.name}"):
                sandbox.load_image(archive)
    say(f"up after {time.monotonic() - started:.1f} s; kubeconfig {sandbox.kubeconfig}")


def _check(nodes: int, volumes: int, archives: Sequence[Path]) -> None:
    if not 1 <= nodes <= NODES_MAX:
        raise SandboxError(f"--nodes {nodes}: use 1 to {NODES_MAX}")
    if not 0 <= 2 * volumes <= VOLUMES_MAX:
        raise SandboxError(f"--volumes {volumes}: use 0 to {VOLUMES_MAX // 2}")
    for archive in archives:
        if not archive.is_file():
            raise SandboxError(f"--image-tar {archive}: there is no such file")


def _clear_stale(sandbox: Sandbox, nodes: int, volumes: int) -> None:
    """Take the sandbox down if it cannot be extended to the requested configuration."""
    stored = record.read(sandbox.layout)
    if stored is None:
        reason = "of which only a part is left" if teardown.leftovers(sandbox.layout) else ""
    elif stored.boot != boot_id():
        reason = "of an earlier boot"
    elif stored.programs != str(binaries.directory(sandbox.cache)):
        reason = "with other programs"
    elif stored.nodes > nodes:
        reason = f"with {stored.nodes} nodes"
    elif any(stored.generations.values()):
        reason = "with renamed nodes"
    elif stored.stack != sandbox.layout.stack:
        reason = "with other IP families"
    elif stored.volumes != volumes:
        reason = "with another number of volumes"
    else:
        reason = ""
    if reason:
        say(f"taking down a sandbox {reason}")
        teardown.clear(sandbox.layout, sandbox.processes)


def record_for(sandbox: Sandbox, nodes: int, volumes: int) -> record.Record:
    """The record of the requested configuration. It keeps the machine's original settings."""
    stored = record.read(sandbox.layout)
    if stored is None:
        tunables, absent = record.machine_before()
    else:
        tunables = stored.tunables
        absent = stored.absent
    programs = str(binaries.directory(sandbox.cache))
    return record.Record(
        nodes, volumes, programs, sandbox.layout.stack, tunables=tunables, absent=absent
    )


def _healthy(sandbox: Sandbox, nodes: int) -> bool:
    """Whether everything runs and answers: then there is nothing to do."""
    stored = record.read(sandbox.layout)
    if stored is None or stored.nodes != nodes:
        return False
    wanted = sandbox.layout.nodes(nodes)
    names = [
        *control_plane.ORDER,
        *(name for machine in wanted for name in node.process_names(machine)),
    ]
    if not all(sandbox.processes.alive(name) for name in (*names, disks.PROCESS)):
        return False
    try:
        return not sandbox.unready(wanted) and not _dns_missing(sandbox)
    except CommandError:
        return False


def _start(
    sandbox: Sandbox, wanted: record.Record, images: Sequence[Path], archives: Sequence[Path]
) -> None:
    layout = sandbox.layout
    nodes = layout.nodes(wanted.nodes)
    record.write(layout, wanted)
    write_file(layout.resolv_conf, "# no name servers: pods have cluster DNS, or none\n")
    with step("network namespace and certificates"):
        network.create(layout, nodes)
        pki.create(layout, nodes, has_key_usage=sandbox.has_key_usage)
        storage.make_directories(nodes, wanted.volumes)
        cgroups.create(control_group(sandbox))
    _unpack_once(sandbox, nodes, [*images, *archives])
    outage = _stop_watchers(sandbox, nodes)
    with ThreadPoolExecutor(max_workers=len(nodes)) as pool:
        runtimes = [pool.submit(_start_runtime, sandbox, machine, images) for machine in nodes]
        with step("API server"):
            _start_components(sandbox, ("etcd", "kube-apiserver"))
            wait_until(lambda: _api_missing(sandbox), timeout_s=API_TIMEOUT_S)
        _start_components(sandbox, control_plane.ORDER[2:])
        sandbox.processes.start(disks.PROCESS, disks.driver_command(layout), control_group(sandbox))
        with step("containerd and the sandbox's images"):
            for runtime in runtimes:
                runtime.result()
    for machine in nodes:
        node.start_kubelet(layout, machine, sandbox.programs, sandbox.processes)
        # All kubelets replace the same socket for device plugins, and fail if two do so at once.
        wait_until(partial(_nodes_missing, sandbox, [machine]), timeout_s=READY_TIMEOUT_S)
    with step("volumes and cluster DNS objects"):
        sandbox.apply(disks.manifest())
        sandbox.apply(storage.manifest(nodes, wanted.volumes))
        sandbox.apply(dns.manifest(min(DNS_REPLICAS_MAX, wanted.nodes), layout.primary))
    with step(f"{wanted.nodes} nodes Ready"):
        wait_until(lambda: _nodes_missing(sandbox, nodes), timeout_s=READY_TIMEOUT_S)
    if outage:
        sandbox.kubectl("delete", "pod", f"--selector={dns.SELECTOR}", f"-n={dns.NAMESPACE}")
    with step("cluster DNS answers"):
        wait_until(lambda: _dns_missing(sandbox), timeout_s=READY_TIMEOUT_S)
    with step("cluster DNS learns new names"):
        _wait_for_new_name(sandbox)


def _unpack_once(sandbox: Sandbox, nodes: list[Node], archives: Sequence[Path]) -> None:
    """Let new nodes share their images. Unpacking them on each node would take minutes."""
    new_nodes = [machine for machine in nodes if not machine.containerd_root.exists()]
    if len(new_nodes) < 2:
        return
    first, *others = new_nodes
    with step(f"images for {len(new_nodes)} new nodes"):
        node.start_runtime(sandbox.layout, first, sandbox.processes)
        for archive in archives:
            node.load_image(first, archive)
        node.power_off(sandbox.layout, first, sandbox.processes)
        for other in others:
            node.share_images(first, other)


def _stop_watchers(sandbox: Sandbox, nodes: list[Node]) -> bool:
    """Return whether the API server was down. If so, stop its clients, so that they restart.

    They back off before they watch again. Without a restart, a node could stay NotReady and a new
    name unknown for two minutes. Restarting a kubelet stops no pod.
    """
    alive = sandbox.processes.alive
    kubelets = [node.process_names(machine).kubelet for machine in nodes]
    watchers = [*control_plane.ORDER[2:], *kubelets]
    outage = not alive("kube-apiserver") and any(alive(name) for name in watchers)
    if outage:
        for name in watchers:
            sandbox.processes.stop(name, grace_s=2.0)
    return outage


def control_group(sandbox: Sandbox) -> str:
    return f"{sandbox.layout.name}/control-plane"


def _start_components(sandbox: Sandbox, names: Sequence[str]) -> None:
    for name in names:
        program, *arguments = control_plane.COMMANDS[name](sandbox.layout)
        command: list[str | Path] = [*sandbox.enter, sandbox.programs / program, *arguments]
        sandbox.processes.start(name, command, control_group(sandbox))


def _start_runtime(sandbox: Sandbox, target: Node, images: Sequence[Path]) -> None:
    node.start_runtime(sandbox.layout, target, sandbox.processes)
    if not node.image_names(target) >= COMPONENT_IMAGES.keys():
        for image in images:
            node.load_image(target, image)


def _api_missing(sandbox: Sandbox) -> str:
    sandbox.processes.require("etcd", "kube-apiserver")
    try:
        sandbox.kubectl("get", "--raw", "/readyz", timeout_s=5.0)
    except CommandError as error:
        return f"readiness of the API server: {error.output or error}"
    return ""


def _nodes_missing(sandbox: Sandbox, nodes: list[Node]) -> str:
    names = [name for machine in nodes for name in node.process_names(machine)]
    sandbox.processes.require(*control_plane.ORDER, disks.PROCESS, *names)
    return sandbox.unready(nodes)


def _wait_for_new_name(sandbox: Sandbox) -> None:
    """Wait until cluster DNS resolves a newly created Service.

    CoreDNS answers from its cache until its watch has started.
    """
    name = f"dns-probe-{secrets.token_hex(4)}"
    sandbox.apply(dns.probe(name))
    try:
        wait_until(lambda: _name_missing(sandbox, name), timeout_s=READY_TIMEOUT_S)
    finally:
        sandbox.kubectl("delete", "service", name, f"--namespace={dns.NAMESPACE}")


def _name_missing(sandbox: Sandbox, service: str) -> str:
    name = f"{service}.{dns.NAMESPACE}.svc.{DNS_DOMAIN}"
    for _ in range(QUERIES_PER_DNS_POD * DNS_REPLICAS_MAX):  # any of its pods may answer
        try:
            if not sandbox.resolve(name):
                return f"{name} is not known yet"
        except SandboxError as error:
            return str(error)
    return ""


def _dns_missing(sandbox: Sandbox) -> str:
    """Cluster DNS must know the API server's Service; this also proves kube-proxy's rules."""
    deployment = sandbox.get("deployment", "coredns", f"--namespace={dns.NAMESPACE}")
    ready = deployment.get("status", {}).get("readyReplicas", 0)
    if ready < deployment["spec"]["replicas"]:
        return f"pods of CoreDNS: {ready} of {deployment['spec']['replicas']} are ready"
    try:
        addresses = sandbox.resolve(PROBE_NAME)
    except SandboxError as error:
        return str(error)
    address = sandbox.layout.primary.api_service_address
    if addresses != [address]:
        return f"{PROBE_NAME} resolves to {addresses}, not to {address}"
    return ""
