"""The events that report how a status differs from the one before.

Warnings about members that do not vote depend on time too: see warning_events.py.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from dwcp_operator.resource.cluster import ClusterStatus, Condition
from dwcp_operator.status.event_reasons import EventKind, EventReason


@dataclass(frozen=True, slots=True)
class Transition:
    """One event."""

    reason: EventReason
    note: str
    kind: EventKind = "Normal"


_CONDITIONS: dict[tuple[str, str], tuple[EventReason, EventKind]] = {
    ("Available", "True"): (EventReason.AVAILABLE, "Normal"),
    ("Degraded", "False"): (EventReason.RECOVERED, "Normal"),
    ("QuorumAtRisk", "False"): (EventReason.QUORUM_SAFE, "Normal"),
    ("ByzantineFault", "True"): (EventReason.BYZANTINE_FAULT, "Warning"),
    ("ByzantineFault", "Unknown"): (EventReason.BYZANTINE_FAULT, "Warning"),
    ("StoreFull", "True"): (EventReason.STORE_FULL, "Warning"),
    ("StoreFull", "False"): (EventReason.STORE_HAS_SPACE, "Normal"),
}


def transitions(before: ClusterStatus | None, after: ClusterStatus) -> Iterator[Transition]:
    """The events that users care about, in the order in which they are reported."""
    yield from _members(before, after)
    led = None if before is None else (before.term, before.leader)
    if after.term is not None and led != (after.term, after.leader):
        note = f"{after.leader} leads in epoch {after.epoch}, term {after.term}"
        yield Transition(EventReason.LEADER_CHANGED, note)
    if before and before.mode and after.mode and before.mode != after.mode:
        yield Transition(EventReason.MODE_SWITCHED, f"epoch {after.epoch} runs {after.mode_reason}")
    yield from _policy(before, after)
    yield from _upgrade(before, after)
    yield from _spread(before, after)
    old = {c.type: c for c in before.conditions} if before is not None else {}
    for condition in after.conditions:
        transition = _condition(old.get(condition.type), condition)
        if transition is not None:
            yield transition


def _policy(before: ClusterStatus | None, after: ClusterStatus) -> Iterator[Transition]:
    version = after.policy and after.policy.version
    if version and version != (before and before.policy and before.policy.version):
        names = ", ".join(site.name for site in after.sites or () if site.joined)
        yield Transition(EventReason.POLICY_AGREED, f"policy version {version} applies to {names}")


def _upgrade(before: ClusterStatus | None, after: ClusterStatus) -> Iterator[Transition]:
    known = before.upgrade if before is not None else None
    failed = after.upgrade.failed if after.upgrade is not None else None
    if failed is not None and (known is None or known.failed != failed):
        note = f"revision {failed} is given up: the members go back to what they last ran together"
        yield Transition(EventReason.ROLLED_BACK, note, "Warning")


def _spread(before: ClusterStatus | None, after: ClusterStatus) -> Iterator[Transition]:
    """A cluster that starts without enough nodes or zones has lost nothing."""
    if before is not None and before.genesis_hash is not None:
        held = {"ZonesSpread", "NodesSpread"}
        held -= {c.type for c in before.conditions if c.status == "False"}
        lost = (c for c in after.conditions if c.type in held and c.status == "False")
        yield from (Transition(EventReason.SPREAD_LOST, c.message, "Warning") for c in lost)


def _members(before: ClusterStatus | None, after: ClusterStatus) -> Iterator[Transition]:
    was = {m.name: m.ready for m in before.members} if before is not None else {}
    for member in after.members:
        if member.ready and not was.get(member.name, False):
            yield Transition(EventReason.MEMBER_READY, f"{member.name} votes")


_REASONS: dict[str, EventReason] = {
    "Paused": EventReason.PAUSED,
    "Hibernated": EventReason.HIBERNATED,
}
"""Reasons of the condition Progressing that cause an event, whatever its status was."""


def _condition(old: Condition | None, new: Condition) -> Transition | None:
    if new.type == "Progressing" and new.reason in _REASONS:
        known = old is not None and old.reason == new.reason
        return None if known else Transition(_REASONS[new.reason], new.message)
    if new.reason == "Hibernated":
        return None  # requested, and reported by Progressing
    if (new.type, new.status) not in _CONDITIONS or (old is not None and old.status == new.status):
        return None
    reason, kind = _CONDITIONS[new.type, new.status]
    if old is None and kind == "Normal":
        return None  # don't report that a new cluster is not at risk
    if reason is EventReason.STORE_HAS_SPACE and old is not None and old.status == "Unknown":
        return None  # the members report again, as after a start
    return Transition(reason, f"{new.reason}: {new.message}", kind)
