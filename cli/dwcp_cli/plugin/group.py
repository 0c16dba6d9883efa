"""The command group of `kubectl dwcp`."""

from __future__ import annotations

import signal
import sys
from functools import cache
from typing import Final

import click

from dwcp_cli.examples import add_examples
from dwcp_cli.group import Lazy, LazyGroup, load
from dwcp_cli.plugin.cluster import KUBECTL_OPTIONS

COMMANDS: Final = {
    "status": Lazy("diagnostics:status", "Show members, mode and health."),
    "top": Lazy("top:top", "Watch members, speed and events live."),
    "logs": Lazy("logs:logs", "Print the logs of all members."),
    "put": Lazy("data:put", "Write a key."),
    "get": Lazy("data:get", "Read a key, or all keys with a prefix."),
    "del": Lazy("data:delete", "Delete a key, or all keys with a prefix."),
    "watch": Lazy("data:watch", "Print changes of keys as they happen."),
    "console": Lazy("servers:console", "Serve the web console on a local port."),
    "gateway": Lazy("servers:gateway", "Serve etcd's API on a local port, for etcdctl."),
    "restart": Lazy("changes:restart", "Restart all members, one at a time."),
    "replace": Lazy("changes:replace", "Replace members with new ones."),
    "hand-over": Lazy("changes:hand_over", "Make another member the leader."),
    "hibernate": Lazy("changes:hibernate", "Stop all members, or start them again."),
    "backup": Lazy("changes:backup", "Take a backup now."),
    "report": Lazy("diagnostics:report", "Collect logs and status for a bug report."),
}
EXAMPLES: Final = {
    "status": ["demo --watch", "demo -n prod -o yaml"],
    "top": ["demo"],
    "logs": ["demo --follow --tail 10"],
    "put": ["demo greeting hello"],
    "get": ["demo greeting", "demo web/ --prefix --client web"],
    "del": ["demo cache/ --prefix"],
    "watch": ["demo config/ --prefix"],
    "console": ["demo"],
    "gateway": ["demo --port 12379"],
    "restart": ["demo --no-wait"],
    "replace": ["demo demo-1"],
    "hand-over": ["demo"],
    "hibernate": ["on demo", "off demo"],
    "backup": ["demo", "demo --claim backups"],
    "report": ["demo --to bug.tar.gz"],
}


@cache  # adds the examples only once
def _command(name: str) -> click.Command:
    command = load(f"dwcp_cli.plugin.{COMMANDS[name].path}")
    add_examples(name, command, EXAMPLES, "kubectl dwcp")
    return command


class _PluginGroup(LazyGroup):
    def short_helps(self) -> dict[str, str]:
        return {name: lazy.short_help for name, lazy in COMMANDS.items()}

    def list_commands(self, ctx: click.Context) -> list[str]:  # noqa: ARG002 - click's interface
        return [*COMMANDS]

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:  # noqa: ARG002
        return _command(cmd_name) if cmd_name in COMMANDS else None


@click.group(cls=_PluginGroup, context_settings={"help_option_names": ["-h", "--help"]})
@KUBECTL_OPTIONS
@click.version_option(package_name="dwcp")
def plugin() -> None:
    """Use and manage a DWCPCluster on Kubernetes, with your own rights."""


def main() -> None:
    """Run the plugin. After SIGTERM it stops kubectl, too."""
    signal.signal(signal.SIGTERM, lambda number, _frame: sys.exit(128 + number))
    plugin.main(prog_name="kubectl dwcp")
