"""`dwcp verify`: checks the receipt of a write, and prints what it proves."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click
import msgspec

from dwcp.errors import BadCluster, BadReceipt
from dwcp.receipts import verify_receipt
from dwcp.rights import keys_text
from dwcp.wire import operations
from dwcp_cli.common.exit_codes import EXIT_NO_CLUSTER, EXIT_REFUSED, exit_on, fail
from dwcp_cli.common.options import EXISTING_FILE, data_option
from dwcp_cli.common.output import RESULT, cell_text, show, warn
from dwcp_cli.data.keys import lease_text


@click.command(epilog="Exit codes: 0 valid; 1 not valid; 2 wrong usage; 3 bad HASH, anchor or DIR.")
@click.argument("file", type=EXISTING_FILE)
@click.option("--genesis", metavar="HASH", help="The genesis hash that you trust.")
@click.option("--anchor", type=EXISTING_FILE, help="A file from `dwcp admin anchor`.")
@data_option(
    default=None, callback=None, help="A directory with genesis.msgpack and epochs.msgpack."
)
@click.option("--require-current", is_flag=True, help="Fail unless f+1 signers are still members.")
@RESULT
def verify(file: Path, anchor: Path | None, *, require_current: bool, **trusted: Any) -> None:
    """Check a receipt from `dwcp put --receipt`, and print what it proves. Works offline.

    Name the cluster with --genesis, --anchor or --data. Get them from a source that you trust, and
    not with the receipt. Only --anchor and --data can show that the signers are still members.
    """
    is_unnamed = anchor is None and set(trusted.values()) == {None}
    if (anchor and trusted["data_dir"]) or (is_unnamed and not Path(".dwcp").exists()):
        raise click.UsageError("name the cluster with one of --genesis, --anchor and --data")
    trusted |= {"data_dir": ".dwcp"} if is_unnamed else {"anchor": anchor and anchor.read_bytes()}
    with exit_on(EXIT_REFUSED, BadReceipt), exit_on(EXIT_NO_CLUSTER, BadCluster):
        proven = verify_receipt(file.read_bytes(), **trusted)
    epoch = proven.trusted_epoch
    if not proven.is_current:
        doubt = "stolen keys of former members could have forged this receipt. " + (
            "To rule that out, use a recent --anchor or --data"
            if epoch is None
            else f"Too few signers are members in epoch {epoch}: get a newer receipt or anchor"
        )
        if require_current:
            fail(EXIT_REFUSED, doubt)
        warn(doubt)
    if proven.trust == "Crash":
        warn("this cluster has Crash trust, so any one member could have forged this receipt")
    still = f" Enough of them are members in epoch {epoch}." if proven.is_current else ""
    lines = [
        (
            f"Valid: cluster {proven.cluster} executed this request of client {proven.client} "
            f"at revision {proven.revision}."
        ),
        *(f"  {line}" for step in proven.executed for line in _lines(*step)),
        f"Signed by {', '.join(proven.signers)}.{still}",
    ]
    show(_in_json(proven), "\n".join(map(cell_text, lines)))


def _lines(request: operations.Operation, response: Any) -> Iterator[str]:
    match request:
        case operations.PutRequest(key, value, lease):
            leased = " with a lease" if lease else ""
            written = "its previous value" if request.ignore_value else _quoted(value)
            yield f"put {_quoted(key)} = {written}{leased}"
        case operations.DeleteRangeRequest(key, end):
            yield f"del {keys_text(key, end, _quoted)}: {response.deleted} deleted"
        case operations.RangeRequest(keys_only=keys_only, revision=revision):
            past = f" (as of revision {revision})" if revision > 0 else ""
            for kv in response.kvs:
                read = "" if keys_only else f" = {_quoted(kv.value)}"
                yield f"get {_quoted(kv.key)}{read}, written at revision {kv.mod_revision}{past}"
        case operations.TxnRequest():
            yield "txn: SUCCESS" if response.succeeded else "txn: FAILURE, a condition did not hold"
        case operations.LeaseRevokeRequest(lease):
            yield f"lease revoke {lease_text(lease)}: {response.deleted} deleted"


def _quoted(data: bytes) -> str:
    """Quote and escape, so that no key or value can look like another line, or another write."""
    return repr(data.decode(errors="surrogateescape"))


def _in_json(value: object) -> object:
    """Like msgspec.to_builtins, but with the names of fields, which the wire leaves out."""
    if isinstance(value, msgspec.Struct):
        kind = {"type": tag} if (tag := value.__struct_config__.tag) else {}
        return kind | {name: _in_json(one) for name, one in msgspec.structs.asdict(value).items()}
    return list(map(_in_json, value)) if isinstance(value, tuple) else msgspec.to_builtins(value)
