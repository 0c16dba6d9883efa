"""Describes what the operator does and what it waits for."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from dwcp_operator.plan import steps
from dwcp_operator.plan.steps import Step, WaitFor, WaitReason

_ACTIVITIES: Final[dict[type[Step], str]] = {
    steps.EnsureKeys: "creating keys",
    steps.CreateVolume: "creating the volume of {0}",
    steps.StartMember: "starting {0}",
    steps.CreateGenesis: "creating the genesis record",
    steps.AdoptGenesis: "taking over the genesis from {0}",
    steps.DeliverGenesis: "giving the genesis to {0}",
    steps.CompleteGenesis: "publishing the genesis",
    steps.ServeBackup: "serving the backup",
    steps.DropBackup: "no longer serving the backup",
    steps.RollMember: "restarting {0}",
    steps.StopMember: "stopping {0}",
    steps.GrowVolume: "growing the volume of {0}",
    steps.InviteMember: "inviting {0}",
    steps.AnnounceMembers: "announcing the next members",
    steps.OrderMembers: "changing the members to {0}",
    steps.RemoveMember: "stopping {0}, which is not a member",
    steps.ChangeKey: "changing the key of {0}",
}
_WAITS: Final[dict[WaitReason, str]] = {
    WaitReason.ADOPTED_VOLUME: "the volumes of {0}. If the cluster has run, restore its genesis",
    WaitReason.BACK_OFF: "a moment before {0} is started again",
    WaitReason.IDENTITY: "{0} to show its identity",
    WaitReason.START: "{0} to start or to answer",
    WaitReason.READY: "{0} to vote",
    WaitReason.ROLLED: "{0} to be back",
    WaitReason.QUORUM: "a quorum without {0}",
    WaitReason.WINDOW: "the maintenance window, to restart {0}",
    WaitReason.GROWTH: "the volumes of {0} to grow to spec.storage.size",
    WaitReason.BACKUP: "the backup to be served",
    WaitReason.LEARNERS: "{0} to copy the state",
    WaitReason.SETTLED: "the new epoch to be settled",
    WaitReason.GATEWAYS: "the gateways to be ready",
    WaitReason.SITES: "other sites: {0}",
    WaitReason.TURN: "this site's turn to restart {0}",
    WaitReason.SETTINGS: "the members to agree on: {0}",
}


def activities(actions: Iterable[Step]) -> str:
    """Describe the current actions. Those of one kind share a phrase."""
    members: dict[type[Step], list[str]] = {}
    for step in actions:
        names = [step.member] if hasattr(step, "member") else getattr(step, "members", ())
        members.setdefault(type(step), []).extend(names)
    phrases = (_ACTIVITIES.get(kind, "").format(", ".join(who)) for kind, who in members.items())
    return "; ".join(filter(None, phrases))


def waiting(waits: Iterable[WaitFor]) -> str:
    """Describe what the operator is waiting for. Waits with one reason share a phrase."""
    members: dict[WaitReason, list[str]] = {}
    for wait in waits:
        members.setdefault(wait.reason, []).extend(wait.members)
    return "; ".join(
        f"waiting for {_WAITS[reason].format(', '.join(dict.fromkeys(names)))}"
        for reason, names in members.items()
    )
