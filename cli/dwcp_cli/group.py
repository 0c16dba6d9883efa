"""The command group: a table of commands, each loaded only when it runs.

Other packages add commands through the entry point group `dwcp.commands`, as the simulator does.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import cache
from pkgutil import resolve_name
from typing import Final

import click
from click.shell_completion import CompletionItem

from dwcp_cli.common.exit_codes import EXIT_BAD_INPUT, fail
from dwcp_cli.common.interrupt import if_interrupted
from dwcp_cli.examples import EXAMPLES, add_examples


@dataclass(frozen=True, slots=True)
class Lazy:
    """A command's place, as `module:attribute` below dwcp_cli, and its line in `dwcp --help`."""

    path: str
    short_help: str


COMMANDS: Final = {
    "up": Lazy("cluster.lifecycle:up", "Start a local cluster, or apply a changed manifest to it."),
    "down": Lazy("cluster.lifecycle:down", "Stop the local cluster, and keep its data."),
    "restart": Lazy("cluster.members:restart", "Restart all members, one at a time."),
    "scale": Lazy("cluster.members:scale", "Change the number of members."),
    "status": Lazy("cluster.lifecycle:status", "Show members, mode and health."),
    "top": Lazy("diagnostics.top:top", "Watch members, speed and events live."),
    "put": Lazy("data.keys:put", "Write a key."),
    "get": Lazy("data.keys:get", "Read a key, or all keys with a prefix."),
    "del": Lazy("data.keys:delete", "Delete a key, or all keys with a prefix."),
    "watch": Lazy("data.watch:watch", "Print changes of keys as they happen."),
    "doc": Lazy("data.doc:doc", "Read and edit shared documents."),
    "lease": Lazy("data.lease:lease", "Create, renew, list and revoke leases."),
    "bench": Lazy("trials.bench:bench", "Measure a cluster's speed."),
    "gateway": Lazy("servers.gateway:gateway", "Serve etcd's API for programs written for etcd."),
    "gateway-user": Lazy("servers.gateway:gateway_user", "Add a user to the gateway's user file."),
    "disable-auth": Lazy(
        "servers.gateway:disable_auth", "Disable authentication if root's password is lost."
    ),
    "console": Lazy("servers.console:console", "Serve the web console on Kubernetes."),
    "migrate": Lazy("servers.migrate:migrate", "Move from etcd to DWCP."),
    "admin": Lazy("cluster.admin:admin", "Replace members, force a mode, and other rare changes."),
    "verify-chain": Lazy(
        "cluster.admin:verify_chain", "Verify the history of members and protocols."
    ),
    "backup": Lazy("cluster.backup:backup", "Create and verify backups."),
    "recover": Lazy(
        "cluster.recover:recover", "Recover a cluster that has permanently lost its quorum."
    ),
    "evidence": Lazy(
        "diagnostics.evidence:evidence", "Show, export and verify proofs that a member lied."
    ),
    "links": Lazy(
        "diagnostics.links:links", "Show latency between members, and predicted commit times."
    ),
    "report": Lazy("diagnostics.report:report", "Collect logs and status for a bug report."),
    "predict": Lazy("diagnostics.predict:predict", "Predict the latency of a planned cluster."),
    "demo": Lazy("trials.demo:demo", "Watch a cluster survive a crash and a lying member."),
    "torture": Lazy("trials.torture:torture", "Test a throw-away cluster with random faults."),
    "completion": Lazy("completion:completion", "Set up tab completion in your shell."),
}
NO_SIMULATOR: Final = (
    "`dwcp sim` needs a checkout: clone DWCP's repository, run `make setup` there, and use "
    "`.venv/bin/dwcp sim`"
)


def plugins() -> dict[str, str]:
    """The commands of other packages, as `module:attribute` by name.

    This searches all installed packages, so built-in commands must not call it.
    """
    from importlib.metadata import entry_points

    points = entry_points(group="dwcp.commands")
    return {point.name: point.value for point in points if point.name not in COMMANDS}


def load(path: str) -> click.Command:
    """Import the command at `module:attribute`."""
    command = resolve_name(path)
    assert isinstance(command, click.Command), f"{path} is not a command"
    return command


@cache  # adds the examples only once
def _built_in(name: str) -> click.Command:
    command = load(f"dwcp_cli.{COMMANDS[name].path}")
    add_examples(name, command, EXAMPLES)
    return command


class LazyGroup(click.Group):
    """A group of the commands in the table, and of those that other packages add."""

    def short_helps(self) -> dict[str, str]:
        """Each command's line in `--help`. Loads no built-in command."""
        others = sorted(plugins().items())
        added = {name: load(path).get_short_help_str(80) for name, path in others}
        return {name: lazy.short_help for name, lazy in COMMANDS.items()} | added

    def list_commands(self, ctx: click.Context) -> list[str]:  # noqa: ARG002 - click's interface
        """The names of all commands, in the table's order."""
        return [*COMMANDS, *sorted(plugins())]

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Load one command. Return None if the name is unknown."""
        if cmd_name in COMMANDS:
            return _built_in(cmd_name)
        if (path := plugins().get(cmd_name)) is not None:
            return load(path)
        if cmd_name == "sim" and not ctx.resilient_parsing:  # tab completion must print no error
            fail(EXIT_BAD_INPUT, NO_SIMULATOR)
        return None

    def invoke(self, ctx: click.Context) -> object:
        """Run a command."""
        with if_interrupted():
            return super().invoke(ctx)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:  # noqa: ARG002
        """Write the list of commands."""
        with formatter.section("Commands"):
            formatter.write_dl(list(self.short_helps().items()))

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        """Complete a command's name or an option."""
        commands = [
            CompletionItem(name, help=text)
            for name, text in self.short_helps().items()
            if name.startswith(incomplete)
        ]
        return commands + click.Command.shell_complete(self, ctx, incomplete)


@click.group(cls=LazyGroup, context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(package_name="dwcp")
def dwcp() -> None:
    """A replicated key-value store that stays correct even if some servers are compromised."""
