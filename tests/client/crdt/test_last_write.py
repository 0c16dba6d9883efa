"""Timestamps choose among concurrent writes, from cluster version 2 on."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dwcp.crdt import Custom, Document, Resolutions, Strategies, show
from dwcp.crdt.history import answer_of
from dwcp.crdt.objects import Register
from support.crdt.people import Members, rules, signers

DEVICE, OPERATOR = signers(2)


def replica(members: Members, now_ms: int) -> Document:
    return Document("host", replace(rules(members), now_ms=lambda: now_ms))


def after_the_device_returns(members: Members, device_ms: int = 1000) -> Document:
    """The operator's copy. The operator wrote once at 2000 ms, and the offline device twice."""
    device = replica(members, device_ms)
    for value in ("idle", "run"):
        with device.edit(DEVICE, epoch=0) as edit:
            edit.set("wanted", value)
    operator = replica(members, 2000)
    with operator.edit(OPERATOR, epoch=0) as edit:
        edit.set("wanted", "stop")
    for operation in device.operations():
        operator.receive(operation)
    return operator


@pytest.mark.parametrize("compactions", [0, 1, 2])
def test_the_later_write_wins_once_the_version_has_risen(compactions: int) -> None:
    members = Members(version=1)
    host = after_the_device_returns(members)
    for _ in range(compactions):
        host.collect(host.heads)
    assert host.view() == {"wanted": "run"}
    image = host.image_input(host.heads).image()
    members.version = 2
    assert host.view() == {"wanted": "stop"}
    assert show(host, Resolutions(), 0) == {"wanted": "stop"}
    assert host.image_input(host.heads).image() == image


def test_a_write_replaces_a_value_from_the_future_that_it_has_seen() -> None:
    host = after_the_device_returns(Members(), device_ms=10**12)
    assert host.view() == {"wanted": "run"}
    with host.edit(OPERATOR, epoch=0) as edit:
        edit.set("wanted", "stop")
    assert Document.restore(host.dump(), rules()).view() == {"wanted": "stop"}


def test_a_custom_strategy_runs_again_when_the_order_changes() -> None:
    members = Members(version=1)
    host = after_the_device_returns(members)
    resolutions = Resolutions(Strategies(Custom("last", lambda values: values[-1])))
    for strategy, conflict in resolutions.due(host):
        resolutions.remember(strategy, conflict, answer_of(strategy, conflict))
    members.version = 2
    assert show(host, resolutions, 0) == {"wanted": "stop"}


@pytest.mark.parametrize(("version", "kept"), [(1, 10), (2, 2)])
def test_an_image_keeps_few_large_values_that_were_replaced(version: int, kept: int) -> None:
    host = replica(Members(version=version), 1000)
    for report in range(10):
        with host.edit(DEVICE, epoch=0) as edit:
            edit.set("status", str(report) * 2000)
    host.collect(host.heads)
    register = host.find("status", "lww")
    assert isinstance(register, Register)
    assert [value[0] for value, _ in register.history.values()] == list("0123456789"[-kept:])
