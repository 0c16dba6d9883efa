"""Locks and elections, on members whose leases never expire. See also test_coordination.py."""

import asyncio
import os
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from dwcp import Client, Put, errors
from dwcp._api.lease import LostSignal
from dwcp._driver.driver import driver_of
from dwcp._recipes import lock_queue
from support.client.loopback import Loopback
from support.wait import until


async def queued(client: Client, count: int) -> None:
    async with client.mirror("door/") as queue:
        async for keys in queue.snapshots():
            if len(keys) == count:
                return


@asynccontextmanager
async def lost(why: str = "was lost") -> AsyncIterator[None]:
    with pytest.raises(errors.LockLost, match=why):
        yield


async def take(client: Client) -> int:
    async with client.lock("door") as lock:
        return lock.token


@pytest.mark.thorough
async def test_waiters_get_the_lock_in_order_with_rising_tokens(client: Client) -> None:
    waiters = []
    async with client.lock("door") as first:
        for count in range(2, 6):
            waiters.append(asyncio.create_task(take(client)))
            await queued(client, count)
        waiters.pop(1).cancel()  # its successor must not take this for its turn
        await queued(client, 4)
        assert await client.txn([first.guard], [Put("a", "1")])
        assert not any(waiter.done() for waiter in waiters)
    tokens = [first.token, *await asyncio.gather(*waiters)]
    assert tokens == sorted(set(tokens))
    assert not first.lost.is_set()
    assert not await client.txn([first.guard])
    assert (await client.leases()).ids == ()


async def test_taking_a_free_lock_needs_no_read_of_its_own(client: Client) -> None:
    await take(client)
    assert not driver_of(client).reads


@pytest.mark.thorough
async def test_joining_again_finds_the_same_place_in_the_queue(client: Client) -> None:
    leases = [(await client.lease_grant(600)).id for _ in range(3)]
    for _ in range(2):
        places = [await lock_queue.join(driver_of(client), b"door", id_, b"") for id_ in leases]
        assert [own.lease for own, _, _ in places] == leases
        assert [before.lease for _, _, before in places] == [leases[0], *leases[:2]]


@pytest.mark.thorough
@pytest.mark.parametrize("timeout_ms", [0, 50])
async def test_a_caller_can_give_up(client: Client, timeout_ms: int) -> None:
    async with client.lock("door", timeout_ms=0) as holder:
        with pytest.raises(errors.NotAcquired, match="'door'"):
            await client.lock("door", timeout_ms=timeout_ms).__aenter__()
        await until(lambda: len(driver_of(client).releases) == 1, what="it has left")
        assert [kv.key for kv in await client.get(prefix="door/")] == [holder.key]


@pytest.mark.thorough
async def test_a_cancelled_caller_leaves_no_key_and_no_task(client: Client) -> None:
    """It is cancelled after every number of turns of the loop, from the grant to the release."""
    await take(client)
    for turns in range(10_000):
        taking = asyncio.create_task(take(client))
        for _ in range(turns):
            await asyncio.sleep(0)
        if not taking.cancel():
            break
        await asyncio.wait([taking])
        await take(client)  # a key that was left would block this forever
    assert turns > 10
    names = [task.get_name() for task in asyncio.all_tasks()]
    assert not [name for name in names if name.startswith(("dwcp-lease", "dwcp-lock"))]


@pytest.mark.thorough
@pytest.mark.parametrize("how", ["deleted", "revoked", "closed"])
async def test_a_holder_learns_that_it_has_lost_the_lock(client: Client, how: str) -> None:
    async with lost(), client.lock("door", ttl_s=3600) as lock:
        if how == "closed":
            await client.close()
        elif how == "deleted":
            await client.delete(lock.key)
            await client.put(lock.key, "written again")
        else:
            await client.lease_revoke((await client.leases()).ids[0])
        await lock.lost.wait()
        assert how == "closed" or not await client.txn([lock.guard])


