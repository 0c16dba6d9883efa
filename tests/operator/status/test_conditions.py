"""The conditions and the summary that follow from what the members report."""

from dataclasses import replace
from pathlib import Path
from typing import get_args

import pytest

from dwcp_operator.plan.agreement import agreement
from dwcp_operator.plan.inconsistency import InconsistencyReason
from dwcp_operator.plan.observation import (
    CauseReason,
    Desired,
    EvidenceSeen,
    GenesisHeld,
    MemberObserved,
    NodeState,
    Observed,
    Report,
    RequestResult,
    Rolling,
    SiteRule,
    Volume,
)
from dwcp_operator.plan.steps import (
    ChangeKey,
    CreateGenesis,
    EnsureKeys,
    GrowVolume,
    InviteMember,
    PlanStep,
    ReportForeignVolume,
    ReportLostVolume,
    ReportRollFailed,
    ReportStopped,
    RollMember,
    ServeBackup,
    StartMember,
    StopMember,
    WaitFor,
    WaitReason,
)
from dwcp_operator.resource.cluster import ClusterStatus, ConditionType, StatusCondition
from dwcp_operator.status.cluster_status import cluster_status
from dwcp_operator.status.conditions import conditions, spread_level
from dwcp_operator.status.impairments import ImpairmentReason
from dwcp_operator.status.limits import LimitReason
from dwcp_operator.status.situation import Situation, situation
from dwcp_operator.status.summary import summary
from dwcp_operator.status.verdict import Reason
from dwcp_protocol.messages.records import ModePolicy
from dwcp_protocol.messages.status import DiskView, StoreView
from support.kube.reports import healthy_report

NAMES = tuple(f"demo-{i}" for i in range(4))
DESIRED = Desired(cluster="demo", members=NAMES)
THEN = "2026-01-01T00:00:00Z"
NOW = "2026-01-01T00:00:10Z"
GENESIS = GenesisHeld(
    hash=b"g" * 32, identities=dict.fromkeys(NAMES, b"k"), signed=frozenset(NAMES), published=True
)


def report(**changes: object) -> Report:
    base = healthy_report(
        final_index=120, applied_index=120, stable_checkpoint=100, stable_state="aa", seen_at=NOW
    )
    return replace(base, **changes)  # type: ignore[arg-type]


def observed(*reports: Report | None, begun: bool = True) -> Observed:
    return Observed(
        keys=True,
        genesis=GENESIS if begun else None,
        request=RequestResult(),
        members=tuple(
            MemberObserved(
                name=name,
                volume=Volume.PRESENT,
                running=member_report is not None,
                endpoint=f"http://{name}",
                report=member_report,
            )
            for name, member_report in zip(NAMES, reports, strict=True)
        ),
    )


def conditions_by_type(state: Situation) -> dict[str, StatusCondition]:
    return {condition.type: condition for condition in conditions(state, 3, (), NOW)}


def verdicts(observation: Observed, *steps: PlanStep) -> dict[str, tuple[str, str]]:
    """The status and the reason of each condition."""
    computed = conditions(situation(DESIRED, observation, steps), 3, (), NOW)
    assert tuple(condition.type for condition in computed) == get_args(ConditionType)[:-3], (
        "all but SitesIndependent, Ready and Stalled"
    )
    return {condition.type: (condition.status, condition.reason) for condition in computed}


def test_a_healthy_cluster_has_healthy_conditions() -> None:
    assert verdicts(observed(*[report()] * 4)) == {
        "Available": ("True", "RequestsSucceed"),
        "Progressing": ("False", "Settled"),
        "Degraded": ("False", "AllMembersReady"),
        "QuorumAtRisk": ("False", "SpareMembers"),
        "ByzantineFault": ("False", "NoEvidence"),
        "ZonesSpread": ("Unknown", "ZonesUnknown"),
        "NodesSpread": ("Unknown", "NodesUnknown"),
        "StoreFull": ("False", "HasSpace"),
        "LimitReached": ("False", "WithinLimits"),
        "Consistent": ("True", "NoContradiction"),
        "Impaired": ("False", "NotImpaired"),
        "VersionBehind": ("False", "VersionCurrent"),
    }


