"""What a member that hangs or lies may cost a replica that fetches entries."""

from __future__ import annotations

import msgspec
import pytest

from dwcp.wire.epochs import History
from dwcp.wire.peer import Entries, Header
from dwcp.wire.records import scope_of
from dwcp_replica.core import catchup
from dwcp_replica.sim.crypto import HashVerifier
from replica.core.conversation import Conversation
from replica.core.test_catchup_window import BEHIND, LIAR, final_run


def left_behind(entries: int) -> Conversation:
    """A cluster in which BEHIND has missed all entries."""
    talk = Conversation(timeout_ms=2000)
    talk.isolate(BEHIND)
    for number in range(entries):
        talk.submit(0, "k", str(number))
        talk.deliver()
    return talk


def end_epoch(talk: Conversation) -> None:
    """The others enter the next epoch without BEHIND."""
    talk.alarm(1)
    talk.alarm(2)
    talk.wait(1000)
    assert talk.replicas[1].standing().epoch == 1


def invented(talk: Conversation, after: Header, count: int) -> tuple[Header, ...]:
    """A chain of headers that the first primary has signed, and nobody has voted for."""
    scope, headers = scope_of(talk.genesis, talk.genesis), [after]
    for _ in range(count):
        header = Header(0, 1, headers[-1].index + 1, bytes(32), headers[-1].hash(), bytes(64))
        sig = talk.signers[LIAR].sign(header.signing_bytes(scope))
        headers.append(msgspec.structs.replace(header, sig=sig))
    return tuple(headers[1:])


def test_invented_headers_are_refused_without_checking_their_signatures(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    talk = left_behind(2)
    run = final_run(talk)
    links = invented(talk, run.entries[-1].header, 1000)
    end_epoch(talk)
    checked, verify = [], HashVerifier.verify

    def counting(verifier: HashVerifier, key: bytes, message: bytes, sig: bytes) -> bool:
        checked.append(sig)
        return verify(verifier, key, message, sig)

    monkeypatch.setattr(HashVerifier, "verify", counting)
    entries = Entries(run.entries, links, run.certificate, ())
    assert catchup.chain_fault(talk.replicas[BEHIND]._core, entries) == "certificate-entry"
    assert talk.replicas[1]._keeper.past.fault(History(0, run.entries, links, None)) == "start"
    assert len(checked) < 10
