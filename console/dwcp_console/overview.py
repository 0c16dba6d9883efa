"""The overview that the page draws, computed from members' reports: no clock, no I/O.

A member's report about itself may be false. Epoch, view, leader and mode are those on which f+1
reports agree, so that one liar can't change them.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal, TypeVar

import msgspec
from msgspec import Struct

from dwcp.wire.members.admin_orders import agreed_index
from dwcp.wire.quorum import liars, quorum
from dwcp.wire.records import EpochRecord
from dwcp.wire.status import EvidenceSummary, StatusView, StoreView, agreed_store

State = Literal["voting", "not-voting", "down"]
"""A member votes, answers without voting, or doesn't answer."""
EventKind = Literal["epoch", "view", "mode", "member", "evidence"]

_Value = TypeVar("_Value", bound=Hashable)


@dataclass(frozen=True, slots=True)
class Observation:
    """The last observation of a member: its last report, its age, and why there is no newer one."""

    report: StatusView | None = None
    age_ms: int | None = None
    problem: str | None = None


class MemberRow(Struct, frozen=True, rename="camel", kw_only=True):
    """One member. `lag` counts log entries, `last_contact_ms` is None if it never answered."""

    name: str
    address: str
    state: State
    reason: str | None
    role: str
    lag: int | None = None
    applied_index: int | None = None
    log_bytes: int | None = None
    disk_free_bytes: int | None = None
    last_contact_ms: int | None = None
    version: str = ""
    started_at: str = ""
    suspicion: str | None = None


class LinkRow(Struct, frozen=True, rename="camel"):
    """The link between two members, by their position in the list; round trip in microseconds."""

    a: int
    b: int
    up: bool
    rtt_us: int | None
    loss: float | None


class Event(Struct, frozen=True, rename="camel"):
    """Something that happened to the cluster; `at_ms` is Unix time, None if it isn't known."""

    at_ms: int | None
    kind: EventKind
    text: str


class Agreed(Struct, frozen=True, rename="camel"):
    """The values on which f+1 members agree. All others are None."""

    epoch: int | None = None
    view: int | None = None
    leader: str | None = None
    mode: str | None = None
    revision: int = 0
    final_index: int = 0
    commit_ms: float | None = None
    rtt_us: int | None = None
    convicted: tuple[EvidenceSummary, ...] = ()
    store: StoreView | None = None


class Overview(Struct, frozen=True, rename="camel", kw_only=True):
    """The cluster's current state. `faults` members may fail or lie, and `quorum` must vote."""

    cluster: str
    namespace: str
    trust: str
    protocol: str
    forced: bool
    faults: int
    quorum: int
    agreed: Agreed
    members: tuple[MemberRow, ...]
    links: tuple[LinkRow, ...]


def overview(record: EpochRecord, observations: Mapping[str, Observation]) -> Overview:
    """The cluster as the members of `record` report it."""
    n = len(record.members)
    needed = liars(n, record.trust) + 1
    fresh = {name: one for name, one in observations.items() if one.problem is None}
    reports = [one.report for one in fresh.values() if one.report is not None]
    agreed = agree(record, reports)
    names = [member.name for member in record.members]
    rows = tuple(
        _row(
            member.name,
            member.client,
            observations.get(member.name, Observation()),
            agreed,
            reports,
        )
        for member in record.members
    )
    return Overview(
        cluster=record.cluster,
        namespace=record.namespace,
        trust=record.trust,
        protocol=_common((r.protocol for r in reports), needed) or record.protocol,
        forced=record.forced is not None,
        faults=(n - quorum(n, record.trust)),
        quorum=quorum(n, record.trust),
        agreed=agreed,
        members=rows,
        links=tuple(_links(names, {r.name: r for r in reports})),
    )