@pytest.mark.thorough
@pytest.mark.parametrize("kind", ["lock", "election"])
async def test_the_release_discovers_a_deleted_key(
    client: Client, loopback: Loopback, kind: str
) -> None:
    lock = getattr(client, kind)("door", ttl_s=3600)
    async with loopback.watches_held(), lost("'door' .* key was deleted"), lock:
        await client.delete(lock.key)
        assert not lock.lost.is_set()
    assert lock.lost.is_set()
    async with lock:
        holder = (await client.get(lock.key)).value.decode()
        assert holder == f"{socket.gethostname()}, pid {os.getpid()}"


@pytest.mark.thorough
async def test_the_release_discovers_an_ended_lease(client: Client) -> None:
    async with lost("expired or was revoked"), client.lease(3600) as lease:
        await client.lease_revoke(lease.id)
        assert not lease.lost.is_set()


@pytest.mark.thorough
async def test_a_loss_does_not_hide_the_blocks_own_exception(client: Client) -> None:
    async def fail() -> None:
        async with client.lock("door") as lock:
            await client.delete(lock.key)
            raise KeyError

    with pytest.raises(KeyError, match="'door' was lost"):  # in a note
        await fail()


@pytest.mark.slow
async def test_without_an_answer_the_holders_clock_decides(
    client: Client, loopback: Loopback
) -> None:
    async with (
        lost("'late' .* not confirmed"),
        client.lock("late", ttl_s=2),
        client.lock("early", ttl_s=5),
    ):
        for node in loopback.nodes:
            node.deaf = True


@pytest.mark.thorough
async def test_closing_releases_all_that_blocks_hold_or_wait_for(
    client: Client, loopback: Loopback
) -> None:
    other = Client.connect(loopback.members.genesis, loopback.members.client)
    granted = await other.lease_grant(600)
    async with lost("closed"), other.lease(600), lost("closed"), other.lock("door") as lock:
        waiting = asyncio.create_task(take(other))
        await queued(client, 2)
        await asyncio.gather(other.close(), other.close())
        assert lock.lost.is_set()
        assert (await client.leases()).ids == (granted.id,)
        with pytest.raises(errors.ClientClosed):
            await waiting


@pytest.mark.slow
async def test_an_outage_warns_the_holder_in_time_and_keeps_the_queue(
    client: Client, loopback: Loopback
) -> None:
    loop = asyncio.get_running_loop()
    waiter = client.lock("door", ttl_s=2)
    async with client.lease(2) as lease, client.lock("door", ttl_s=2) as holder:
        waiting = asyncio.create_task(waiter.__aenter__())
        await queued(client, 2)
        keys = {kv.key for kv in await client.get(prefix="door/")}
        for node in loopback.nodes:
            node.deaf = True
        # Timers fire in order, so this does not depend on the machine's speed.
        at_expiry: asyncio.Future[list[bool]] = loop.create_future()
        events = (lease.lost, holder.lost, waiter.lost)
        loop.call_later(2, lambda: at_expiry.set_result([event.is_set() for event in events]))
        assert await at_expiry == [True] * 3
        for node in loopback.nodes:
            node.deaf = False
    await waiting
    assert waiter.key in keys
    assert not waiter.lost.is_set()
    await waiter.__aexit__(None, None, None)


@pytest.mark.thorough
async def test_a_waiter_whose_lease_has_ended_joins_again(client: Client) -> None:
    async with client.lock("door") as holder:
        waiter = client.lock("door")
        waiting = asyncio.create_task(waiter.__aenter__())
        await queued(client, 2)
        (lease,) = (kv.lease for kv in await client.get(prefix="door/") if kv.key != holder.key)
        await client.lease_revoke(lease)
    await waiting
    assert await client.txn([waiter.guard])
    await waiter.__aexit__(None, None, None)


@pytest.mark.thorough
async def test_a_compaction_ends_a_wait_without_reporting_a_deletion(client: Client) -> None:
    old = await client.put("a", "1")
    await client.put("a", "2")
    await client.compact((await client.put("a", "3")).revision)
    assert not await lock_queue.wait_for_change(driver_of(client), b"a", after=old.revision)


