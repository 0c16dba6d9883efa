"""`dwcp evidence`: shows, exports and verifies proofs that members have lied."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import click

from dwcp.directory import GENESIS_FILE
from dwcp.errors import BadCluster
from dwcp.wire.epoch_chain import STOLEN_KEYS
from dwcp_cli.common.exit_codes import EXIT_NO_CLUSTER, EXIT_REFUSED, exit_on, exit_on_admin_errors
from dwcp_cli.common.interrupt import uninterrupted
from dwcp_cli.common.options import EXISTING_FILE, WithSubcommands, data_option
from dwcp_cli.common.output import RESULT, show, warn


@click.group(cls=WithSubcommands)
@data_option()
@click.option("--export", type=click.Path(path_type=Path), help="Write the proofs to a file.")
@RESULT
def evidence(data_dir: Path, export: Path | None) -> None:
    """Show which members are proven to have lied. `verify` checks an exported file offline."""
    from dwcp_replica.diagnostics.evidence import (
        EvidenceError,
        export_proofs,
        fetch_proofs,
        load_chain,
    )

    with exit_on(EXIT_NO_CLUSTER, BadCluster), exit_on(EXIT_REFUSED, EvidenceError):
        chain = load_chain(data_dir / GENESIS_FILE, data_dir)
    proofs = asyncio.run(fetch_proofs(chain))
    if export is not None:
        with uninterrupted():
            export_proofs(chain, proofs, export)
        click.echo(f"Proofs written to {export}: {len(proofs)}", err=True)
    _show(proofs)


@evidence.command()
@click.argument("file", type=EXISTING_FILE)
@click.option("--genesis", type=click.Path(path_type=Path), help="Default: DIR/genesis.msgpack.")
@click.option("--anchor", type=EXISTING_FILE, help="A file from `dwcp admin anchor`.")
@data_option()
@RESULT
def verify(data_dir: Path, file: Path, genesis: Path | None, anchor: Path | None) -> None:
    """Check every proof in FILE, and the epoch records that it depends on. Works offline."""
    from dwcp_operator.admin.epochs import check_anchor
    from dwcp_replica.diagnostics.evidence import EvidenceError, load_chain, verify_file

    with exit_on(EXIT_NO_CLUSTER, BadCluster), exit_on(EXIT_REFUSED, EvidenceError):
        chain = load_chain(genesis or data_dir / GENESIS_FILE, None if genesis else data_dir)
        proofs = verify_file(chain, file)
    if anchor is not None:
        with exit_on_admin_errors():
            check_anchor(chain, anchor)
    elif any(proof["epoch"] for proof in proofs):
        warn(STOLEN_KEYS)
    _show(proofs)


def _show(proofs: list[dict[str, Any]]) -> None:
    lines = [
        f"{proof['signer']}: {proof['kind']} in epoch {proof['epoch']}, term "
        f"{proof['term']} at index {proof['index']}; verified"
        for proof in proofs
    ]
    show(proofs, "\n".join(lines) or "no member is proven to have lied")
