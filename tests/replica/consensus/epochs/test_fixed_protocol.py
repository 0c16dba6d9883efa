"""A forced protocol stays until it is released. Raft returns only after its cool-down."""

from __future__ import annotations

import msgspec
import pytest

from dwcp.wire.records import EpochRecord, ModePolicy, Protocol
from dwcp_replica.consensus.epochs import epoch_switch
from dwcp_replica.consensus.epochs.cooldown import FIRST_MS, NORMAL_MS, Cooldown
from dwcp_replica.consensus.epochs.protocol_choice import ProtocolChoice, fixed_protocol
from support.consensus.conversation import Conversation

SAME = [0, 1, 2, 3]


def present(talk: Conversation, member: int = 0) -> EpochRecord:
    record = talk.replicas[member].status().record
    assert record is not None
    return record


def agreed_protocol(talk: Conversation) -> tuple[int, str, str | None]:
    """The epoch, protocol and forced protocol, which must be the same on all members."""
    states = {(r.epoch, r.protocol, r.forced) for r in (present(talk, m) for m in SAME)}
    assert len(states) == 1
    return states.pop()


@pytest.mark.slow
@pytest.mark.parametrize("initial", ["pbft", "raft"])
@pytest.mark.parametrize("forced", ["pbft", "raft"])
def test_a_forced_protocol_is_held_until_released(initial: Protocol, forced: Protocol) -> None:
    """The predecessor project lost a forced mode at the next detection."""
    talk = Conversation(protocol=initial)
    talk.order(SAME, protocol=forced, hold="force")
    talk.wait(300)
    assert agreed_protocol(talk) == (1, forced, forced)
    talk.wait(2 * NORMAL_MS)
    assert agreed_protocol(talk) == (1, forced, forced), "nothing goes back by itself"
    talk.order(SAME)
    talk.wait(300)
    assert agreed_protocol(talk) == (2, forced, forced), "a refresh keeps what is held"
    for member in SAME:
        talk.crash(member)
        talk.restart(member)
    talk.wait(2 * NORMAL_MS)
    assert agreed_protocol(talk) == (2, forced, forced), "nor does a restart"
    talk.order(SAME, hold="release")
    talk.wait(2 * NORMAL_MS)
    assert agreed_protocol(talk)[1:] == (initial, None), "the initial protocol returns"


@pytest.mark.slow
def test_raft_returns_after_a_cool_down_that_doubles_with_each_fail_over() -> None:
    talk = Conversation(protocol="raft")
    epoch = 0
    for turn, wait_ms in enumerate((FIRST_MS, 2 * FIRST_MS, 4 * FIRST_MS)):
        talk.alarm(1)
        talk.alarm(2)
        talk.wait(500)
        epoch += 1
        assert agreed_protocol(talk) == (epoch, "pbft", None)
        talk.wait(wait_ms - 2000)
        assert agreed_protocol(talk) == (epoch, "pbft", None), f"turn {turn}: too early"
        talk.wait(3000)
        epoch += 1
        assert agreed_protocol(talk) == (epoch, "raft", None), f"turn {turn}: not back"


def test_an_order_ignores_the_cool_down() -> None:
    talk = Conversation(protocol="raft")
    talk.alarm(1)
    talk.alarm(2)
    talk.wait(500)
    talk.order(SAME, protocol="raft")
    talk.wait(300)
    assert agreed_protocol(talk) == (2, "raft", None)


def test_the_forced_protocol_returns_after_a_fail_over() -> None:
    talk = Conversation(protocol="pbft")
    talk.order(SAME, protocol="raft", hold="force")
    talk.wait(300)
    talk.alarm(1)
    talk.alarm(2)
    talk.wait(500)
    assert agreed_protocol(talk) == (2, "pbft", "raft")
    talk.wait(FIRST_MS + 1000)
    assert agreed_protocol(talk) == (3, "raft", "raft")


def test_members_cannot_switch_away_from_a_forced_protocol() -> None:
    talk = Conversation(protocol="raft")
    talk.order(SAME, protocol="raft", hold="force")
    talk.wait(300)
    for member in (1, 2, 3):
        core = talk.replicas[member]._core

        epoch_switch.request(core, "pbft")
    talk.wait(2000)
    assert agreed_protocol(talk) == (1, "raft", "raft")


def test_with_mode_detection_only_a_forced_protocol_is_fixed() -> None:
    talk = Conversation(protocol="raft")
    record = talk.genesis
    measured = msgspec.structs.replace(
        record,
        encoded_settings=msgspec.structs.replace(
            record.settings, modes=ModePolicy(detect=True)
        ).encoded(),
    )
    assert fixed_protocol(record, record) == "raft"
    assert fixed_protocol(measured, measured) is None
    held = msgspec.structs.replace(measured, forced="pbft")
    assert fixed_protocol(measured, held) == "pbft"


def test_a_restart_restores_the_cool_down_from_the_epoch_records() -> None:
    genesis = Conversation(protocol="raft").genesis
    chain = [genesis]
    for protocol in ("pbft", "raft", "pbft"):
        chain.append(msgspec.structs.replace(chain[-1], protocol=protocol))
    choice = ProtocolChoice(genesis)
    choice.resume(chain[:1], 1000)
    assert choice.cooldown == Cooldown()
    choice.resume(chain, 1000)
    assert choice.cooldown == Cooldown(1000, 2)
    assert not choice.cooldown.allows(1000 + FIRST_MS)