def test_a_lost_node_is_named_and_the_survivors_are_not_blamed() -> None:
    before = observed(None, None, *[report(ready=False, active=False)] * 2)
    lost = (
        replace(member, node="a", node_state=NodeState.NOT_READY) for member in before.members[:2]
    )
    state = situation(DESIRED, replace(before, members=(*lost, *before.members[2:])), ())
    assert summary(state) == "No quorum: 2 of 4 members are reachable"
    messages = {condition.type: condition.message for condition in conditions(state, 3, (), NOW)}
    assert messages["QuorumAtRisk"] == "2 of 4 members are reachable, and writes need 3"
    assert messages["Degraded"] == (
        "unreachable: demo-0 (node a is not ready), demo-1 (node a is not ready); "
        "running, but not voting now: demo-2, demo-3"
    )


def test_a_member_in_another_view_is_not_called_ready_or_healthy() -> None:
    state = situation(DESIRED, observed(report(), report(view=7), report(), report()), ())
    messages = {condition.type: condition.message for condition in conditions(state, 3, (), NOW)}
    assert messages["Available"].startswith("3 of 4 members vote")
    assert messages["Degraded"] == "running, but not voting now: demo-1"
    assert summary(state) == "3 of 4 members vote"

    status = cluster_status(state, generation=3, cluster_id=None, before=None, now=NOW)
    assert status.ready == "3/4"
    assert status.members[1].ready is False
    assert verdicts(state.observed)["Degraded"] == ("False", "MembersRejoining")

    late = tuple(replace(member, failing_for_ms=10_000) for member in state.observed.members)
    assert verdicts(replace(state.observed, members=late))["Degraded"] == (
        "True",
        "MembersNotReady",
    )


def test_the_store_is_full_or_nearly_full_if_more_than_f_members_say_so() -> None:
    full, nearly = (
        report(store=StoreView(99, data_bytes, 100, full=data_bytes > 90, compact_revision=0))
        for data_bytes in (95, 76)
    )
    low = replace(report(), disk=DiskView(is_low=True))
    history = StoreView(80, 1, 100, full=False, compact_revision=0)
    retained = StoreView(80, 1, 100, full=False, compact_revision=0, retained_bytes=79)
    for reports, verdict in (
        ((report(store=history),) * 4, ("False", "HasSpace")),
        ((report(store=retained),) * 4, ("False", "NearlyFull")),
        ((full, report(), report(), report()), ("False", "HasSpace")),
        ((full, nearly, report(), report()), ("False", "NearlyFull")),
        ((full, full, full, report()), ("True", "NoSpace")),
        ((low, report(), report(), report()), ("False", "DiskLow")),
        ((low, low, full, full), ("True", "DiskLow")),
        ((full, None, None, None), ("Unknown", "NoAgreement")),
    ):
        assert verdicts(observed(*reports))["StoreFull"] == verdict


def test_one_member_can_neither_raise_nor_end_nor_hide_lasting_refusals() -> None:
    refusing = report(refusing=frozenset({"leases (client/web)"}))
    status = None
    shown = []
    for count in (1, 2, 1, 2, 3, 2, 3, 2, 1, 2):
        reports = [refusing] * count + [report()] * (4 - count)
        state = situation(DESIRED, observed(*reports), ())
        status = cluster_status(state, generation=3, cluster_id=None, before=status, now=NOW)
        (limit,) = (
            condition for condition in status.conditions if condition.type == "LimitReached"
        )
        shown.append((status.summary, limit.status, "leases (client/web)" in limit.message))

    healthy = ("Healthy", "False", False)
    limited = ("At a limit", "True", True)
    assert shown == [healthy] * 4 + [limited] * 4 + [healthy] * 2


@pytest.mark.parametrize(("site", "shown"), [("paris", "True"), ("east-paris", "False")])
def test_a_site_shows_only_its_own_refusals(site: str, shown: str) -> None:
    desired = replace(DESIRED, site=SiteRule("paris", (), has_policy=True))
    names = frozenset({f"watches at a gateway (site/{site})", "leases (site/rome)"})
    state = situation(desired, observed(*[report(refusing=names)] * 4), ())
    status = cluster_status(state, generation=3, cluster_id=None, before=None, now=NOW)
    (limit,) = (condition for condition in status.conditions if condition.type == "LimitReached")
    assert limit.status == shown
    assert "rome" not in limit.message


