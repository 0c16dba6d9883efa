"""A replica that has just started, and that the others are slow to connect to."""

from __future__ import annotations

import pytest

from dwcp_replica.consensus.effects import Submit
from support.consensus.conversation import Conversation


def restarted(late_ms: int) -> Conversation:
    """Replica 3 restarts, and receives nothing for `late_ms` while a client's request waits."""
    talk = Conversation(timeout_ms=400)
    talk.submit(0, "a", "1")
    talk.wait(300)
    talk.crash(3)
    talk.restart(3)
    talk.cut = {(other, 3) for other in range(3)}
    request = talk.submit(0, "b", "2")
    talk.feed(3, Submit(request))
    talk.wait(late_ms)
    talk.cut.clear()
    return talk


@pytest.mark.parametrize("late_ms", [300, 500, 650])
def test_a_restarted_member_waits_for_connections_before_it_suspects_the_primary(
    late_ms: int,
) -> None:
    """Otherwise it would stop voting in this view, and could rejoin only after a view change."""
    talk = restarted(late_ms)
    talk.wait(3000)
    assert [replica.status().view for replica in talk.replicas] == [1] * 4
    assert talk.values(3)[-1] == b"2"


def test_a_restarted_member_suspects_a_primary_that_never_connects() -> None:
    talk = restarted(1500)
    assert talk.replicas[3].status().view > 1
