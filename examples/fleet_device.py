"""A device that follows the document `wanted`, and reports its state in `reported/NAME`.

Usage: python fleet_device.py NAME [--once]. See docs/tutorial/fleet.md.
"""

import argparse
import asyncio
from contextlib import suppress

import dwcp

INTERVAL_S = 10
TIMEOUT_MS = 10_000


async def sync(*documents: dwcp.Doc) -> bool:
    """Catch up with the cluster. Return False if it does not answer in time."""
    try:
        for document in documents:
            await document.synced(TIMEOUT_MS)
    except (dwcp.TimedOut, dwcp.NotEnoughReplies):
        return False
    return True


def report(wanted: dwcp.Doc, reported: dwcp.Doc) -> None:
    """Apply the wanted state, and report the result. This uses only the local copies."""
    firmware = wanted.view().get("firmware", "factory")  # a real device would install it now
    with reported.edit() as edit:
        edit.set("firmware", firmware)
        edit.increment("reports")


async def main(name: str, *, once: bool) -> None:
    """Report at intervals, with or without a network."""
    async with dwcp.Client.from_directory("device-key", documents_dir=f"devices/{name}") as client:
        wanted = client.doc("wanted")
        reported = client.doc(f"reported/{name}")
        if not await sync(wanted, reported):
            print(f"{name} is offline, and uses its saved copies")
        while True:
            try:
                report(wanted, reported)
            except dwcp.NotExecuted as error:  # for example, no right to write, or a full disk
                print(f"{name} cannot report: {error}")
                return
            # After a timeout, the client keeps sending the edit. Repeating it would count it twice.
            with suppress(dwcp.NotEnoughReplies):
                await reported.safe(TIMEOUT_MS)
            state = reported.view()
            summary = f"{name} runs {state['firmware']}, report {state['reports']}"
            print(f"{summary} is {reported.status}", flush=True)
            if once:
                return
            await asyncio.sleep(INTERVAL_S)


parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("name")
parser.add_argument("--once", action="store_true", help="exit after one report")
arguments = parser.parse_args()
with suppress(KeyboardInterrupt):
    asyncio.run(main(arguments.name, once=arguments.once))
