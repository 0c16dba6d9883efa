"""A gateway with its web console. `dwcp gateway` calls `run`, and the supervisor runs this module.

The console shows the status that the supervisor writes, and its actions change the manifest. That
is why the parts are put together here, and not in the gateway's package.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import sys
from collections.abc import Mapping
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any

from aiohttp import web

from dwcp_console.actions import Actions
from dwcp_console.server import PREFIX, Console
from dwcp_console.site import GatewaySite
from dwcp_gateway import process
from dwcp_gateway.backends import Backends
from dwcp_runtime.addresses import split_address

_ACTIONS = "dwcp_operator.local.actions"


def run(options: process.Options, *, actions: bool) -> int:
    """Serve until SIGTERM or SIGINT, and return the exit code.

    With `actions`, administrators can change and back up the local cluster in the console.
    """
    data_dir = options.source
    assert isinstance(data_dir, Path), "the console reads the status from the directory"

    def mount(backends: Backends) -> dict[str, web.Application]:
        status = partial(_read_status, data_dir)
        open_actions = partial(_open_actions, data_dir) if actions else None
        if actions:  # this takes half a second, which the first visitor of the page would wait for
            asyncio.get_running_loop().run_in_executor(None, import_module, _ACTIONS)
        return {PREFIX: Console(GatewaySite(backends, status, open_actions)).application()}

    return process.run(options, mount, _print_addresses)


def _print_addresses(url: str) -> None:
    print(f"etcd's API, gRPC and JSON, on {url}\nConsole: {url}{PREFIX}/", flush=True)


def _open_actions(data_dir: Path) -> Actions:
    """Import the planner late, because gateways without actions never need it."""
    from dwcp_operator.local.actions import LocalActions

    return LocalActions(data_dir)


async def _read_status(data_dir: Path) -> Mapping[str, Any]:
    """The status that the supervisor keeps in the data directory. Empty without a supervisor."""
    try:
        status: Mapping[str, Any] = json.loads((data_dir / "status.json").read_bytes())
    except (OSError, ValueError):
        return {}
    return status


def main() -> int:
    """Run the gateway of `dwcp up`."""
    parser = argparse.ArgumentParser(prog="python -m dwcp_operator.local.gateway_process")
    parser.add_argument("--data", type=Path, required=True)
    parser.add_argument("--listen", metavar="HOST:PORT", required=True)
    arguments = parser.parse_args()
    return run(process.Options(arguments.data, split_address(arguments.listen)), actions=True)


if __name__ == "__main__":
    sys.exit(main())
