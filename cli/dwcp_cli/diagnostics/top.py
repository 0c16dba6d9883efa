"""`dwcp top`: shows a cluster's members, speed and events live in the terminal.

`Top` is a Textual app that redraws itself every second. It gets its data from a `TopSource`:

    LocalSource      the directory of a cluster on this machine
    ClientSource     a client's directory, which has only the files that are needed to connect
    plugin/top.py    a cluster on Kubernetes

Each write raises the store's revision, so the write rate is measured in revisions per second.
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, ClassVar, Final, Protocol

import click
from rich.text import Text
from textual.app import App, ComposeResult
from textual.binding import Binding, BindingType
from textual.css.query import NoMatches
from textual.notifications import SeverityLevel
from textual.widgets import DataTable, Footer, RichLog, Sparkline, Static

from dwcp.identity import Ed25519Verifier
from dwcp.net.deltas import RecentAnswers
from dwcp.net.http import open_session
from dwcp.wire.epoch_chain import RecordChain
from dwcp.wire.records import EpochRecord
from dwcp_cli import DWCP
from dwcp_cli.cluster.status import sites_table
from dwcp_cli.common.exit_codes import exit_on_admin_errors
from dwcp_cli.common.options import ANY_DIRECTORY
from dwcp_cli.common.output import cell_text
from dwcp_operator.admin.directory import load_genesis
from dwcp_operator.admin.errors import AdminError
from dwcp_operator.diagnostics.speed import Speed, ask_speed
from dwcp_operator.diagnostics.status import is_clients_directory, status_reader

REFRESH_S: Final = 1.0
RATES_KEPT: Final = 120
EVENTS_SHOWN: Final = 200
COLUMNS: Final = ("member", "role", "ready", "lag", "problem")
PROBLEMS: Final = (
    ("Available", "False"),
    ("Available", "Unknown"),
    ("Degraded", "True"),
    ("Impaired", "True"),
    ("LimitReached", "True"),
    ("ByzantineFault", "True"),
    ("ByzantineFault", "Unknown"),
)
"""The view shows a condition's message if the condition's (type, status) is listed here."""


@click.command()
@ANY_DIRECTORY
def top(data_dir: Path) -> None:
    """Watch members, speed and events of a cluster.

    If DIR is a client's directory, the status comes directly from the members, and actions such as
    a restart are not available. On Kubernetes, you can also use `kubectl dwcp top`.
    """
    source_type = ClientSource if is_clients_directory(data_dir) else LocalSource
    with exit_on_admin_errors(), status_reader(data_dir) as read_status:
        source = source_type(data_dir, read_status)
        source.status()  # if there is no cluster, fail before the view takes over the terminal
        require_terminal("dwcp status --watch")
        Top(source).run()


def require_terminal(instead: str) -> None:
    """Fail if the output is not a terminal, and suggest another command."""
    if not sys.stdout.isatty():
        raise click.UsageError(f"this needs a terminal: use `{instead}` instead")


class TopSource(Protocol):
    """Supplies the data for the view. The synchronous methods may block."""

    program: str

    @property
    def actions(self) -> Sequence[tuple[str, str, str]]:
        """The available actions, as tuples of (keyboard shortcut, command, label)."""

    def status(self) -> dict[str, Any]:
        """The current status."""

    def genesis(self) -> EpochRecord | None:
        """The cluster's genesis, for verifying answers. None if it cannot be read."""

    def reachable(self, endpoint: str) -> str:
        """The URL at which this machine reaches a member's endpoint."""

    def new_events(self) -> list[str]:
        """The events since the last call."""

    async def act(self, words: str) -> tuple[bool, str]:
        """Run an action. Returns whether it succeeded, and a message."""