def test_the_alarm_corrupt_counts_if_more_than_f_members_report_it() -> None:
    alarmed = report(store=StoreView(2, 1, 100, full=False, compact_revision=0, corrupt=True))
    assert verdicts(observed(alarmed, report(), report(), report()))["Available"][0] == "True"
    observation = observed(alarmed, alarmed, report(), report())
    assert verdicts(observation)["Available"] == ("False", "RequestsFail")
    assert summary(situation(DESIRED, observation, ())) == "Requests fail"


def test_under_crash_trust_the_status_says_that_no_lies_are_tolerated() -> None:
    names = NAMES[:3]
    observation = observed(report(), report(), None, None)
    observation = replace(observation, members=observation.members[:3])
    desired = Desired(cluster="demo", members=names, trust="Crash")
    verdict = verdicts_of(desired, observation)
    assert verdict["Available"] == ("True", "RequestsSucceed")
    assert verdict["QuorumAtRisk"] == ("True", "NoSpareMember")
    assert verdict["ByzantineFault"] == ("False", "NoLiesTolerated")
    by_type = conditions_by_type(situation(desired, observation, ()))
    assert "no lies are tolerated" in by_type["ByzantineFault"].message


def test_with_one_member_down_the_cluster_is_available_and_degraded() -> None:
    steps = (WaitFor(WaitReason.BACK_OFF, ("demo-3",)),)
    verdict = verdicts(observed(report(), report(), report(), None), *steps)
    assert verdict["Available"] == ("True", "RequestsSucceed")
    assert verdict["Progressing"] == ("True", "BackingOff")
    assert verdict["Degraded"] == ("True", "MembersNotReady")
    assert verdict["QuorumAtRisk"] == ("True", "NoSpareMember")


def test_with_two_members_down_the_quorum_is_lost() -> None:
    verdict = verdicts(observed(report(), report(), None, None), StartMember("demo-2"))
    assert verdict["Available"] == ("False", "QuorumLost")
    assert verdict["QuorumAtRisk"] == ("True", "QuorumLost")
    assert verdict["Progressing"] == ("True", "StartingMembers")


def test_without_reports_the_cluster_is_unavailable_and_its_mode_unknown() -> None:
    verdict = verdicts(observed(None, None, None, None))
    assert verdict["Available"] == ("False", "QuorumLost")


def test_before_the_genesis_nothing_is_degraded() -> None:
    verdict = verdicts(observed(*[None] * 4, begun=False))
    assert verdict["Available"] == ("False", "Bootstrapping")
    assert verdict["Degraded"] == ("False", "Bootstrapping")
    assert verdict["QuorumAtRisk"] == ("Unknown", "Bootstrapping")


def test_a_member_that_never_comes_up_is_named() -> None:
    starting = observed(*[None] * 4, begun=False)
    slow = replace(starting.members[2], running=True, unready_for_ms=300_000)
    late = replace(starting, members=(*starting.members[:2], slow, starting.members[3]))
    computed = conditions(situation(DESIRED, late, ()), 3, (), NOW)
    (degraded,) = [condition for condition in computed if condition.type == "Degraded"]
    assert (degraded.status, degraded.reason) == ("True", "MembersNotReady")
    assert degraded.message.startswith("demo-2 did not come up")

    waiting = replace(slow, identity=b"k")
    waits = replace(starting, members=(*starting.members[:2], waiting, starting.members[3]))
    assert verdicts(waits)["Degraded"] == ("False", "Bootstrapping"), "it waits for the others"


def test_one_liar_cannot_change_the_reported_view_primary_or_mode() -> None:
    lie = report(view=9, primary="demo-3", epoch=4, final_index=10**9, mode="Datacenter")
    honest = {name: report() for name in NAMES[:3]}
    agreed = agreement(honest | {"demo-3": lie}, NAMES, "Byzantine")
    assert agreed.epoch == 0
    assert agreed.view == 1
    assert agreed.primary == "demo-0"
    assert agreed.mode == "Internet"
    assert agreed.final_index == 120

    verdict = verdicts(observed(report(), report(), report(), lie))
    assert verdict["Available"] == ("True", "RequestsSucceed")
    assert verdict["QuorumAtRisk"] == ("True", "NoSpareMember")