@pytest.mark.thorough
async def test_holder_and_waiter_survive_a_compaction_of_their_watches(
    client: Client, loopback: Loopback
) -> None:
    async with lost(), client.election("door", "0", ttl_s=3600) as holder:
        waiting = asyncio.create_task(take(client))
        await queued(client, 2)
        async with loopback.watches_held():
            await holder.proclaim("1")
            await client.compact((await client.put("a", "1")).revision)
        await until(lambda: loopback.compactions_reported >= 2, what="the watch has ended")
        await queued(client, 2)
        assert not holder.lost.is_set()
        assert not waiting.done()
        async with loopback.watches_held():
            await client.delete(holder.key)
            await client.compact((await client.put("a", "2")).revision)
        await holder.lost.wait()
        assert await waiting > holder.token


@pytest.mark.thorough
async def test_wrong_use_is_explained(client: Client) -> None:
    await client.put("config/colour", "blue")
    with pytest.raises(errors.Refused, match="'config/colour' has no lease"):
        await client.lock("config").__aenter__()
    with pytest.raises(ValueError, match="needs a name"):
        client.lock("")
    lock = client.lock("door")
    with pytest.raises(RuntimeError, match="has not been acquired"):
        _ = lock.guard
    async with lock:
        with pytest.raises(RuntimeError, match="is in use"):
            await lock.__aenter__()
        assert await client.txn([lock.guard])
    assert (await client.leases()).ids == ()


async def test_observers_follow_the_leader_and_its_value(client: Client) -> None:
    leaders = client.election("door").observe()

    async def value() -> bytes | None:
        leader = await anext(leaders)
        return None if leader is None else leader.value

    assert await value() is None
    second = client.election("door", "bob")
    async with client.election("door", "ann") as first:
        assert await value() == b"ann"
        elected = asyncio.create_task(second.__aenter__())
        await queued(client, 2)
        await first.proclaim("ann is ready")
        assert await value() == b"ann is ready"
    assert await value() == b"bob"
    with pytest.raises(errors.LockLost):
        await first.proclaim("too late")
    await elected
    await second.__aexit__(None, None, None)
    assert await value() is None


@pytest.mark.thorough
async def test_a_blocked_loop_does_not_delay_the_signal(client: Client) -> None:
    loop = asyncio.get_running_loop()
    async with client.lock("door", ttl_s=600) as lock, client.lease(600) as lease:
        later_s = loop.time() + 600
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(loop, "time", lambda: later_s)
            assert lock.lost.is_set()
            assert lease.lost.is_set()


def test_a_deadline_in_the_past_sets_the_signal_under_uvloop() -> None:
    async def is_set() -> bool:
        signal = LostSignal()
        signal.set_at(asyncio.get_running_loop().time() - 1)  # as after a slow renewal
        return signal.is_set()

    with asyncio.Runner(loop_factory=pytest.importorskip("uvloop").new_event_loop) as runner:
        assert runner.run(is_set())


@pytest.mark.thorough
async def test_a_shared_lease_is_not_entered_twice(client: Client) -> None:
    lease = client.lease(600)
    first, second = await asyncio.gather(
        lease.__aenter__(), lease.__aenter__(), return_exceptions=True
    )
    assert first == lease
    assert type(second) is RuntimeError
    await lease.__aexit__(None, None, None)
    async with lease:
        assert (await client.leases()).ids == (lease.id,)


@pytest.mark.slow
async def test_a_lease_that_was_requested_during_an_outage_does_not_begin_as_lost(
    client: Client, loopback: Loopback
) -> None:
    def set_deaf(*, is_deaf: bool) -> None:
        for node in loopback.nodes:
            node.deaf = is_deaf

    async with client.lease(1) as shortest:
        ttl_s = shortest.ttl_s
    set_deaf(is_deaf=True)
    asyncio.get_running_loop().call_later(ttl_s, lambda: set_deaf(is_deaf=False))
    async with client.lease(ttl_s) as lease:
        assert not lease.lost.is_set()