class LocalSource:
    """A local cluster's directory. Actions run the same commands that a user would type."""

    program = "dwcp"
    actions: Sequence[tuple[str, str, str]] = (
        ("r", "restart", "Restart members"),
        ("a", "mode Auto", "Mode: automatic"),
        ("d", "mode Datacenter", "Mode: Datacenter"),
        ("i", "mode Internet", "Mode: Internet"),
    )

    def __init__(self, data: Path, read_status: Callable[[], dict[str, Any]]) -> None:
        self._data = data
        self._read_bytes = 0
        self._read_status = read_status
        self._status: dict[str, Any] = {}

    def status(self) -> dict[str, Any]:
        """Read the status.

        If the first read fails, AdminError is raised. If a later read fails, the returned status
        has the error message in its `summary`.
        """
        try:
            self._status = self._read_status()
        except AdminError as error:
            if not self._status:
                raise
            names = {key: self._status[key] for key in ("namespace", "cluster")}
            self._status = names | {"summary": str(error), "members": []}
        return self._status

    def genesis(self) -> EpochRecord | None:
        """Read the cluster's genesis from the directory."""
        with suppress(AdminError):
            return load_genesis(self._data).record
        return None

    def reachable(self, endpoint: str) -> str:
        """Return the endpoint unchanged, because this machine connects to members directly."""
        return endpoint

    def new_events(self) -> list[str]:
        """Read the new log lines of the supervisor."""
        with (self._data / "supervisor.log").open("rb") as file:
            file.seek(self._read_bytes)
            new = file.read()
        whole = new[: new.rfind(b"\n") + 1]  # an unfinished last line waits for the next call
        self._read_bytes += len(whole)
        return whole.decode(errors="replace").splitlines()

    async def act(self, words: str) -> tuple[bool, str]:
        """Run `dwcp WORDS`, and return whether it succeeded and its last line of output."""
        command = [*DWCP, *words.split(), "--data", str(self._data)]
        process = await asyncio.create_subprocess_exec(
            *command, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT
        )
        out, _ = await process.communicate()
        lines = out.decode(errors="replace").strip().splitlines() or ["done"]
        return process.returncode == 0, lines[-1]


class ClientSource(LocalSource):
    """A client's directory. A client cannot read the cluster's events or run actions."""

    actions = ()
    _shown = ""

    def new_events(self) -> list[str]:
        """Return a line if the health, the epoch, the term or the leader has changed."""
        keys = ("epoch", "term", "leader")
        parts = (f"{key} {self._status[key]}" for key in keys if self._status.get(key) is not None)
        before = self._shown
        self._shown = ", ".join([self._status["summary"], *parts])
        if self._shown == before:
            return []
        line = f"{time.strftime('%X')}  {self._shown}"
        if not before:
            return ["A client sees no events. Showing status changes instead:", line]
        return [line]


