"""Permissions as written in the resource, stored in the log, and shown in the status."""

from __future__ import annotations

import pytest

from dwcp.client import Client
from dwcp.errors import BadCluster
from dwcp.wire.operations import Access, Grant
from dwcp_operator.cluster.rights import (
    RECHECK_S,
    RETRY_S,
    AccessError,
    ClientRoster,
    RightsReconciler,
    administrator,
    describe_rights,
    rights_of,
    wanted_rights,
)
from dwcp_operator.resource.access import ClientAccess
from support.kube.subjects import subject


def entry(**fields: object) -> ClientAccess:
    return ClientAccess.model_validate({"client": "app", **fields})


def test_prefixes_become_grants() -> None:
    access = rights_of(entry(read=["a/", "b"], write=["a/"]))
    assert access == Access(
        grants=(
            Grant(b"a/", b"a0", read=True, write=True),
            Grant(b"b", b"c", read=True),
        )
    )
    assert rights_of(entry(read=[""])) == Access(grants=(Grant(b"", b"\0", read=True),))
    assert rights_of(entry(admin=True)) == Access(admin=True)


def test_a_client_without_an_entry_has_all_rights_and_an_empty_entry_gives_none() -> None:
    assert wanted_rights(["app", "web"], [entry()]) == {"app": Access(), "web": None}


@pytest.mark.parametrize(
    ("access", "words"),
    [
        (None, "everything"),
        (Access(), "nothing"),
        (rights_of(entry(admin=True, read=["a/"], write=["a/"])), "administer; read and write a/*"),
        (rights_of(entry(read=["", "b"])), "read *; read b*"),
        (Access(grants=(Grant(b"k", write=True),)), "write k"),
        (Access(grants=(Grant(b"a", b"c", read=True),)), "read [a, c)"),
    ],
)
def test_the_status_describes_rights_in_words(access: Access | None, words: str) -> None:
    assert describe_rights(access) == words


async def test_a_failure_to_read_rights_is_retried_after_a_delay() -> None:
    clock = [100.0]
    reconciler = RightsReconciler(lambda: clock[0])
    app = ClientRoster({"app": b"k" * 32}, frozenset({"app"}))
    assert reconciler.is_due({"app": None}, app)

    def connect(_: str) -> Client:
        raise BadCluster("nobody answers")

    with pytest.raises(AccessError, match="nobody answers"):
        await reconciler.apply({"app": None}, app, connect)
    assert not reconciler.is_due({"app": None}, app)
    clock[0] += RETRY_S
    assert reconciler.is_due({"app": None}, app)
    assert reconciler.status is None
    assert RECHECK_S > RETRY_S


async def test_rights_are_not_read_before_any_client_has_joined() -> None:
    """All keys are new. The first client in an epoch is unrestricted, and sets up the rest then."""
    reconciler, new = RightsReconciler(lambda: 1.0), ClientRoster({"app": b"k" * 32}, frozenset())

    def connect(_: str) -> Client:
        raise AssertionError("nobody could answer")

    assert not reconciler.has_applied({"app": None})
    assert await reconciler.apply({"app": None}, new, connect) == ()
    assert reconciler.has_applied({"app": None})
    there = ClientRoster(new.keys, frozenset({"app"}))
    assert reconciler.is_due({"app": None}, there), "it has come: the log is asked"


def test_the_first_client_with_admin_rights_is_the_administrator() -> None:
    access = [{"client": "app", "read": [""]}]
    assert administrator(subject(clients=["app", "web"], access=access).cluster.spec) == "web"
    assert administrator(subject(clients=["app", "web"]).cluster.spec) == "app"
