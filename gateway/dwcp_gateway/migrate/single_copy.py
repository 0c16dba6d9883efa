"""Copies etcd to DWCP once, without a proxy, and compares both."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import AbstractContextManager

from dwcp_gateway.migrate.endpoints import Sides
from dwcp_gateway.migrate.follower import Follower, prepare
from dwcp_gateway.migrate.key_copy import Digest, digest
from dwcp_gateway.migrate.stores import MigrationError, header_of, open_stores


async def copy_once(
    sides: Sides,
    report: Callable[[str], None],
    report_every_s: float,
    comparing: AbstractContextManager[None],
) -> tuple[Digest, int]:
    """Make DWCP equal to etcd. Returns the digest of etcd's keys, and the number of leases.

    `report` gets the progress of the copy as text. The comparison runs inside `comparing`. Raises
    MigrationError, errors.DWCPError.
    """
    async with open_stores(sides) as (etcd, dwcp):
        await prepare(etcd, dwcp)
        follower = Follower(etcd, dwcp)
        following = asyncio.create_task(follower.run())
        tasks = [following, asyncio.create_task(_report(follower, report, report_every_s))]
        try:
            newest = (await header_of(etcd)).revision
            tasks.append(reaching := asyncio.create_task(follower.reached(newest)))
            await asyncio.wait((following, reaching), return_when=asyncio.FIRST_COMPLETED)
            if following.done():
                following.result()  # raises the task's error
            # If no key has changed since an earlier run, nothing has waited for the leases.
            await follower.leases.copy_new()
            with comparing:
                source, target = await asyncio.gather(
                    digest(etcd, follower.revision), digest(dwcp, follower.own_revision)
                )
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
    if not source.equals(target):
        raise MigrationError(
            f"the sides differ: etcd has {source.keys:,} keys (SHA-256 {source.sha256}), DWCP "
            f"{target.keys:,} ({target.sha256}). Does somebody else write to DWCP? Run this again."
        )
    return source, len(follower.leases)


async def _report(follower: Follower, report: Callable[[str], None], every_s: float) -> None:
    while not follower.revision:
        if follower.progress.total:
            report(follower.problem or follower.progress.text())
        await asyncio.sleep(every_s)
