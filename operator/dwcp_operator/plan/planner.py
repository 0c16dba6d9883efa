"""The planner: it compares what is wanted with what is observed, and returns the next safe steps.

The reconciler calls `plan` in each round. A call does no I/O and remembers nothing, so the operator
may be interrupted after any step. A new cluster starts like this:

1. The operator creates its keys, the volumes and the processes.
2. Each process creates its own key on its volume, and waits.
3. The operator creates the *genesis*, the record that names all members and their keys. It stores
   the genesis before any member gets it.
4. Each member signs the genesis. When all have signed, each gets the complete one and starts.

After that, members are restarted for a new *revision* of their Pod template (roll.py), volumes grow
(growth.py), and members are replaced (change.py) or get new keys (rekey.py), one change at a time.

The planner never creates a second genesis, and never runs two processes of one member. Nor does it
restart a member on an empty volume, because the member would have forgotten its votes.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from dwcp_operator.plan import steps
from dwcp_operator.plan.backoff import restart_delay_ms
from dwcp_operator.plan.change import change, is_under_way
from dwcp_operator.plan.growth import grow
from dwcp_operator.plan.inconsistency import find_inconsistency
from dwcp_operator.plan.observation import (
    CauseReason,
    Desired,
    GenesisHeld,
    MemberObserved,
    Observed,
    Source,
    Volume,
)
from dwcp_operator.plan.rekey import rekey
from dwcp_operator.plan.roll import is_outdated, roll
from dwcp_operator.plan.steps import PlanStep, WaitFor, WaitReason

SERVE_AGAIN_MS: Final = 20_000


def plan(desired: Desired, observed: Observed) -> tuple[PlanStep, ...]:
    """The steps that are safe now, in order; empty when everything is as wanted."""
    if desired.paused:
        return (WaitFor(WaitReason.PAUSED, ()),)
    if not observed.keys and observed.genesis is None:
        return (steps.EnsureKeys(),)
    members = observed.own(desired.members)
    planned: list[PlanStep] = []
    genesis = observed.genesis
    if desired.hibernate and genesis is not None and genesis.complete and not genesis.published:
        return (steps.CompleteGenesis(),)  # no member has to start for that
    if desired.hibernate and observed.begun:
        planned.extend(steps.StopMember(member.name) for member in members if member.running)
        planned.extend(steps.ReportLostVolume(m.name) for m in members if m.volume is Volume.ABSENT)
        return (*planned, *grow(desired, members))
    for member in members:
        planned.extend(_run(desired, observed, member))
    planned.extend(_serve(desired, observed, members))
    if observed.genesis is not None:
        planned.extend(_distribute_genesis(observed.genesis, members))
    elif desired.site is None:  # sites get their genesis from each other: see cluster/site.py
        planned.extend(_begin(desired, observed, members))
    elif unknown := tuple(m.name for m in members if m.identity is None):
        planned.append(WaitFor(WaitReason.IDENTITY, unknown))
    if find_inconsistency(desired, observed) is not None:
        restarts = dict.fromkeys((*roll(desired, observed), *_unstick(desired, members)))
        return (*planned, *grow(desired, members), *restarts)
    changing = tuple(change(desired, observed))
    # One change at a time: members are not restarted while others take their places.
    is_changing = any(map(is_under_way, changing))
    rolling = () if is_changing else tuple(roll(desired, observed))
    rolling = tuple(dict.fromkeys((*rolling, *_unstick(desired, members))))
    idle = all(isinstance(step, WaitFor) and step.reason is WaitReason.WINDOW for step in rolling)
    keys = tuple(rekey(desired, observed)) if idle and not is_changing else ()
    if desired.settings and observed.begun:
        planned.append(WaitFor(WaitReason.SETTINGS, desired.settings))  # see cluster/clients.py
    if desired.has_policy and any(isinstance(step, steps.ORDERS) for step in changing):
        # A site has no admin key. cluster/site.py orders the change, and reports its own waits.
        changing = tuple(s for s in changing if not isinstance(s, (*steps.ORDERS, WaitFor)))
    return (*planned, *grow(desired, members), *changing, *rolling, *keys)


def _unstick(desired: Desired, members: tuple[MemberObserved, ...]) -> Iterator[PlanStep]:
    """Restart members that cannot start with their old revision. A change may need their votes."""
    causes = [(m, m.cause.reason) for m in members if m.cause and m.report is None]
    # If the new revision fails too, leave crashed members on the old one, where they may recover.
    fails = not desired.rolling.settled and any(m.revision == desired.revision for m, _ in causes)
    spared = (CauseReason.MEMORY, CauseReason.CRASH) if fails else ()
    for member, reason in causes:
        if is_outdated(desired, member) and reason not in spared:
            yield steps.RollMember(member.name)


def _run(desired: Desired, observed: Observed, member: MemberObserved) -> Iterator[PlanStep]:
    """Create the member's volume, and start its process."""
    if member.name in observed.protected:
        if member.running:
            yield steps.StopMember(member.name)
        return
    if member.volume is Volume.ABSENT:
        if observed.genesis is not None:
            # On an empty volume, the member would have forgotten its votes and could vote twice.
            yield steps.ReportLostVolume(member.name)  # change.py replaces it, under another name
        elif desired.adopt:
            yield WaitFor(WaitReason.ADOPTED_VOLUME, (member.name,))
        else:
            yield steps.CreateVolume(member.name)
            yield steps.StartMember(member.name)
        return
    if member.running:
        return
    delay_ms = restart_delay_ms(member.attempts, member.last_exit)
    if delay_ms is None:
        assert member.last_exit is not None, "only an exit code forbids a restart"
        yield steps.ReportStopped(member.name, member.last_exit)
    elif member.stopped_for_ms < delay_ms:
        yield WaitFor(WaitReason.BACK_OFF, (member.name,))
    else:
        yield steps.StartMember(member.name)


