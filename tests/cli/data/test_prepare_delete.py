"""Before a large delete, `dwcp del` makes all members read the keys."""

from __future__ import annotations

import pytest

from dwcp import Put
from dwcp_cli.data.keys import prepare_delete
from dwcp_replica.store.kv.limits import KeyLimits
from dwcp_replica.store.limits import StoreLimits
from support.gateway.harness import running


@pytest.mark.thorough
async def test_the_pages_after_the_first_go_through_the_log() -> None:
    pages = 6
    async with running(store_limits=StoreLimits(keys=KeyLimits(page_keys_max=2))) as gateway:
        client = gateway.client
        before = await client.execute(*(Put(f"k/{number}", "") for number in range(2 * pages)))
        await prepare_delete(client, b"k/", b"k0")
        deletion = await client.delete(prefix="k/")
    assert deletion.deleted == 2 * pages
    assert deletion.header.index - before.header.index >= pages
