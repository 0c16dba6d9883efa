"""Start this program several times. One worker runs the job, and another takes over if it fails.

Usage: python singleton_job.py NAME
"""

import asyncio
import sys

import dwcp


def next_run(old: dict[str, bytes]) -> dict[str, str]:
    """The job: count the runs."""
    return {"job/runs": str(int(old.get("job/runs", 0)) + 1)}


async def main(name: str) -> None:
    """Wait to be elected, run the job while this worker is the leader, and start over."""
    async with dwcp.Client.from_directory(".dwcp") as client:
        while True:
            try:
                async with client.election("elections/job", name, ttl_s=5) as election:
                    while not election.lost.is_set():
                        # With the guard, a worker that was replaced cannot write any more.
                        new = await client.update("job/runs", next_run, guard=election.guard)
                        print(f"{name} did run {new['job/runs']}", flush=True)
                        await asyncio.sleep(0.5)
            except (dwcp.LockLost, dwcp.TimedOut, dwcp.Indeterminate) as error:
                print(f"{name} starts over: {error}", file=sys.stderr)


asyncio.run(main(sys.argv[1]))