def _serve(
    desired: Desired, observed: Observed, members: tuple[MemberObserved, ...]
) -> Iterator[PlanStep]:
    """Serve the backup until every member votes, and therefore has its state."""
    if not desired.restore:
        return
    begun = observed.begun
    # An adopted cluster has its state, although its manifest may still name the backup.
    lacking = not (begun or desired.adopt) or any(_lacks_state(member) for member in members)
    if observed.source is Source.ABSENT and lacking:
        yield steps.ServeBackup()
    elif observed.source is not Source.ABSENT and begun and all(m.ready for m in members):
        yield steps.DropBackup()


def _lacks_state(member: MemberObserved) -> bool:
    """True for a member that has run for a while without a report: it may wait for the backup."""
    has_started = member.running and not member.is_starting
    return has_started and member.report is None and member.unready_for_ms >= SERVE_AGAIN_MS


def _begin(
    desired: Desired, observed: Observed, members: tuple[MemberObserved, ...]
) -> Iterator[PlanStep]:
    """No genesis is stored: adopt the one that members hold, or create it."""
    holders = [member for member in members if member.genesis is not None]
    hashes = {member.genesis.hash for member in holders if member.genesis is not None}
    if len(hashes) > 1:
        # Choosing one could discard the data of the right cluster, so a person decides.
        yield steps.ReportForeignGenesis(tuple(member.name for member in holders))
    elif hashes:
        yield steps.AdoptGenesis(holders[0].name, hashes.pop())
    elif unknown := tuple(
        member.name for member in members if not member.running or member.identity is None
    ):
        # Any of them may hold an earlier genesis, so wait until all have answered.
        yield WaitFor(WaitReason.IDENTITY, unknown)
    elif desired.adopt or observed.retained:  # these may have a genesis, too
        yield WaitFor(WaitReason.ADOPTED_VOLUME, observed.retained or desired.members)
    elif desired.restore and observed.source is not Source.SERVING:
        yield WaitFor(WaitReason.BACKUP, ())
    elif not any(
        is_outdated(desired, member) for member in members
    ):  # the new revision may fail to start
        yield steps.CreateGenesis()


def _distribute_genesis(
    genesis: GenesisHeld, members: tuple[MemberObserved, ...]
) -> Iterator[PlanStep]:
    """A genesis is stored: collect signatures, publish it, give it to all, wait for votes."""
    if genesis.complete and not genesis.published:
        yield steps.CompleteGenesis()
    silent = []
    waiting = []
    for member in members:
        if not member.running or member.ready:
            continue
        if _is_foreign(genesis, member):
            yield steps.ReportForeignVolume(member.name)
        elif member.identity is None:
            silent.append(member.name)
        elif _wants_genesis(genesis, member):
            yield steps.DeliverGenesis(member.name)
        else:
            waiting.append(member.name)
    if silent:
        yield WaitFor(WaitReason.START, tuple(silent))
    if waiting:
        yield WaitFor(WaitReason.READY, tuple(waiting))


def _is_foreign(genesis: GenesisHeld, member: MemberObserved) -> bool:
    key = genesis.identities.get(member.name)
    other_key = member.identity is not None and member.identity != key
    return other_key or (member.genesis is not None and member.genesis.hash != genesis.hash)


def _wants_genesis(genesis: GenesisHeld, member: MemberObserved) -> bool:
    if member.genesis is None or member.name not in genesis.signed:
        return True
    return genesis.complete and not member.genesis.complete
