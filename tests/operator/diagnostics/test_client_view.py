"""A client's status calls unknown what it cannot know, and one member cannot change it."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from dwcp_operator.diagnostics.client_view import status_of
from dwcp_operator.plan.observation import EvidenceSeen, Report, RequestResult
from support.store.driver import GENESIS

NAMES = [member.name for member in GENESIS.members]
HONEST = Report(
    epoch=0,
    view=1,
    active=True,
    primary=NAMES[1],
    mode="Internet",
    final_index=9,
    applied_index=9,
    stable_checkpoint=0,
    stable_state="",
    ready=True,
    mute=None,
    evidence=(),
    seen_at="2026-01-01T00:00:00Z",
)
SUCCESS = RequestResult()


def status(*first: Report | str, request: RequestResult | None = SUCCESS) -> dict[str, Any]:
    answers = dict(zip(NAMES, [*first, *[HONEST] * 4], strict=False))
    tree = status_of(GENESIS, GENESIS, answers, request)
    return tree | {one["type"]: one["status"] for one in tree["conditions"]}


def test_a_liar_chooses_neither_the_leader_nor_who_is_faulty() -> None:
    accusation = (EvidenceSeen(NAMES[2], "equivocation", 1, 1),) * 2
    lie = replace(HONEST, view=99, primary=NAMES[0], final_index=10**9, evidence=accusation)
    tree = status(replace(lie, mode="Datacenter"))
    assert (tree["leader"], tree["term"], tree["mode"]) == (NAMES[1], 1, "Internet")
    assert (tree["Available"], tree["ByzantineFault"]) == ("True", "Unknown")
    assert [member["lag"] for member in tree["members"]] == [0] * 4


def test_a_silent_member_is_not_called_stopped() -> None:
    tree = status("no answer")
    assert (tree["members"][0]["role"], tree["members"][0]["ready"]) == ("unknown", None)
    assert (tree["summary"], tree["Available"]) == ("3 of 4 members answer", "True")
    assert tree["Degraded"] == tree["QuorumAtRisk"] == "Unknown"


def test_a_client_that_is_cut_off_or_revoked_does_not_blame_the_cluster() -> None:
    revoked = RequestResult("the key was revoked", was_sent=False)
    electing = replace(HONEST, active=False)
    halves = [status("a", "b", one, one, request=None) for one in (HONEST, electing)]
    for tree in (*halves, status(*"abcd"), status(request=revoked)):
        assert tree["Available"] == tree["summary"] == "Unknown"


def test_what_the_members_show_is_not_in_doubt() -> None:
    idle = replace(HONEST, ready=False)
    assert status(idle, idle, request=None)["Available"] == "False"
    assert status(request=RequestResult("no answer"))["Available"] == "False"
    assert status()["summary"] == "Healthy"
