"""Users and roles are stored in the cluster, hidden from clients. All gateways agree."""

from __future__ import annotations

import pytest

from client.gateway.harness import TIMEOUT_MS, running
from dwcp import errors
from dwcp.gateway.account_store import HIDDEN, KEY, open_accounts, visible
from dwcp.gateway.accounts import ROOT, Accounts, Permission, User
from dwcp.wire.operations import (
    Compare,
    DeleteRangeRequest,
    DeleteRangeResponse,
    PutRequest,
    RangeRequest,
    RangeResponse,
    TxnRequest,
)
from replica.wait import in_loop, until


def accounts(*permissions: Permission) -> Accounts:
    return Accounts(users={"ann": User("", ("web",))}, roles={"web": permissions})


@pytest.mark.parametrize(
    ("operation", "permissions", "allowed"),
    [
        (RangeRequest(b"b"), [(b"a", b"c")], True),
        (RangeRequest(b"c"), [(b"a", b"c")], False),
        (RangeRequest(b"a", b"d"), [(b"a", b"c"), (b"b", b"d")], True),
        (RangeRequest(b"a", b"d"), [(b"a", b"b"), (b"c", b"d")], False),
        (RangeRequest(b"a", b"\0"), [(b"a", b"z")], False),
        (RangeRequest(b"a", b"\0"), [(b"", b"\0")], True),
        (RangeRequest(b"a"), [(b"a", b"")], True),
        (RangeRequest(b"a\0"), [(b"a", b"")], False),
        (PutRequest(b"a"), [(b"a", b"")], False),
        (TxnRequest(failure=(DeleteRangeRequest(b"a"),)), [(b"a", b"")], False),
    ],
)
def test_what_a_role_allows(
    operation: RangeRequest, permissions: list[tuple[bytes, bytes]], allowed: bool
) -> None:
    """All of these are read permissions."""
    found = accounts(*(Permission(key, end, read=True) for key, end in permissions))
    if allowed:
        found.check("ann", operation)
    else:
        with pytest.raises(errors.Refused, match="permission denied"):
            found.check("ann", operation)
    with pytest.raises(errors.Refused):
        found.check("bob", operation)


@in_loop
async def test_a_change_reaches_every_gateway() -> None:
    async with (
        running(accounts=True) as found,
        open_accounts(found.client, TIMEOUT_MS, b"x") as other,
    ):
        one = found.backend.accounts
        assert one is not None
        await one.known()
        await one.change(lambda now: now.add_user(ROOT, "hash"))
        await other.change(lambda now: now.grant_role(ROOT, ROOT))
        await one.change(Accounts.enable)
        await until(lambda: other.accounts.enabled, what="the other gateway asks for users too")
        assert other.accounts == one.accounts
        with pytest.raises(errors.Refused, match="user name is empty"):
            other.user_of("", "")


@in_loop
async def test_etcds_clients_never_reach_the_accounts() -> None:
    async with running(accounts=True) as found:
        assert found.backend.accounts is not None
        await found.backend.accounts.change(lambda now: now.add_user("ann", "hash"))
        await found.client.put("a", "x")
        _, every = await found.backend.ask(RangeRequest(b"\0", b"\0"), RangeResponse)
        assert [kv.key for kv in every.kvs] == [b"a"]
        _, gone = await found.backend.ask(DeleteRangeRequest(b"\0", b"\0"), DeleteRangeResponse)
        assert gone.deleted == 1
        for operation in (RangeRequest(KEY), PutRequest(KEY), DeleteRangeRequest(KEY)):
            with pytest.raises(errors.Refused, match="reserved"):
                await found.backend.ask(operation, object)
        async with found.backend.watch(b"", b"\0", start_revision=2) as watch:
            news = await anext(aiter(watch))
            assert [event.kv.key for event in news.events] == [b"a"]
        assert await found.client.get(KEY) is not None


def test_transactions_are_looked_through() -> None:
    inner = TxnRequest((Compare(b"\0", range_end=b"\0"),), (RangeRequest(b"\0", b"\0"),))
    seen = visible(TxnRequest((), (inner, PutRequest(b"a")), ()))
    wanted = TxnRequest((Compare(b"\0", range_end=HIDDEN),), (RangeRequest(b"\0", HIDDEN),))
    assert seen == TxnRequest((), (wanted, PutRequest(b"a")), ())
    with pytest.raises(errors.Refused):
        visible(TxnRequest((), (), (TxnRequest((Compare(KEY),)),)))
