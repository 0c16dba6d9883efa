"""The customer's cloud: three zones with disks, two node pools, a registry, and the faults.

The applications, the operator and DNS run on a node of their own in the first zone, which never
fails. Otherwise the rehearsal would measure how long Vault and Kubernetes take to fail over.
"""

import json
import re
import shutil
import subprocess
import sys
import zipfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

import dwcp_torture
from support.gateway.vault import VAULT
from support.kube import product
from support.kube.pool import Pool
from support.peers.packages import conda_with
from support.previous_release import check_out, previous_release
from support.sandbox import bring_up, wheels
from support.sandbox.cluster import Sandbox
from support.sandbox.components.node import ctr, pods_group
from support.sandbox.host import cgroups
from support.sandbox.host.delay import delayed_matching
from support.sandbox.images import Images
from support.sandbox.layout import IPV4, Node
from support.sandbox.shell import run

HOME: Final = {"kubernetes.io/hostname": "node-1"}
HOME_ZONE: Final = "zone-1"
PREFERRED: Final = {"requests": {"cpu": "300m"}}
"""With smaller requests, DNS and the operator starve whenever an application starts."""
PODS_WEIGHT: Final = 4
CONTROL_PLANE_WEIGHT: Final = 1.5
"""In a cloud, Kubernetes and kubectl have their own processors. Here a drain takes half of ours."""
POOL: Final = {"pool": "dwcp"}
OLD_NODES: Final = ("node-2", "node-3", "node-4")
NEW_NODES: Final = ("node-5", "node-6", "node-7")
POD_USER: Final = "65532"
IMAGE: Final = "localhost/dwcp:current"
PREVIOUS_IMAGE: Final = "localhost/dwcp:previous"
PREVIOUS_PYTHON: Final = "3.15"
"""The Python in the previous release's image, so that the upgrade mixes those that users mix."""
SHOP_LOCK: Final = product.ROOT / "tests/support/peers/environments/shop.txt"
SHOP_LIBRARIES: Final = (
    "blinker",
    "flask",
    "gunicorn",
    "itsdangerous",
    "jinja2",
    "markupsafe",
    "packaging",
    "werkzeug",
)