def agree(record: EpochRecord, reports: Sequence[StatusView]) -> Agreed:
    """Find the values on which f+1 of these reports agree."""
    n = len(record.members)
    needed = liars(n, record.trust) + 1  # then at least one of the reports is honest
    names = {member.name for member in record.members}
    view = _common(((r.epoch, r.view, r.primary) for r in reports), needed) or (None, None, None)
    rtts = sorted(r.modes.network.rtt_us or 0 for r in reports if r.modes is not None)
    leads = next((r for r in reports if r.name == view[2]), None)
    shown = Counter(summary for r in reports for summary in set(r.evidence))
    return Agreed(
        epoch=_common((r.epoch for r in reports), needed),
        view=view[1],
        leader=view[2] if view[2] in names else None,
        mode=_common((r.mode for r in reports), needed),
        revision=agreed_index([r.revision for r in reports], n, record.trust),
        final_index=agreed_index([r.final_index for r in reports], n, record.trust),
        commit_ms=None if leads is None or leads.modes is None else leads.modes.commit_ms,
        rtt_us=(rtts[len(rtts) // 2] or None) if rtts else None,
        convicted=tuple(sorted((e for e, c in shown.items() if c >= needed), key=_sort_key)),
        store=agreed_store((r.store for r in reports), needed),
    )


def changes(before: Overview, after: Overview, at_ms: int) -> Iterable[Event]:
    """The timeline's events between two overviews."""
    old, new = before.agreed, after.agreed
    if new.epoch is not None and new.epoch != old.epoch:
        yield epoch_began(new.epoch, after.protocol, len(after.members), at_ms)
    if new.leader is not None and (new.view, new.leader) != (old.view, old.leader):
        yield Event(at_ms, "view", f"{new.leader} leads {view_name(after)} {new.view}")
    if new.mode and old.mode and new.mode != old.mode:
        yield Event(at_ms, "mode", f"Mode changed from {old.mode} to {new.mode}")
    states = {member.name: member.state for member in before.members}
    for member in after.members:
        was = states.get(member.name)
        if was is not None and was != member.state:
            yield Event(at_ms, "member", f"{member.name} {_describe_state(member)}")
    for summary in set(new.convicted) - set(old.convicted):
        yield Event(at_ms, "evidence", f"{summary.member} was convicted: {summary.kind}")


def epoch_began(epoch: int, protocol: str, members: int, at_ms: int | None) -> Event:
    """The event for the start of an epoch."""
    name = {"raft": "Raft", "pbft": "PBFT"}[protocol]
    return Event(at_ms, "epoch", f"Epoch {epoch} began with {name} and {members} members")


def fill_gaps(before: Overview | None, after: Overview) -> Overview:
    """`after`, with values from `before` wherever the members disagree."""
    if before is None:
        return after
    old, new = before.agreed, after.agreed
    led = new if new.leader is not None else old
    agreed = msgspec.structs.replace(
        new,
        epoch=new.epoch or old.epoch,
        view=led.view,
        leader=led.leader,
        mode=new.mode or old.mode,
        revision=new.revision or old.revision,
    )
    return msgspec.structs.replace(after, agreed=agreed)


def view_name(current: Overview) -> str:
    """The protocol's word for the period of one leader."""
    return "term" if current.protocol == "raft" else "view"


def _describe_state(member: MemberRow) -> str:
    match member.state:
        case "voting":
            return "votes again"
        case "down":
            return f"is down: {member.reason}"
        case _:
            return f"doesn't vote: {member.reason}"


def _sort_key(summary: EvidenceSummary) -> tuple[str, int, int]:
    return summary.member, summary.view, summary.index


def _common(values: Iterable[_Value], needed: int) -> _Value | None:
    """The value that enough members reported, if any."""
    most_common = Counter(values).most_common(1)
    return most_common[0][0] if most_common and most_common[0][1] >= needed else None


def _row(
    name: str, address: str, observation: Observation, agreed: Agreed, reports: Sequence[StatusView]
) -> MemberRow:
    report = observation.report
    if report is None or observation.problem is not None:
        reason = observation.problem or "not asked yet"
        return MemberRow(
            name=name,
            address=address,
            state="down",
            reason=reason,
            role="",
            last_contact_ms=observation.age_ms,
        )
    peers = [peer for other in reports for peer in other.peers if peer.name == name]
    suspicions = Counter(peer.suspicion for peer in peers if peer.suspicion is not None)
    return MemberRow(
        name=name,
        address=address,
        state="voting" if report.ready else "not-voting",
        reason=report.reason or report.illness,
        role=report.role,
        lag=max(0, agreed.final_index - report.applied_index),
        applied_index=report.applied_index,
        log_bytes=report.log_bytes,
        disk_free_bytes=report.disk_free_bytes,
        last_contact_ms=observation.age_ms,
        version=report.version,
        started_at=report.started_at,
        suspicion=next((word for word, count in suspicions.most_common(1) if count > 1), None),
    )


def _links(names: Sequence[str], reports: Mapping[str, StatusView]) -> Iterable[LinkRow]:
    """One link for each pair of members, as measured by either end."""
    peers = {(r.name, peer.name): peer for r in reports.values() for peer in r.peers}
    for a, one in enumerate(names):
        for b, other in enumerate(names[a + 1 :], a + 1):
            ends = [p for p in (peers.get((one, other)), peers.get((other, one))) if p is not None]
            up = one in reports and other in reports and all(p.connected for p in ends)
            measured = next((p for p in ends if p.rtt_us is not None), None)
            rtt_us = None if measured is None else measured.rtt_us
            yield LinkRow(a, b, up, rtt_us, None if measured is None else measured.loss)
