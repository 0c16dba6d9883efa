"""`dwcp audit`: list who changed what."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache, partial
from itertools import islice
from pathlib import Path
from tempfile import TemporaryFile
from typing import Any, Final

import click
import msgspec

from dwcp.errors import BadCluster
from dwcp_cli.cluster.backup import GENESIS_HASH, KEY_FILE, genesis_hash_in
from dwcp_cli.common.exit_codes import EXIT_NO_ANSWER, EXIT_REFUSED, exit_on_admin_errors, fail
from dwcp_cli.common.options import data_option, timeout_option
from dwcp_cli.common.output import RESULT, cell_text, output_format, serialize, show, warn
from dwcp_cli.common.progress import progress
from dwcp_operator.admin.directory import load_chain, load_genesis
from dwcp_operator.backups import audit_report
from dwcp_operator.backups.audit import BLOCK_ROWS, Audit
from dwcp_operator.backups.audit_report import COLUMNS, Fields, Filter
from dwcp_operator.backups.download import NotTakenError, Run
from dwcp_operator.backups.encryption import read_key
from dwcp_operator.backups.errors import BackupError

_LINE: Final = "%-*s  %-24s  %-8s  %-16s  %-8s  %-12s  %-24s  %s"
"""The widths do not depend on the rows, because these may not fit into memory."""
_REVISION: Final = click.IntRange(min=1)


@click.command()
@click.argument("sources", metavar="[SOURCE]...", nargs=-1)
@data_option(help="The directory of the cluster or site. With SOURCE, a client's is enough.")
@GENESIS_HASH
@KEY_FILE
@click.option("--key", type=os.fsencode, metavar="KEY", help="Only this key.")
@click.option("--prefix", type=os.fsencode, metavar="PREFIX", help="Only keys with this prefix.")
@click.option("--client", metavar="NAME", help="Only this client. With sites: CLIENT.SITE.")
@click.option("--from-revision", type=_REVISION, metavar="N", help="The first revision to show.")
@click.option("--to-revision", type=_REVISION, metavar="N", help="The last revision to show.")
@timeout_option(60.0, "How long to keep asking the members.")
@RESULT
@exit_on_admin_errors()
def audit(
    sources: Sequence[str],
    data_dir: Path,
    genesis: bytes | None,
    key_file: Path | None,
    timeout_s: float,
    permit_file: Path | None = None,
    run: Run = asyncio.run,
    **wanted: Any,
) -> None:
    """List who changed what, after verifying it against the genesis.

    A SOURCE is a directory with backups, s3://BUCKET/PREFIX, or one backup. Without one, this
    downloads a temporary backup from the cluster, which needs the admin's or the site's key.
    """
    if key_file and not sources:  # the user means the backups, and would get less history
        raise click.UsageError("--key-file needs a SOURCE")
    given = click.get_current_context().get_parameter_source("data_dir")
    has_only_hash = genesis and sources and given is click.core.ParameterSource.DEFAULT
    if genesis is None:
        genesis = genesis_hash_in(data_dir) if sources else load_genesis(data_dir).record.hash()
    known = None if has_only_hash else load_chain(data_dir, warn)
    if known and known.genesis.hash() != genesis:
        fail(EXIT_REFUSED, "--genesis is another cluster: use `dwcp audit SOURCE --genesis HASH`")
    with TemporaryFile() as spool:
        try:
            found = Audit(genesis, known, spool)
            with progress(found.progress):
                if sources:
                    found.read(sources, read_key(key_file))
                else:
                    found.download(data_dir, permit_file, timeout_s, warn, run)
        except (BackupError, NotTakenError, BadCluster) as error:
            code = EXIT_REFUSED if isinstance(error, BackupError) else EXIT_NO_ANSWER
            fail(code, cell_text(error))  # it may quote a member, or the name of a file
        names = sorted({one.name for record in found.records.records for one in record.clients})
        if wanted["client"] not in (None, *names):  # no rows would look like proof of innocence
            raise click.UsageError(f"--client must be one of: {cell_text(', '.join(names))}")
        _print(audit_report.summary(found), audit_report.rows(found, Filter(**wanted)))


def _print(summary: Fields, rows: Iterable[Fields]) -> None:
    changes, attempts = (_ranges(summary[name]) for name in ("changes", "attempts"))
    click.echo(
        f"Verified: all changes {changes}, all attempts {attempts}, and the configuration up to "
        f"epoch {summary['epoch']}.\nOnly claims: TIME is the leader's, and USER the client's.",
        err=True,
    )
    for site, ranges in summary["changesBySite"].items():
        if ranges != summary["changes"]:
            click.echo(f"Also verified: all changes by {site} {_ranges(ranges)}.", err=True)
    for warning in summary["warnings"]:
        warn(cell_text(warning))
    newest = max((one["upTo"] for one in summary["changes"]), default=0)
    width = max(len(COLUMNS[0]), len(str(newest)))  # a restored cluster's revisions are long
    show(summary, (_LINE % (width, *COLUMNS)).upper())
    formats: dict[str, Callable[[Fields], str]] = {"table": partial(_line, width), "json": _json}
    lines = map(formats.get(output_format(), partial(serialize, output="yaml")), rows)
    while some := list(islice(lines, BLOCK_ROWS)):
        click.echo("\n".join(some))


def _json(row: Fields) -> str:
    text = msgspec.json.encode(row).decode()  # much faster, but it escapes less
    return text if text.isprintable() else serialize(row, "json")


def _ranges(ranges: Iterable[Fields]) -> str:
    return " and ".join(
        (f"after revision {one['after']}" if one["after"] else "from the genesis")
        + f" up to revision {one['upTo']}"
        for one in ranges
    )


def _line(revision_width: int, row: Fields) -> str:
    del row["index"]
    line = _LINE % (revision_width, *map(_word, map(row.pop, COLUMNS)))
    for name, value in row.items():
        line += f"  {name}={_word(value)}"
    return line


@lru_cache
def _word(value: object) -> str:
    """Quote a value if it could pass for no value, several values, or another line."""
    if value is None:
        return "-"
    text = ",".join(value) if isinstance(value, tuple) else str(value)
    is_plain = text.isprintable() and " " not in text and text[:1] not in "-'\""
    return text if is_plain else repr(text)