def test_one_report_agrees_on_nothing() -> None:
    agreed = agreement({"demo-0": report()}, NAMES, "Byzantine")
    assert (agreed.epoch, agreed.view, agreed.primary, agreed.mode) == (None, None, None, None)


def test_the_newer_view_counts_when_both_have_enough_reports() -> None:
    old = report()
    new = report(view=2, primary="demo-1")
    agreed = agreement(dict(zip(NAMES, (old, old, new, new), strict=True)), NAMES, "Byzantine")
    assert (agreed.view, agreed.primary) == (2, "demo-1")


def test_no_view_is_reported_during_a_view_change() -> None:
    agreed = agreement({name: report(active=False) for name in NAMES}, NAMES, "Byzantine")
    assert agreed.view is None
    assert agreed.epoch == 0


EQUIVOCATION = EvidenceSeen("demo-1", "equivocation", 3, 12)


def test_evidence_of_f_plus_one_members_is_believed() -> None:
    witness = report(evidence=(EQUIVOCATION,))
    observation = observed(witness, report(), witness, report())
    assert verdicts(observation)["ByzantineFault"] == ("True", "EvidenceAgreed")
    # A known liar does not count as a spare member.
    assert verdicts(observation)["QuorumAtRisk"] == ("True", "NoSpareMember")
    by_type = conditions_by_type(situation(DESIRED, observation, ()))
    assert by_type["ByzantineFault"].message.startswith("demo-1: equivocation (term 3, index 12)")


def test_the_status_says_when_more_members_are_convicted_than_may_lie() -> None:
    witness = report(evidence=(EQUIVOCATION, EvidenceSeen("demo-3", "equivocation", 3, 12)))
    observation = observed(witness, report(), witness, report())
    message = conditions_by_type(situation(DESIRED, observation, ()))["ByzantineFault"].message
    assert message.startswith("more members are convicted than the cluster tolerates (2 of 4)")


def test_evidence_of_one_member_is_a_claim() -> None:
    observation = observed(report(evidence=(EQUIVOCATION,)), report(), report(), report())
    assert verdicts(observation)["ByzantineFault"] == ("Unknown", "EvidenceClaimed")


def test_a_dispute_names_the_member_and_the_client_but_convicts_nobody() -> None:
    witness = report(disputes={"demo-1": ("client/web",)})
    liar = report(disputes={"demo-1": ("client/innocent",) * 2}, evidence=(EQUIVOCATION,))
    state = situation(DESIRED, observed(witness, report(), witness, liar), ())
    fault = conditions_by_type(state)["ByzantineFault"]
    assert (fault.status, fault.reason) == ("Unknown", "AnswersDisputed")
    assert "demo-1 gave false answers, according to client/web. This is not proven" in fault.message
    assert summary(state) == "Answers disputed"
    assert state.agreed.good == set(NAMES)


def test_one_member_cannot_invent_a_dispute() -> None:
    observation = observed(
        report(disputes={"demo-1": ("client/web",)}), report(), report(), report()
    )
    assert verdicts(observation)["ByzantineFault"] == ("False", "NoEvidence")


def test_a_hostile_site_cannot_raise_a_dispute_without_being_named() -> None:
    """Its client tells only one honest member, and its own member blames other sites."""
    witness = report(disputes={"demo-1": ("site/hostile",)})
    liar = report(disputes={"demo-1": ("site/a", "site/b", "site/c")})
    observation = observed(witness, report(), report(), liar)
    assert verdicts(observation)["ByzantineFault"] == ("False", "NoEvidence")


def test_a_dispute_stays_if_other_accusers_crowd_the_true_one_out() -> None:
    first = report(disputes={"demo-1": ("client/a", "client/b", "client/c")})
    second = report(disputes={"demo-1": ("client/d", "client/e", "client/f")})
    third = report(disputes={"demo-1": ("client/web",)})
    state = situation(DESIRED, observed(first, report(), second, third), ())
    assert state.agreed.disputed == {"demo-1": "several clients"}


