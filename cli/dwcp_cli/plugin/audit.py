"""`kubectl dwcp audit`: the command of `dwcp`, with NAME in place of --data."""

from __future__ import annotations

import click

from dwcp_cli.cluster.audit import audit as local
from dwcp_cli.plugin.cluster import KubeCluster, on_cluster


@click.command(help=local.help, epilog=local.epilog)
@on_cluster
def audit(cluster: KubeCluster, **arguments: object) -> None:
    """Unlike in other commands, --client is a filter here."""
    assert local.callback is not None, "it is no group"
    local.callback(source=cluster, **arguments)


audit.params += [param for param in local.params if param.name != "source"]
