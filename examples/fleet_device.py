"""A device that follows the document `wanted`, and reports its state in `reported/NAME`.

Usage: python fleet_device.py DIRECTORY [--once]. `dwcp device enroll` writes that directory.
See docs/tutorial/fleet.md.
"""

import argparse
import asyncio
from contextlib import suppress
from pathlib import Path

import dwcp

INTERVAL_S = 10
TIMEOUT_MS = 10_000


def report(wanted: dwcp.Doc, reported: dwcp.Doc) -> None:
    """Apply the wanted state, and report the result. This uses only the local copies."""
    firmware = wanted.view().get("firmware", "factory")  # a real device would install it now
    with reported.edit() as edit:
        edit.set("firmware", firmware)
        edit.increment("reports")


async def keep_reporting(client: dwcp.Client, *, once: bool) -> None:
    """Report at intervals, with or without a network."""
    name = client.device
    wanted = client.doc("wanted")
    reported = client.doc(f"reported/{name}")
    try:
        await wanted.synced(TIMEOUT_MS)
        await reported.synced(TIMEOUT_MS)
    except (dwcp.TimedOut, dwcp.NotEnoughReplies) as error:
        print(f"{name} uses its saved copies: {error}")
    while True:
        try:
            report(wanted, reported)
        except dwcp.NotExecuted as error:  # for example, a full disk
            print(f"{name} cannot report: {error}")
        try:
            await reported.safe(TIMEOUT_MS)
        except dwcp.NotEnoughReplies as error:
            # The client keeps sending the edit. Repeating it would count it twice.
            print(f"{name} keeps its report: {error}")
        state = reported.view()
        summary = f"{name} runs {state.get('firmware')}, report {state.get('reports')}"
        print(f"{summary} is {reported.status}", flush=True)
        if once:
            return
        await asyncio.sleep(INTERVAL_S)


async def main(directory: Path, *, once: bool) -> None:
    """Run the device, and open its documents again whenever one of them is deleted."""
    async with dwcp.Client.from_directory(directory, documents_dir=directory / "copies") as client:
        while True:
            try:
                return await keep_reporting(client, once=once)
            except dwcp.DocumentDeleted as error:  # also if a restored backup lacks the document
                print(f"{client.device} starts over: {error}")


parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("directory", type=Path)
parser.add_argument("--once", action="store_true", help="exit after one report")
arguments = parser.parse_args()
try:
    with suppress(KeyboardInterrupt):
        asyncio.run(main(arguments.directory, once=arguments.once))
except dwcp.Refused as error:
    raise SystemExit(f"stopped: {error}") from None
