"""`kubectl dwcp audit` and `archive`: the commands of `dwcp`, with NAME in place of --data."""

from __future__ import annotations

import click

from dwcp_cli.cluster import archive as local_archive
from dwcp_cli.cluster import audit as local_audit
from dwcp_cli.plugin.cluster import KubeCluster, on_cluster
from dwcp_cli.plugin.data import on_kubernetes


def _as_auditor(local: click.Command) -> click.Command:
    """The plugin's form of a command for which any auditor will do. --client can be a filter."""

    @click.command(local.name, help=local.help, epilog=local.epilog)
    @on_cluster
    def command(cluster: KubeCluster, **arguments: object) -> None:
        assert local.callback is not None, "it is no group"
        is_offline = any(arguments.get(name) for name in ("offline", "genesis", "anchor"))
        if is_offline:
            cluster.needs_members = False
        else:
            cluster.needs_auditor = True
        local.callback(source=cluster, **arguments)

    command.params += [param for param in local.params if param.name != "source"]
    return command


@click.group()
def archive() -> None:
    """Check and manage the archives of the audit trail.

    A DWCPBackup with spec.auditClient creates an archive. A LOCATION is its folder: on this
    machine, or a bucket's URL.
    """


archive.add_command(_as_auditor(local_archive.verify))
archive.add_command(_as_auditor(local_archive.list_))
archive.add_command(on_kubernetes(local_archive.forget))
audit = _as_auditor(local_audit.audit)
