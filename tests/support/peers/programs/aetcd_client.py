"""Uses the Python client `aetcd`: run it with the endpoint's port."""

import asyncio
import sys

import aetcd


async def main() -> None:
    async with aetcd.Client("127.0.0.1", int(sys.argv[1]), timeout=20) as client:
        await client.put(b"aio/ready", b"yes")
        print("ready", flush=True)

        watch = await client.watch_prefix(b"aio/k")
        await asyncio.gather(
            *(client.put(b"aio/k%d" % number, b"%d" % number) for number in range(10))
        )
        watched_keys = set()
        async for event in watch:
            watched_keys.add(event.kv.key)
            if len(watched_keys) == 10:
                break
        await watch.cancel()
        print("ok: a watch sees every write")
        values = {kv.value for kv in await client.get_prefix(b"aio/k")}
        assert values == {b"%d" % number for number in range(10)}
        print("ok: a prefix is read")

        assert await client.replace(b"aio/k1", b"1", b"one")
        assert not await client.replace(b"aio/k1", b"1", b"two")
        print("ok: transactions compare and write")

        lease = await client.lease(60)
        await client.put(b"aio/leased", b"x", lease=lease)
        await lease.refresh()
        await lease.revoke()
        assert await client.get(b"aio/leased") is None
        print("ok: a key goes with its lease")

        async with client.lock(b"aio/lock", ttl=60) as held:
            assert await held.is_acquired()
        print("ok: a lock is taken and released")


asyncio.run(main())