def test_the_accused_is_no_witness_against_itself() -> None:
    """The accused member's own report does not count toward the f+1 reports against it."""
    witness = report(evidence=(EQUIVOCATION,))
    observation = observed(witness, witness, report(), report())
    assert verdicts(observation)["ByzantineFault"] == ("Unknown", "EvidenceClaimed")


def test_a_signed_state_unlike_the_others_is_a_fault() -> None:
    observation = observed(report(), report(), report(stable_state="bb"), report())
    computed = conditions(situation(DESIRED, observation, ()), 3, (), NOW)
    fault = next(condition for condition in computed if condition.type == "ByzantineFault")
    assert (fault.status, fault.reason) == ("True", "EvidenceAgreed")
    assert fault.message.startswith("demo-2: state-mismatch (checkpoint 100)")


def test_a_member_without_a_digest_does_not_mismatch() -> None:
    """A new epoch has no digest at first. It can start at the last checkpoint of the old one."""
    observation = observed(report(), report(), report(stable_state=""), report())
    assert verdicts(observation)["ByzantineFault"] == ("False", "NoEvidence")


def test_members_at_different_checkpoints_do_not_mismatch() -> None:
    observation = observed(
        report(), report(), report(stable_checkpoint=0, stable_state=""), report()
    )
    assert verdicts(observation)["ByzantineFault"] == ("False", "NoEvidence")


@pytest.mark.parametrize(
    ("step", "reason", "advice"),
    [
        (ReportLostVolume("demo-1"), "VolumeLost", "Another member takes its place if"),
        (ReportForeignVolume("demo-1"), "VolumeForeign", "put the original back"),
        (ReportStopped("demo-1", 78), "MemberStopped", "repair or replace it"),
    ],
)
def test_degraded_says_what_to_do(step: PlanStep, reason: str, advice: str) -> None:
    state = situation(DESIRED, observed(report(), None, report(), report()), (step,))
    by_type = conditions_by_type(state)
    assert (by_type["Degraded"].status, by_type["Degraded"].reason) == ("True", reason)
    assert advice in by_type["Degraded"].message
    assert "demo-1" in by_type["Degraded"].message
    assert by_type["Progressing"].status == "False"
    assert by_type["Progressing"].reason == "NeedsAttention"


def test_a_mute_member_is_degraded() -> None:
    mute = report(mute="damaged log tail", ready=False)
    verdict = verdicts(observed(report(), report(), report(), mute))
    assert verdict["Degraded"] == ("True", "MemberMute")


def test_transition_times_stay_while_the_status_stays() -> None:
    state = situation(DESIRED, observed(*[report()] * 4), ())
    first = conditions(state, 3, (), THEN)
    again = conditions(state, 4, first, NOW)
    assert {condition.last_transition_time for condition in again} == {THEN}
    assert {condition.observed_generation for condition in again} == {4}

    down = situation(DESIRED, observed(report(), report(), None, None), ())
    later: dict[str, StatusCondition] = {
        condition.type: condition for condition in conditions(down, 4, again, NOW)
    }
    assert later["Available"].last_transition_time == NOW
    assert later["ByzantineFault"].last_transition_time == THEN


def test_the_status_shows_readiness_view_roles_and_lag() -> None:
    reports = (report(), report(), report(applied_index=110), None)
    state = situation(DESIRED, observed(*reports), ())
    status = cluster_status(state, generation=2, cluster_id="ab" * 16, before=None, now=NOW)
    assert status.ready == "3/4"
    assert status.ready_replicas == 3
    assert status.replicas == 3
    assert status.term == 1
    assert status.leader == "demo-0"
    assert status.epoch == 0
    assert status.mode == "Internet"
    assert status.selector == "dwcp.dev/cluster=demo"
    assert [member.role for member in status.members] == [
        "leader",
        "follower",
        "follower",
        "stopped",
    ]
    assert [member.lag for member in status.members] == [0, 0, 10, None]

    manifest = status.manifest()
    assert manifest["genesisHash"] == (b"g" * 32).hex()
    assert "appliedIndex" not in manifest["members"][3]  # type: ignore[index]