class Provider:
    def __init__(self) -> None:
        self.sandbox = Sandbox(has_key_usage=True)  # the previous release's operator needs it
        self.programs = self.sandbox.layout.state / "applications"
        """Pods mount this folder. That saves importing an image with Vault, which has 400 MB."""
        self.previous = previous_release()
        self._previous_source = self.sandbox.cache / "sources" / self.previous.commit

    def up(self) -> None:
        """Start a new sandbox. The second pool gets its images now, while nothing is measured."""
        sandbox = self.sandbox
        tag, archive = product.build(sandbox)
        archives = [archive, self._build_previous_image()]
        product.down(sandbox)
        bring_up.up(sandbox, 1 + len(OLD_NODES) + len(NEW_NODES), volumes=0, archives=archives)
        cgroups.set_weight(sandbox.layout.name, PODS_WEIGHT)
        cgroups.set_weight(bring_up.control_group(sandbox), CONTROL_PLANE_WEIGHT)
        for node in sandbox.nodes:
            cgroups.set_weight(pods_group(sandbox.layout, node), PODS_WEIGHT)
            ctr(node, "images", "tag", tag, IMAGE)
        dns = ("deployment/coredns", "--namespace=kube-system")
        pod = {"nodeSelector": HOME, "containers": [{"name": "coredns", "resources": PREFERRED}]}
        at_home = {"spec": {"replicas": 1, "template": {"spec": pod}}}
        sandbox.kubectl("patch", *dns, "--patch", json.dumps(at_home))
        sandbox.kubectl("rollout", "status", *dns)
        for name in NEW_NODES:
            self.remove_node(name)
        for name in OLD_NODES:
            self.add_node(name)
        self._copy_programs()

    def _build_previous_image(self) -> Path:
        source = self._previous_source
        source.mkdir(parents=True, exist_ok=True)
        check_out(self.previous.commit, source)
        dockerfile = source / "Dockerfile"
        locks = sorted(source.glob("tools/requirements*.txt"))
        used_locks = [lock for lock in locks if lock.name in dockerfile.read_text()]
        images = Images(self.sandbox.cache, PREVIOUS_PYTHON)
        return images.build(PREVIOUS_IMAGE, dockerfile, source, used_locks, {})

    def operator_file(self, image: str) -> str:
        """The file that installs the operator, as the release of this image generates it."""
        source = self._previous_source if image == PREVIOUS_IMAGE else product.ROOT
        program = "from tools.manifest import manifest; print(manifest('REPOSITORY'))"
        text = subprocess.check_output([sys.executable, "-c", program], cwd=source, text=True)
        return re.sub(r"REPOSITORY:[\w.]+", image, text)

    def _copy_programs(self) -> None:
        for source, target in (
            (product.ROOT / "examples" / "shop", "."),
            (Path(dwcp_torture.__file__).parent, "dwcp_torture"),
            (Path(__file__).parent, "support/rehearsal"),
        ):
            shutil.copytree(source, self.programs / target, dirs_exist_ok=True)
        shutil.copy(conda_with(VAULT) / "vault", self.programs)
        for wheel in wheels.ensure(self.sandbox.cache / "wheels", [SHOP_LOCK]).glob("*.whl"):
            if wheel.name.lower().startswith(SHOP_LIBRARIES):
                with zipfile.ZipFile(wheel) as archive:
                    archive.extractall(self.programs)
        run(["chown", "-R", POD_USER, self.programs])  # so that Python can keep its bytecode

    def add_node(self, name: str) -> None:
        self.sandbox.start_node(name)
        self.sandbox.kubectl("label", "node", name, *map("=".join, POOL.items()))

    def remove_node(self, name: str) -> None:
        """Remove a drained node, once its disks are detached."""
        pool = Pool(self.sandbox)
        pool.evict(name)
        pool.remove(name)

    def _nodes(self) -> list[Node]:
        names = {node["metadata"]["name"] for node in self.sandbox.get("nodes")["items"]}
        return [node for node in self.sandbox.nodes if node.name in names]

    def _run(self, command: str) -> None:
        run([*self.sandbox.enter, *command.split()])

    @contextmanager
    def without_zone(self, zone: str) -> Iterator[None]:
        """A power failure. Packets are dropped first, or the kernel would close the connections."""
        with ExitStack() as undo:
            for node in (node for node in self._nodes() if node.zone == zone):
                undo.callback(self.sandbox.start_node, node.name)
                for direction in ("-s", "-d"):
                    rule = f"FORWARD {direction} {node.pod_subnet(IPV4)} -j DROP"
                    self._run(f"iptables --wait --table mangle --insert {rule}")
                    undo.callback(self._run, f"iptables --wait --table mangle --delete {rule}")
                self.sandbox.stop_node(node.name)
            yield

    @contextmanager
    def slow_link(self, zone: str, mbit: int, one_way_s: float) -> Iterator[None]:
        """Slow down all traffic between the Pods of this zone and those of other nodes."""
        nodes = self._nodes()
        matches = []
        with ExitStack() as undo:
            for to in nodes:
                device = f"dev {to.bridge}"
                self._run(f"tc qdisc add {device} root handle 1: htb")
                undo.callback(self._run, f"tc qdisc del {device} root")
                self._run(f"tc class add {device} parent 1: classid 1:1 htb rate {mbit}mbit")
                for sender in (n for n in nodes if (n.zone == zone) != (to.zone == zone)):
                    source = sender.pod_subnet(IPV4)
                    match = f"protocol ip u32 match ip src {source}"
                    self._run(f"tc filter add {device} parent 1: {match} flowid 1:1")
                    matches.append(f"-s {source} -d {to.pod_subnet(IPV4)}")
            with delayed_matching(self.sandbox.layout, matches, lambda: one_way_s):
                yield
