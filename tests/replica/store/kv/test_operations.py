"""What follows from an operation's row in the table."""

from __future__ import annotations

from dataclasses import replace

import pytest
from msgspec import structs

from dwcp.wire.envelope import decode_body
from dwcp.wire.operations import StatusRequest, StatusResponse
from dwcp_replica.store.kv.operations import OPERATIONS
from support.store.driver import GENESIS
from support.store.failing import Log


def test_an_operation_is_unknown_before_its_cluster_version(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    later = GENESIS.version + 1
    monkeypatch.setitem(OPERATIONS, StatusRequest, replace(OPERATIONS[StatusRequest], since=later))
    log = Log()
    sent = log.signed(StatusRequest())
    assert log.store.check(sent, decode_body(sent.body)) is not None
    unknown = structs.replace(sent, body=sent.body.replace(b"status", b"future"))
    new_code, old_code = log.apply(sent, unknown)
    assert structs.replace(new_code, request=old_code.request) == old_code
    log.store.enter(structs.replace(GENESIS, version=later))
    assert isinstance(log.run(StatusRequest())[0], StatusResponse)