def zoned(*zones: str | None) -> Observed:
    observation = observed(*[report()] * 4)
    pairs = zip(observation.members, zones, strict=True)
    return replace(observation, members=tuple(replace(member, zone=zone) for member, zone in pairs))


@pytest.mark.parametrize(
    ("zones", "verdict"),
    [
        (("a", "b", "c", "d"), ("True", "NoZoneHoldsTooMany")),
        (("a", "b", "c", "a"), ("False", "ZoneHoldsTooMany")),
        (("a", "b", "c", None), ("Unknown", "ZonesUnknown")),
        (("a", "a", None, None), ("False", "ZoneHoldsTooMany")),
    ],
)
def test_a_zone_with_more_than_f_members_is_reported(
    zones: tuple[str | None, ...], verdict: tuple[str, str]
) -> None:
    assert verdicts(zoned(*zones))["ZonesSpread"] == verdict


@pytest.mark.parametrize(("zones", "helps"), [("abca", True), ("abab", False)])
def test_six_members_are_suggested_only_for_three_zones(zones: str, helps: bool) -> None:
    state = situation(DESIRED, zoned(*zones), ())
    messages = {condition.type: condition.message for condition in conditions(state, 3, (), NOW)}
    assert ("use 6, 9 or 12 members" in messages["ZonesSpread"]) is helps


@pytest.mark.parametrize(
    ("nodes", "verdict"),
    [("abcd", ("True", "NoNodeHoldsTooMany")), ("abca", ("False", "NodeHoldsTooMany"))],
)
def test_a_node_with_more_than_f_members_changes_no_other_condition(
    nodes: str, verdict: tuple[str, str]
) -> None:
    observation = observed(*[report()] * 4)
    members = tuple(
        replace(member, node=node) for member, node in zip(observation.members, nodes, strict=True)
    )
    assert verdicts(replace(observation, members=members)) == verdicts(observation) | {
        "NodesSpread": verdict
    }


def test_a_rolling_update_is_progressing_and_a_failed_one_needs_attention() -> None:
    observation = observed(*[report()] * 4)
    assert verdicts(observation, RollMember("demo-1"))["Progressing"] == ("True", "Rolling")
    waiting = verdicts(observation, WaitFor(WaitReason.WINDOW, NAMES))
    assert waiting["Progressing"] == ("True", "WaitingForMaintenanceWindow")

    failed = verdicts(observation, ReportRollFailed("demo-1", "abc"))
    assert failed["Progressing"] == ("False", "NeedsAttention")
    assert failed["Degraded"] == ("True", "RollFailed")
    assert failed["Available"][0] == "True"


def verdicts_of(
    desired: Desired, observation: Observed, *steps: PlanStep
) -> dict[str, tuple[str, str]]:
    computed = conditions(situation(desired, observation, steps), 3, (), NOW)
    return {condition.type: (condition.status, condition.reason) for condition in computed}


def test_a_restarting_member_degrades_the_cluster_only_after_the_deadline() -> None:
    rolling = replace(DESIRED, rolling=Rolling(settled=False, deadline_ms=60_000))
    one_down = observed(report(), report(), report(), None)
    assert verdicts_of(rolling, one_down)["Degraded"] == ("False", "Rolling")
    assert verdicts_of(DESIRED, one_down)["Degraded"] == ("True", "MembersNotReady"), (
        "no change is made"
    )

    two_down = observed(report(), report(), None, None)
    assert verdicts_of(rolling, two_down)["Degraded"] == ("True", "MembersNotReady"), (
        "one is rolled"
    )

    late = replace(one_down.members[3], unready_for_ms=60_000)
    stuck = replace(one_down, members=(*one_down.members[:3], late))
    assert verdicts_of(rolling, stuck)["Degraded"] == ("True", "MembersNotReady")


def test_a_rolled_back_cluster_is_degraded() -> None:
    gone_back = replace(DESIRED, rolling=Rolling(failed="abc"))
    assert verdicts_of(gone_back, observed(*[report()] * 4))["Degraded"] == ("True", "RolledBack")


