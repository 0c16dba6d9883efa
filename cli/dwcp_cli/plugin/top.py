"""`kubectl dwcp top`: a live view of a cluster on Kubernetes, in the terminal.

diagnostics/top.py draws the view, and this module supplies the data. The status and the events come
from the Kubernetes API. For the write rate and latency, we ask the members through forwarded ports.
To verify their answers, we need the cluster's genesis.
"""

from __future__ import annotations

import asyncio
import base64
from contextlib import suppress
from typing import Any
from urllib.parse import urlsplit

import click
import msgspec

from dwcp.wire.records import EpochRecord, decode_genesis
from dwcp_cli.diagnostics.top import Top, require_terminal
from dwcp_cli.plugin.changes import save
from dwcp_cli.plugin.cluster import KubeCluster, on_cluster
from dwcp_cli.plugin.kubectl import KubeError
from dwcp_operator.cluster.changes import MoveLeader, Restart
from dwcp_operator.cluster.freshness import why_stale
from dwcp_operator.kube.objects.names import CLIENT_PORT


@click.command()
@on_cluster
def top(cluster: KubeCluster) -> None:
    """Watch members, speed and events of a cluster."""
    require_terminal(f"kubectl dwcp status {cluster.name} --watch")
    Top(_Source(cluster)).run()


class _Source:
    """Implements `TopSource`. Errors appear in the view instead of ending the program."""

    program = "kubectl dwcp"
    actions = (("r", "restart", "Restart members"), ("h", "hand-over", "Hand over"))

    def __init__(self, cluster: KubeCluster) -> None:
        self._cluster = cluster
        self._shown: set[tuple[str, str]] = set()
        """The time and text of each event that the view already has."""
        self._refusals: list[tuple[str, str]] = []
        """Errors from fetching the genesis. They are shown as events with an empty timestamp."""

    def genesis(self) -> EpochRecord | None:
        cluster = self._cluster
        try:
            cluster.check_port_forward()
            config_maps = cluster.get(f"configmaps?labelSelector=dwcp.dev/cluster={cluster.name}")
            for config_map in config_maps["items"]:
                with suppress(KeyError, msgspec.DecodeError):
                    encoded = config_map["binaryData"]["record.msgpack"]
                    signed = decode_genesis(base64.b64decode(encoded))
                    # An earlier cluster with the same name may have left its genesis behind.
                    if signed.record.cluster_id.hex() == cluster.raw["status"]["clusterId"]:
                        return signed.record
        except KubeError as error:
            self._refusals = [("", f"The cluster's write speed is not shown: {error}")]
        return None

    def status(self) -> dict[str, Any]:
        try:
            status = self._cluster.read_status()
        except KubeError as error:
            names = {"cluster": self._cluster.name, "namespace": self._cluster.namespace}
            return {**names, "summary": str(error), "members": []}
        service = f"{self._cluster.name}-members.{self._cluster.namespace}.svc:{CLIENT_PORT}"
        for member in status["members"]:
            member.setdefault("endpoint", f"https://{member['name']}.{service}")
        return status

    def reachable(self, endpoint: str) -> str:
        url = urlsplit(endpoint)
        host, port = self._cluster.local_address(url.hostname or "", url.port or 0)
        return f"{url.scheme}://{host}:{port}"

    def new_events(self) -> list[str]:
        uid = self._cluster.raw["metadata"]["uid"]
        try:
            events = self._cluster.get(f"events?fieldSelector=involvedObject.uid={uid}")["items"]
            lines = {
                (
                    event["metadata"]["creationTimestamp"],
                    f"{event['reason']}: {event.get('message', '')}",
                )
                for event in events
            }
        except KubeError as error:
            lines = self._shown | {("", f"Events are not shown: {error}")}
        lines.update(self._refusals)
        new = lines - self._shown
        self._shown = lines
        return [f"{time} {text}".strip() for time, text in sorted(new)]

    async def act(self, words: str) -> tuple[bool, str]:
        change = Restart() if words == "restart" else MoveLeader()
        try:
            await asyncio.to_thread(save, self._cluster, change)
        except KubeError as error:
            return False, str(error)
        if problem := why_stale(self._cluster.raw, self._cluster.kubectl.answered_at_s):
            return False, f"The change is saved, but {problem}."
        return True, "The operator carries it out now."
