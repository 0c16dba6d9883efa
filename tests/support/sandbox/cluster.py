"""The Python interface to a running sandbox, for tests and the command line."""

import json
import os
import socket
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

from support.sandbox import binaries, diagnostics, record
from support.sandbox.components import disks, dns, node, pki, storage
from support.sandbox.host import network
from support.sandbox.host.processes import Processes
from support.sandbox.layout import Layout, Node, default_cache, default_state
from support.sandbox.shell import SandboxError, run, wait_until, write_file

TOKEN_DURATION = "24h"


class Sandbox:
    """The sandbox in a state directory; making the object does nothing to the machine.

    `stack` is a key of layout.STACKS. The default is that of the running sandbox, or else ipv4.
    `has_key_usage` says whether a new certificate authority names its key usage.
    """

    def __init__(
        self,
        state_dir: Path | None = None,
        cache_dir: Path | None = None,
        stack: str | None = None,
        *,
        has_key_usage: bool = False,
    ) -> None:
        self.has_key_usage = has_key_usage
        default = Layout((state_dir or default_state()).resolve())
        if not stack:
            stored = record.read(default)
            stack = stored.stack if stored else default.stack
        self.layout = Layout(default.state, stack)
        self.cache = (cache_dir or default_cache()).resolve()
        self.processes = Processes(self.layout.processes, self.layout.logs)

    @property
    def kubeconfig(self) -> Path:
        """The administrator's kubeconfig; it works inside the namespace, see `enter`."""
        return self.layout.kubeconfig

    @property
    def enter(self) -> list[str]:
        """The prefix that runs a command inside the network namespace."""
        return self.layout.enter

    @property
    def programs(self) -> Path:
        """The directory of kubectl, helm, kubeconform and the components.

        If a sandbox is running, these are the programs that it was started with.
        """
        stored = record.read(self.layout)
        return binaries.directory(self.cache) if stored is None else Path(stored.programs)

    @property
    def nodes(self) -> list[Node]:
        """The nodes, stopped ones too; SandboxError when there is no sandbox."""
        stored = record.require(self.layout)
        return [
            replace(original, generation=stored.generations.get(original.machine, 0))
            for original in self.layout.nodes(stored.nodes)
        ]

    def node_named(self, name: str) -> Node:
        """The node called `name`; SandboxError lists the names."""
        by_name = {known.name: known for known in self.nodes}
        if name not in by_name:
            raise SandboxError(f"there is no node {name}: use one of {', '.join(by_name)}")
        return by_name[name]

    def environment(self) -> dict[str, str]:
        """Variables with which kubectl, helm and client libraries find the sandbox."""
        home = self.layout.state / "helm"
        return {
            "KUBECONFIG": str(self.kubeconfig),
            "NO_PROXY": "*",
            "no_proxy": "*",
            "HELM_CACHE_HOME": str(home / "cache"),
            "HELM_CONFIG_HOME": str(home / "config"),
            "HELM_DATA_HOME": str(home / "data"),
        }

    def kubectl(self, *words: str | Path, stdin: str | None = None, timeout_s: float = 60.0) -> str:
        """Run kubectl as administrator and return its output; CommandError when it fails."""
        return self._tool("kubectl", *words, stdin=stdin, timeout_s=timeout_s)

    def helm(self, *words: str | Path, timeout_s: float = 120.0) -> str:
        """Run helm as administrator and return its output; CommandError when it fails."""
        return self._tool("helm", *words, stdin=None, timeout_s=timeout_s)

    def _tool(self, name: str, *words: str | Path, stdin: str | None, timeout_s: float) -> str:
        record.require(self.layout)
        command = [*self.enter, self.programs / name, *words]
        return run(command, stdin=stdin, env=self.environment(), timeout_s=timeout_s)

    def get(self, *words: str) -> Any:
        """`kubectl get WORDS` as parsed JSON."""
        return json.loads(self.kubectl("get", *words, "--output=json"))

    def apply(self, manifest: Any) -> None:
        """Apply an object or a List, given as Python data, on the server's side."""
        text = json.dumps(manifest)
        self.kubectl("apply", "--server-side", "--force-conflicts", "--filename=-", stdin=text)

    def wait(self, *words: str, timeout_s: float = 60.0) -> None:
        """`kubectl wait WORDS`, as in wait("pod/x", "--for=condition=Ready", "-n", "y")."""
        self.kubectl("wait", *words, f"--timeout={timeout_s:.0f}s", timeout_s=timeout_s + 10)

    def wait_until(self, missing: Callable[[], str], timeout_s: float = 60.0) -> None:
        """Poll `missing`, which says what is not true yet, until it returns an empty string."""
        wait_until(missing, timeout_s=timeout_s)

    def connect(self, host: str, port: int) -> socket.socket:
        """A TCP connection from inside the namespace: a Service's, pod's or node's address."""
        return network.connect(self.layout, host, port)

    def resolve(self, name: str) -> list[str]:
        """The addresses of the primary family that cluster DNS gives for `name`."""
        return dns.resolve(self.layout, name)

    def load_image(self, archive: Path) -> None:
        """Import an OCI archive into every node that runs."""
        if not archive.exists():
            raise SandboxError(f"there is no {archive}: `build-image` prints the path of one")
        running = [
            machine
            for machine in self.nodes
            if self.processes.alive(node.process_names(machine).containerd)
        ]
        # Each import keeps a core busy, and has a time limit.
        with ThreadPoolExecutor(os.cpu_count()) as pool:
            list(pool.map(lambda machine: node.load_image(machine, archive), running))

    def stop_node(self, name: str) -> None:
        """Simulate a power failure: the node's kubelet, containerd and pods end at once."""
        target = self.node_named(name)
        node.power_off(self.layout, target, self.processes)

    def start_node(self, name: str, timeout_s: float = 60.0) -> None:
        """Start a stopped node again and wait until it is Ready."""
        target = self.node_named(name)
        node.start_runtime(self.layout, target, self.processes)
        node.start_kubelet(self.layout, target, self.programs, self.processes)
        self.wait_until(lambda: self.unready([target]), timeout_s)

    def rename_node(self, name: str, generation: int) -> str:
        """Give a stopped node the name of another generation, and return that name.

        It keeps its zone, address and images. Local volumes belong to generation 0.
        """
        renamed = replace(self.node_named(name), generation=generation)
        pki.create(self.layout, [renamed])
        with record.locked(self.layout):
            stored = record.require(self.layout)
            stored.generations[renamed.machine] = generation
            record.write(self.layout, stored)
        return renamed.name

    def unready(self, nodes: list[Node]) -> str:
        """The names of `nodes` that are not Ready, or cannot mount disks yet."""
        ready = {
            item["metadata"]["name"]
            for item in self.get("nodes")["items"]
            if disks.ZONE_KEY in item["metadata"]["labels"]
            for condition in item.get("status", {}).get("conditions", [])
            if condition["type"] == "Ready" and condition["status"] == "True"
        }
        waiting = [machine.name for machine in nodes if machine.name not in ready]
        return f"Ready of {', '.join(waiting)}" if waiting else ""

    def volume_directory(self, name: str) -> Path:
        """Where the files of a PersistentVolume are on this machine."""
        spec = self.get("pv", name)["spec"]
        if "local" in spec:
            return Path(spec["local"]["path"])
        return disks.Disk(self.layout, name).directory

    def recycle_volumes(self) -> int:
        """Wipe and recreate the local volumes whose claims are gone. Return their number."""
        names = storage.released(self.get("pv", f"--selector={storage.LABEL}")["items"])
        if not names:
            return 0
        self.kubectl("delete", "pv", *names)
        volumes = [storage.parse_volume_name(self.layout, name) for name in names]
        for owner, number in volumes:
            storage.wipe(owner, number)
        items = [storage.volume(owner, number) for owner, number in volumes]
        self.apply({"apiVersion": "v1", "kind": "List", "items": items})
        return len(names)

    def service_account_kubeconfig(self, namespace: str, name: str) -> Path:
        """Write a kubeconfig with the rights of a service account, good for 24 hours."""
        words = ["token", name, f"--namespace={namespace}", f"--duration={TOKEN_DURATION}"]
        token = self.kubectl("create", *words).strip()
        path = self.layout.pki / "service-accounts" / f"{namespace}.{name}.kubeconfig"
        write_file(path, pki.token_kubeconfig(self.layout, token), mode=0o600)
        return path

    def logs_on_failure(self, destination: Path) -> Path:
        """Gather what explains a failure in the directory `destination`, and return it."""
        diagnostics.gather(self, destination)
        return destination