def test_a_hibernated_cluster_is_neither_available_nor_degraded() -> None:
    asleep = replace(DESIRED, hibernate=True)
    verdict = verdicts_of(asleep, observed(*[None] * 4))
    assert verdict["Available"] == ("False", "Hibernated")
    assert verdict["Progressing"] == ("False", "Hibernated")
    assert verdict["Degraded"] == ("False", "Hibernated")
    assert verdict["QuorumAtRisk"] == ("Unknown", "Hibernated")

    stopping = verdicts_of(asleep, observed(*[report()] * 4), StopMember("demo-0"))
    assert stopping["Progressing"] == ("True", "Hibernating")

    stopped = observed(*[None] * 4)
    first, *others = stopped.members
    for is_on_dead_node, reason in (False, "Hibernating"), (True, "Hibernated"):
        ending = replace(first, is_stopping=True, is_on_dead_node=is_on_dead_node)
        verdict = verdicts_of(asleep, replace(stopped, members=(ending, *others)))
        assert verdict["Progressing"][1] == reason

    lost = verdicts_of(asleep, observed(*[None] * 4), ReportLostVolume("demo-0"))
    assert lost["Degraded"] == ("True", "VolumeLost"), "hibernation must not hide a loss"


def test_a_paused_cluster_still_reports_its_health() -> None:
    paused = replace(DESIRED, paused=True)
    step = WaitFor(WaitReason.PAUSED, ())
    verdict = verdicts_of(paused, observed(report(), report(), report(), None), step)
    assert verdict["Progressing"] == ("False", "Paused")
    assert verdict["Degraded"] == ("True", "MembersNotReady")
    assert verdict["Available"][0] == "True"


def status_of(*reports: Report | None) -> ClusterStatus:
    state = situation(DESIRED, observed(*reports), ())
    return cluster_status(state, generation=1, cluster_id=None, before=None, now=NOW)


def test_a_suspicion_is_shown_only_if_f_plus_one_members_report_it() -> None:
    ill = report(illness="the disk is full")
    status = status_of(report(suspects={"demo-3": "silent", "demo-1": "lied"}), ill, report(), None)
    assert [member.suspicion for member in status.members] == [None] * 4
    assert [member.illness for member in status.members] == [None, "the disk is full", None, None]

    accuser = report(suspects={"demo-3": "silent"})
    assert status_of(accuser, accuser, report(), None).members[3].suspicion == "silent"
    accuses_itself = status_of(accuser, report(), report(), accuser)
    assert accuses_itself.members[3].suspicion is None


@pytest.mark.parametrize(
    ("reports", "changes", "expected_summary"),
    [
        ([report()] * 4, {}, "Healthy"),
        ([report()] * 3 + [None], {}, "1 member down"),
        ([report()] * 2 + [None] * 2, {}, "No quorum: 2 of 4 members are reachable"),
        ([report()] * 4, {"paused": True}, "Paused"),
        (
            [report()] * 4,
            {"mode": ModePolicy(first="Datacenter"), "settings": ("mode Datacenter",)},
            "Switching to Datacenter",
        ),
        ([report()] * 4, {"settings": ("request timeout 5000 ms",)}, "Changing settings"),
    ],
)
def test_the_summary_names_the_worst_thing(
    reports: list[Report | None], changes: dict[str, object], expected_summary: str
) -> None:
    desired = replace(DESIRED, **changes)  # type: ignore[arg-type]
    state = situation(desired, observed(*reports), ())
    assert summary(state) == expected_summary
    progressing = {condition.type: condition for condition in conditions(state, 1, (), NOW)}[
        "Progressing"
    ]
    assert (progressing.status == "True") is ("settings" in changes)


def test_a_cluster_that_failed_over_is_not_settled_until_its_mode_is_back() -> None:
    wanted = replace(DESIRED, mode=ModePolicy(first="Datacenter"))
    computed: tuple[StatusCondition, ...] = ()
    for mode, progressing in (
        ("Internet", ("True", "SwitchingMode")),
        ("Datacenter", ("False", "Settled")),
    ):
        state = situation(wanted, observed(*[report(mode=mode)] * 4), ())
        computed = conditions(state, 3, computed, NOW)
        by_type = {condition.type: (condition.status, condition.reason) for condition in computed}
        assert by_type["Progressing"] == progressing


