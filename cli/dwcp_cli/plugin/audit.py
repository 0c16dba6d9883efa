"""`kubectl dwcp audit`: the command of `dwcp`, with NAME in place of --data."""

from __future__ import annotations

from pathlib import Path
from tempfile import TemporaryDirectory

import click

from dwcp_cli.cluster.audit import audit as local
from dwcp_cli.common.exit_codes import EXIT_NO_CLUSTER, exit_on
from dwcp_cli.plugin.cluster import KubeCluster, on_cluster
from dwcp_operator.admin.directory import load_genesis
from dwcp_operator.admin.errors import AdminError
from dwcp_operator.backups.download import make_permit
from dwcp_operator.errors import StoreError, UnreadableError
from dwcp_operator.kube.credentials import as_secret
from dwcp_operator.kube.objects.secrets import AUTHORITY, EPOCHS, GENESIS, data_of
from dwcp_operator.kube.snapshot import subject_of
from dwcp_operator.resource.secret_ids import ADMIN, SITE


@click.command(help=local.help)
@on_cluster
def audit(cluster: KubeCluster, **arguments: object) -> None:
    """Give the command what the Pod of a backup gets. No private key reaches the disk."""
    published = data_of(cluster.client_secret())
    with TemporaryDirectory() as scratch:
        for name in published.keys() & {GENESIS, EPOCHS, AUTHORITY}:
            Path(scratch, name).write_bytes(published[name])
        permit = Path(scratch, "permit")
        if not arguments["sources"]:
            cluster.require_awake()
            cluster.check_port_forward()
            permit.write_bytes(_permit(cluster, Path(scratch)))
        assert local.callback is not None, "it is no group"
        local.callback(data_dir=Path(scratch), permit_file=permit, run=cluster.run, **arguments)


@exit_on(EXIT_NO_CLUSTER, StoreError, UnreadableError, AdminError)
def _permit(cluster: KubeCluster, data_dir: Path) -> bytes:
    subject = subject_of(cluster.raw)
    version = cluster.raw.get("status", {}).get("policy", {}).get("version", 0)
    name = SITE if version else ADMIN
    key = as_secret(subject, name, cluster.get(f"secrets/{subject.secret(name)}")).key()
    return make_permit(load_genesis(data_dir).record, key, version)


audit.params += [param for param in local.params if param.name != "data_dir"]