class Top(App[None]):
    """The live view."""

    TITLE = "dwcp top"
    CSS = """
    #summary { height: 4; padding: 0 1; }
    #members { height: auto; max-height: 50%; }
    #sites { height: auto; max-height: 35%; padding: 1 1 0 1; text-wrap: nowrap; }
    #speed { height: 1; padding: 0 1; }
    #rates { height: 3; margin: 0 1; }
    #events { height: 1fr; border-top: solid $primary; }
    """
    BINDINGS: ClassVar[list[BindingType]] = [Binding("q", "quit", "Quit")]

    def __init__(self, source: TopSource) -> None:
        super().__init__()
        self._source = source
        for key, words, label in source.actions:
            self.bind(key, f"command({words!r})", description=label)
        self._chain: RecordChain | None = None
        self._recent = RecentAnswers()
        self._last: Speed | None = None
        self._rates: deque[float] = deque([0.0], maxlen=RATES_KEPT)
        self._unconfirmed: str | None = None

    def compose(self) -> ComposeResult:
        """The widgets, from top to bottom."""
        yield Static(id="summary")
        yield DataTable[str | Text](id="members", show_cursor=False)
        yield Static(id="sites")
        yield Static("writes/s: measuring", id="speed")
        yield Sparkline(id="rates")
        yield RichLog(id="events", max_lines=EVENTS_SHOWN, wrap=True)
        yield Footer()

    async def on_mount(self) -> None:
        """Refresh now, and then every second."""
        self._http = open_session()
        self.query_one("#members", DataTable).add_columns(*COLUMNS)
        await self.update_view()
        self.set_interval(REFRESH_S, self.update_view)

    async def on_unmount(self) -> None:
        """Close the connections to the members."""
        await self._http.close()

    async def update_view(self) -> None:
        """Show the current status, and the speed that the members report."""
        status = await asyncio.to_thread(self._source.status)
        with suppress(NoMatches):  # the user has quit meanwhile
            self._show_status(status)
            speed = await self._speed(status) if status.get("leader") else None
            self._show_speed(speed)
            events = await asyncio.to_thread(self._source.new_events)
            for line in events[-EVENTS_SHOWN:]:
                self.query_one("#events", RichLog).write(cell_text(line))

    async def _speed(self, status: dict[str, Any]) -> Speed | None:
        if self._chain is None:
            genesis = await asyncio.to_thread(self._source.genesis)
            if genesis is None:
                return None
            self._chain = RecordChain(genesis, Ed25519Verifier())
        return await ask_speed(
            self._http, self._chain, status, self._source.reachable, self._recent
        )

    def _show_status(self, status: dict[str, Any]) -> None:
        problems = [
            condition["message"]
            for condition in status.get("conditions", [])
            if (condition["type"], condition["status"]) in PROBLEMS
        ]
        problems = list(dict.fromkeys(problems))  # one cause often sets several conditions
        if pending := status.get("policy", {}).get("pending"):
            problems.append(pending)
        # Use `Text`, because a plain string would be parsed as markup. A malicious member could
        # then crash this program by reporting invalid markup.
        summary = Text.assemble(
            (f"{status['namespace']}/{status['cluster']}", "bold"),
            f"  {cell_text(status.get('summary') or '')}\n"
            f"{cell_text(status.get('modeReason') or '')}\n"
            f"epoch {cell_text(status.get('epoch'))}, term {cell_text(status.get('term'))}, "
            f"leader {cell_text(status.get('leader'))}\n{cell_text('; '.join(problems))}",
        )
        self.query_one("#summary", Static).update(summary)
        table = self.query_one("#members", DataTable)
        table.clear()
        for member in status["members"]:
            problem = member.get("illness") or member.get("suspicion") or ""
            cells = (member.get(key) for key in ("role", "ready", "lag"))
            table.add_row(member["name"], *map(cell_text, cells), Text(cell_text(problem)))
        sites = status.get("sites") or ()
        widget = self.query_one("#sites", Static)
        troubles = (cell_text(site["problem"]) for site in sites if site.get("problem"))
        widget.update(Text("\n".join([sites_table(sites), *troubles])))
        widget.display = bool(sites)

    def _show_speed(self, speed: Speed | None) -> None:
        if speed is not None and self._last is not None and speed.at_s > self._last.at_s:
            written = max(0, speed.revision - self._last.revision)
            self._rates.append(written / (speed.at_s - self._last.at_s))
            commit = "-" if speed.commit_ms is None else f"{speed.commit_ms:.1f} ms"
            text = f"writes/s: {self._rates[-1]:,.0f}    the leader reports {commit} for a commit"
            self.query_one("#speed", Static).update(text)
            self.query_one("#rates", Sparkline).data = list(self._rates)
        elif speed is None:
            self.query_one("#speed", Static).update("writes/s: unknown")
        self._last = speed

    async def action_command(self, words: str) -> None:
        """Run a command when its shortcut is pressed for the second time in a row."""
        if self._unconfirmed != words:
            self._unconfirmed = words
            self.notify(f"Press the key again to run: {self._source.program} {words}")
            return
        self._unconfirmed = None
        self.run_worker(self._run(words))

    async def _run(self, words: str) -> None:
        succeeded, message = await self._source.act(words)
        title = f"{self._source.program} {words}"
        severity: SeverityLevel = "information" if succeeded else "error"
        self.notify(message, title=title, severity=severity, markup=False)