@pytest.mark.parametrize(
    ("step", "reason"),
    [
        (EnsureKeys(), "CreatingKeys"),
        (CreateGenesis(), "AgreeingOnGenesis"),
        (ServeBackup(), "Restoring"),
        (InviteMember("demo-4"), "ChangingMembers"),
        (ChangeKey("demo-1"), "ChangingKeys"),
        (GrowVolume("demo-1", 2**31), "GrowingVolumes"),
        *(
            (WaitFor(wait_reason, ("demo-1",)), wait_reason)
            for wait_reason in WaitReason
            if wait_reason != "Paused"
        ),
    ],
)
def test_progress_shows_as_long_as_its_step_is_planned(step: PlanStep, reason: str) -> None:
    observation = observed(*[report()] * 4)
    during = conditions(situation(DESIRED, observation, (step,)), 3, (), THEN)
    after = conditions(situation(DESIRED, observation, ()), 3, during, NOW)
    shown = [
        (condition.status, condition.reason)
        for condition in (*during, *after)
        if condition.type == "Progressing"
    ]
    assert shown == [("True", reason), ("False", "Settled")]


@pytest.mark.lint
def test_the_reference_explains_every_reason() -> None:
    page = (Path(__file__).parents[3] / "docs" / "reference" / "conditions.md").read_text()
    reasons = (
        *Reason,
        *WaitReason,
        *CauseReason,
        *InconsistencyReason,
        *ImpairmentReason,
        *LimitReason,
    )
    assert [reason for reason in reasons if f"`{reason}`" not in page] == []


@pytest.mark.parametrize(
    ("request_result", "reason", "expected_summary"),
    [
        (None, "Checking", "Checking"),
        (RequestResult(problem="it got no answer"), "RequestsFail", "Requests fail"),
    ],
)
def test_votes_alone_do_not_make_a_cluster_available(
    request_result: RequestResult | None, reason: str, expected_summary: str
) -> None:
    state = situation(DESIRED, replace(observed(*[report()] * 4), request=request_result), ())
    available = conditions(state, 3, (), NOW)[0]
    assert (available.type, available.status, available.reason) == ("Available", "False", reason)
    assert summary(state) == expected_summary


def test_the_role_of_a_frozen_member_is_unknown() -> None:
    healthy = observed(report(), report(), report(), report())
    members = (*healthy.members[:3], replace(healthy.members[3], report=None))
    state = situation(DESIRED, replace(healthy, members=members), ())
    status = cluster_status(state, generation=2, cluster_id="ab" * 16, before=None, now=NOW)
    assert status.members[3].role == "unknown"


@pytest.mark.parametrize(
    ("nodes", "level"), [("a1 b1 c1 d1", 2), ("a1 a2 b1 c1", 1), ("a1 a1 b1 c1", 0)]
)
def test_the_spread_level_counts_zones_and_nodes(nodes: str, level: int) -> None:
    healthy = observed(report(), report(), report(), report())
    pairs = zip(healthy.members, nodes.split(), strict=True)
    members = tuple(replace(member, node=node, zone=node[0]) for member, node in pairs)
    assert spread_level(situation(DESIRED, replace(healthy, members=members), ())) == level


@pytest.mark.parametrize("adopt", [False, True])
@pytest.mark.parametrize("has_signed", [False, True])
def test_only_an_unsigned_genesis_is_given_up(adopt: bool, has_signed: bool) -> None:
    signed = frozenset(["demo-0"] if has_signed else [])
    genesis = GenesisHeld(b"", {"demo-0": b""}, signed, published=False)
    observed = Observed(genesis=genesis, members=(MemberObserved(name="demo-0"),))
    state = situation(replace(DESIRED, adopt=adopt), observed, ())
    shown = cluster_status(state, generation=1, cluster_id=None, before=None, now=NOW).conditions
    assert any("and its members' volumes" in condition.message for condition in shown) != has_signed
