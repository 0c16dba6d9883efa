"""`dwcp load`: writes the keys from a file that `dwcp get -o json` has printed.

A load works like an undo whose old values come from that file, so it uses dwcp_operator/undo:

1. Check the whole file, and copy its keys into a temporary plan. The later steps read only the
   plan, so they write exactly what was checked, even if the file is a pipe or is replaced.
2. Compare the keys with the cluster, and check rights and room.
3. Write the keys that differ, in batches. A second run therefore writes only what is still missing.
"""

from __future__ import annotations

import sqlite3
import sys
from functools import partial
from typing import BinaryIO, Final

import click

from dwcp.client import Client
from dwcp.kv.rights import keys_text
from dwcp_cli.common.exit_codes import EXIT_BAD_INPUT, EXIT_REFUSED, exit_on, fail
from dwcp_cli.common.interrupt import if_interrupted
from dwcp_cli.common.options import SOURCE, timeout_option
from dwcp_cli.common.output import RESULT, cell_text, say, warn
from dwcp_cli.common.progress import byte_progress, progress
from dwcp_cli.data.export_reader import BadExportError, ExportReader
from dwcp_cli.data.keys import Source, with_client
from dwcp_cli.data.undo import EXIT_KEYS_LEFT, print_data, print_summary, printing_after_writes
from dwcp_maintenance.undo.apply import Undo
from dwcp_maintenance.undo.errors import UndoError
from dwcp_maintenance.undo.plan import LEFT_ALONE, Plan, State, temporary_plan
from dwcp_maintenance.undo.room import require_room
from dwcp_maintenance.undo.sources import WithClient
from dwcp_protocol.messages.operations import KeyChange

EXIT_HELP: Final = (
    "Exit codes: 0 done; 1 refused; 2 wrong usage or a bad file; 3 no cluster in DIR; 4 or 5 no "
    "answer, so run the command again; 6 done, but some keys were skipped."
)
_HEADINGS: Final = {
    State.PUT: "Not written yet",
    State.OVERWRITE: "Not overwritten yet",
    State.UNDONE: "Loaded",
    State.SAME: "Already as in the file",
    State.CHANGED: "Different in the cluster, skipped (see --overwrite)",
    State.LEASED: "Leased by a running program, skipped",
    State.LEASE_ENDED: "Leased in the file, skipped (see --without-lease)",
    State.REFUSED: "Refused",
}


@click.command(epilog=EXIT_HELP)
@click.argument("file", type=click.File("rb"))
@click.option("--overwrite", is_flag=True, help="Also write keys that exist with another value.")
@click.option(
    "--without-lease",
    is_flag=True,
    help="Also write keys that have a lease in the file. They will never expire.",
)
@SOURCE
@RESULT
@timeout_option(60.0, "How long to wait for each answer.")
@exit_on(EXIT_REFUSED, UndoError)
def load(
    file: BinaryIO, *, overwrite: bool, without_lease: bool, source: Source, timeout_s: float
) -> None:
    """Write the keys and values in FILE. If FILE is "-", it is read from standard input.

    FILE is the output of `get --prefix -o json`, or of `etcdctl get --prefix -w json`. The command
    checks the whole file, your rights and the free space before it writes anything. If the command
    is interrupted, run it again.
    """
    connected: WithClient = partial(with_client, source, timeout_s)
    with temporary_plan() as plan:
        run = Undo(plan, overwrite=overwrite, without_lease=False, include_leased=False)
        with if_interrupted("Nothing was changed."):
            store = connected(Client.store_status)
            read = partial(_read, file, plan, without_lease=without_lease)
            try:
                plan.fill(store.header.revision, read)
            except BadExportError as error:
                fail(EXIT_BAD_INPUT, f"{cell_text(error)}. Nothing was changed")
            _check(run, plan, connected)

        with if_interrupted("To continue, run the same command again."):
            try:
                with byte_progress() as on_progress:
                    connected(partial(run.write, on_progress=on_progress))
            finally:
                _report_writes(run, plan, sys.exception())
        if plan.count(*LEFT_ALONE):
            sys.exit(EXIT_KEYS_LEFT)


def _read(file: BinaryIO, plan: Plan, *, without_lease: bool) -> None:
    with byte_progress() as on_progress:
        reader = ExportReader(file, on_progress)
        for count, put in enumerate(reader.puts(), start=1):
            lease = 0 if without_lease else put.lease
            plan.add([KeyChange(put.key, put.value, lease)])
            if plan.added_rows < count:
                raise BadExportError(f"{keys_text(put.key, b'')} is in the file twice. Remove one")


def _check(run: Undo, plan: Plan, connected: WithClient) -> None:
    with byte_progress() as on_progress:
        connected(partial(run.compare, on_progress=on_progress))
    if plan.count(State.REFUSED):
        _report(run, plan)
        fail(
            EXIT_REFUSED,
            "nothing was changed, because some keys would be refused. Fix the cause, or remove "
            "them from the file",
        )
    with progress("checking the room"):
        connected(partial(require_room, plan=plan, warn=warn))


def _report_writes(run: Undo, plan: Plan, failure: BaseException | None) -> None:
    if isinstance(failure, sqlite3.Error):
        # SQLite may have rolled back the states of keys that are written.
        warn("some keys may be loaded already")
        return
    with printing_after_writes():
        _report(run, plan)


def _report(run: Undo, plan: Plan) -> None:
    if run.written:
        say(f"Wrote {run.written}.")
    if not plan.added_rows:
        say("The file has no keys.")
    print_summary(plan, _HEADINGS)
    if run.unanswered_keys:
        say(f"Of the remaining keys, {run.unanswered_keys:,} got no answer, and may be written.")
    print_data(plan, run.written, written_as="loaded")
