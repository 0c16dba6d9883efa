"""Creates a cluster as earlier operators did without `spec.tls`: with http:// in its records."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Collection
from pathlib import Path

import aiohttp

from dwcp._net.http import open_session
from dwcp_operator.cluster.metrics import OperatorMetrics
from dwcp_operator.cluster.reconciler import Reconciler
from dwcp_operator.kube.api import KubeApi
from dwcp_operator.kube.events import Events
from dwcp_operator.kube.objects.pod import PodSettings
from dwcp_operator.kube.platform import KubePlatform, Settings
from dwcp_operator.kube.writer import Writer
from dwcp_operator.status.cluster_status import has_quorum
from support.kube.genesis_setup import NO_HTTP, always
from support.kube.product import RELEASE, SYSTEM, Cluster, Make, image_tag
from support.sandbox.cluster import Sandbox
from support.sandbox.shell import run


class EarlierPlatform(KubePlatform):
    """Starts the first members without TLS."""

    def set_members(
        self, members: tuple[str, ...] | None, joining: tuple[str, ...], plain: Collection[str] = ()
    ) -> None:
        super().set_members(members, joining, self.state.cluster.member_names)


def earlier_platform(
    api: KubeApi,
    http: aiohttp.ClientSession = NO_HTTP,
    namespace: str = "shop",
    name: str = "demo",
    image: str = "dwcp:1",
) -> EarlierPlatform:
    writer, events = Writer(api, always), Events(api, "test")
    settings = Settings(PodSettings(image), "ReadWriteOncePod")
    return EarlierPlatform(writer, events, http, OperatorMetrics(), settings, namespace, name)


def make_plain(sandbox: Sandbox, make: Make, name: str, **spec: object) -> Cluster:
    """Create the cluster while the operator is stopped, then start the operator."""
    scale = ("scale", f"deployment/{RELEASE}", f"--namespace={SYSTEM}")
    deployment = sandbox.get(*scale[1:])["spec"]
    labels = ",".join(map("=".join, deployment["selector"]["matchLabels"].items()))
    sandbox.kubectl(*scale, "--replicas=0")
    try:
        sandbox.kubectl("delete", "pod", f"--selector={labels}", scale[2])  # waits for their end
        cluster = make(name, **spec)
        command = [*sandbox.enter, sys.executable, "-m", __name__, cluster.namespace, name]
        environment = {**sandbox.environment(), "PYTHONPATH": str(Path(__file__).parents[2])}
        run([*command, image_tag()], env=environment, timeout_s=120)
    finally:
        sandbox.kubectl(*scale, f"--replicas={deployment['replicas']}")
    return cluster


async def _create(namespace: str, name: str, image: str) -> None:
    async with await KubeApi.connect() as api, open_session() as http:
        platform = earlier_platform(api, http, namespace, name, image)
        loop = Reconciler(platform, http, OperatorMetrics())
        await loop.round()
        while not has_quorum(platform.state.status):
            loop.touch()
            await asyncio.sleep(await loop.round() or 0)
        await loop.close()


if __name__ == "__main__":
    asyncio.run(_create(*sys.argv[1:]))
