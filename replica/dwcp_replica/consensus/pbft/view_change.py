"""Replaces the primary: VIEW-CHANGE and NEW-VIEW (Castro and Liskov 1999, section 4.4).

A replica that gives up a view signs a statement of its log, a VIEW-CHANGE, and stores it before
sending it. Afterwards it signs nothing below the view that it asks for. The VIEW-CHANGEs of a
quorum for the same view are its election certificate. Everybody computes the start of the view from
them (epochs.md, Recover), so a lying primary cannot choose the start. The view's first entry is
empty. When it is final, so are all entries before it.

    in view v --q suspect, proof of a lie, primary resigns, f+1 ask--> asks for v' > v
    asks for v' --q VIEW-CHANGEs for v' (its primary: NEW-VIEW)--> in view v'
    asks for v' --q suspect, because no NEW-VIEW has come--> asks for v'+1
"""

from __future__ import annotations

from enum import Enum

import msgspec

from dwcp.wire.chain import EntryHeader
from dwcp_replica.consensus.budget import size_of
from dwcp_replica.consensus.coverage import sometimes
from dwcp_replica.consensus.effects import (
    EnteredRecord,
    ViewChangeReason,
    ViewChangeRecord,
    ViewChangeStarted,
    ViewEntered,
)
from dwcp_replica.consensus.log.chain import LogBranch, LogEntry, Point
from dwcp_replica.consensus.log.elections import (
    InvalidError,
    MissingElectionsError,
    refs_for,
    start_of,
    statement,
)
from dwcp_replica.consensus.log.recover_rule import UnsafeStartError
from dwcp_replica.consensus.pbft import normal
from dwcp_replica.consensus.pbft.state import PbftCore
from dwcp_replica.consensus.rules import (
    adoption,
    election_store,
    evidence,
    peers,
    proposals,
    suspicion,
)
from dwcp_replica.consensus.rules.statements import shown_certificate
from dwcp_runtime.wire.log import Entry
from dwcp_runtime.wire.peer import Bodies, Elections, NewView, ViewCertificate, ViewChange


class NoStart(Enum):
    """Why an election certificate gives no start of a view."""

    WAITING = "a certificate that it names is being fetched"
    INVALID = "it does not hold"


def start(core: PbftCore, view: int, reason: ViewChangeReason) -> None:
    """Give up the current view and ask for `view`."""
    # A mute replica may have lost a prepared certificate, so its VIEW-CHANGE could hide a final
    # entry (epochs.md, Damaged tail). After the SEAL, only the slot decides how the log continues.
    if core.mute is not None or core.phase.halted is not None or core.phase.sealed:
        return
    if not core.phase.active:
        sometimes("a view was given up before it had begun")
    # Only a timeout suggests that the network may be slower than expected (Castro and Liskov 1999,
    # §4.5.2). A hand-over, a proven lie or a skipped view gives the next primary no more time.
    has_fallen_silent = reason is ViewChangeReason.SILENT and core.phase.active
    if reason is ViewChangeReason.TIMEOUT or has_fallen_silent:
        core.timers.count_attempt()
    # Stop voting first. The VIEW-CHANGE must show everything that this replica ever votes for in
    # lower views, or an entry could become final there that the new view lacks (Castro and Liskov
    # 1999, §4.4).
    core.move_to_view(view)
    change = my_change(core)
    core.pbft.changes.ask_for_view(change)
    # Otherwise this replica could vote in the old view again after a restart, while others count
    # its VIEW-CHANGE (epochs.md, On disk first).
    core.out.persist(ViewChangeRecord(change))
    core.out.broadcast(change)
    core.out.emit(ViewChangeStarted(view, reason))
    act_on_view_changes(core)


def next_view(core: PbftCore) -> int:
    """The next view whose primary has not been proven to lie."""
    view = core.view.number + 1
    # A convicted primary would be replaced at once, so asking for its view would waste a round.
    for _ in range(core.n - 1):
        if core.record.primary(view) not in core.evidence.convicted:
            return view
        view += 1
    return core.view.number + 1


def my_change(core: PbftCore) -> ViewChange:
    """Create and sign this replica's VIEW-CHANGE. There is only one for each view."""
    low = core.checkpoints.low
    # Only headers are shown, and only above the stable checkpoint, which proves everything before
    # it. This keeps the message small (Castro and Liskov 1999, §4.4).
    log = tuple(logged.header for logged in core.log.after(low))
    # A lying primary can sign a second chain of the same length. Without the certificate, `recover`
    # could choose that one instead of the chain with the final entry (epochs.md, Recover).
    prepared, branch = shown_certificate(core, low)
    base_term = core.checkpoints.stable_point.term if core.checkpoints.stable_point else 0
    refs = {
        *refs_for(log, core.elections.verified, base_term),
        *refs_for(branch, core.elections.verified, base_term),
    }
    change = ViewChange(
        epoch=core.record.epoch,
        view=core.view.number,
        checkpoint=core.checkpoints.stable,
        log=log,
        prepared=prepared,
        branch=branch,
        elections=tuple(sorted(refs, key=lambda ref: (ref.term, ref.digest))),
        member=core.me,
        sig=bytes(64),
    )
    sig = core.sign(change.signing_bytes(core.membership.scope))
    return msgspec.structs.replace(change, sig=sig)


def on_view_change(core: PbftCore, sender: int, message: ViewChange) -> None:
    """Check a VIEW-CHANGE, keep each member's latest one, and act on it."""
    if message.view < core.view.number or (message.view == core.view.number and core.phase.active):
        return  # the sender gets the NEW-VIEW after its next status message
    # Anybody can replay a member's old VIEW-CHANGE. If that replaced the newer one, a liar could
    # keep a quorum from forming.
    previous = core.pbft.changes.by_member.get(message.member)
    if previous is not None and previous.view >= message.view:
        return
    # Verify before counting. Otherwise one liar could ask in the names of f+1 members and depose
    # any primary, or show an invented log that wins in `recover` (Castro and Liskov 1999, §4.4).
    try:
        statement(core.membership, message, core.elections.verified)
    except InvalidError as invalid:
        core.out.refuse(sender, message, str(invalid))
        return
    except MissingElectionsError as missing:
        # It does not count yet: its log may contain a view that never had a quorum (epochs.md, EC).
        core.pbft.changes.postpone(message)
        election_store.ask(core, sender, missing)
        return
    core.pbft.changes.add(message)
    if core.phase.active and message.member == core.view.primary:
        # The primary will propose nothing more, so waiting for a timeout would gain nothing
        # (epochs.md, Restart). Move on by one view only, even if it asks for more. A lying primary
        # could name a different view to each member, and none of these views would get a quorum.
        sometimes("a primary gave up its own view")
        start(core, next_view(core), ViewChangeReason.RESIGNED)
        return
    act_on_view_changes(core)
    act_on_suspicions(core)


def act_on_suspicions(core: PbftCore) -> None:
    """Suspect the primary if there is a reason, and give up the view if a quorum does."""
    if core.mute is not None:
        return
    has_reason = core.pbft.doubts.reason is not None or owes_support(core)
    suspicion.complain(core, has_reason=has_reason)
    suspicion.join(core)
    if core.suspicion.suspect_at(core.now_ms) is None:
        return
    core.pbft.doubts.note_suspicion(core.view.number)
    if suspicion.is_given_up(core, core.view.primary):
        # An honest member has reached the view that f+1 members name.
        views = sorted(map(core.view_of, range(core.n)), reverse=True)
        start(core, max(next_view(core), views[core.f]), own_reason(core))


def owes_support(core: PbftCore) -> bool:
    """True if a member has left the view, and may have counted on this replica's suspicion.

    That member cannot come back. f+1 honest members of its quorum owe it their support, so all
    others follow it.
    """
    if core.pbft.doubts.suspected_view != core.view.number:
        return False
    return any(change.view > core.view.number for change in core.pbft.changes.by_member.values())


def own_reason(core: PbftCore) -> ViewChangeReason:
    """Why this replica gives up the view together with others, by its own observation."""
    if core.suspicion.is_judged_at(core.now_ms):
        return ViewChangeReason.SLOW
    doubts = core.pbft.doubts
    if doubts.reason is not None:
        return doubts.reason
    # What was overdue may arrive while the suspicions are on their way. The timeout was still too
    # short, and must double. Otherwise every further view could end in the same way.
    has_worked = core.phase.active and core.certificates.final >= core.view.start
    if doubts.late_view == core.view.number and not has_worked:
        return ViewChangeReason.TIMEOUT
    return ViewChangeReason.JOINED


def await_new_view(core: PbftCore) -> None:
    """Start the timer for the NEW-VIEW once a quorum has reached this view or a later one."""
    # Before that, the primary cannot start its view (Castro and Liskov 1999, §4.5.2). Members that
    # have entered it or gone on count too. They will never ask for it again, and the rest would
    # wait for them forever (epochs.md, Liveness).
    reached = sum(core.view_of(member) >= core.view.number for member in range(core.n))
    if reached >= core.q:
        core.pbft.changes.start_timer(core.now_ms)


def act_on_view_changes(core: PbftCore) -> None:
    """Join others in a later view, start the timer, or lead, if the VIEW-CHANGEs allow it."""
    wanted = sorted(
        (
            c.view
            for m, c in core.pbft.changes.by_member.items()
            if m != core.me and c.view > core.view.number
        ),
        reverse=True,
    )
    # Of f+1 members one is honest, so liars alone cannot force a view change. Joining without
    # waiting for a timeout keeps this replica from falling behind (Castro and Liskov 1999, §4.5.2).
    # It joins the highest view that f+1 members have reached: a higher one may be a liar's
    # invention.
    if len(wanted) > core.f:
        start(core, wanted[core.f], own_reason(core))
        return
    if core.phase.active:
        return
    await_new_view(core)
    if core.view.primary == core.me and core.pbft.changes.election is None:
        # The certificate needs VIEW-CHANGEs for exactly this view, since each signature names its
        # view.
        changes = core.pbft.changes.by_member.values()
        ready = [change for change in changes if change.view == core.view.number]
        if len(ready) >= core.q:
            elect(core, ready)


def elect(core: PbftCore, changes: list[ViewChange]) -> None:
    """As the new primary, form the election certificate and start to lead."""
    # Any quorum is safe: for each final entry, it includes an honest member that has a certificate
    # covering it (Castro and Liskov 1999, §4.5.1). The primary always includes its own VIEW-CHANGE,
    # whose entries it already has.
    usable = sorted(
        (c for c in changes if c.member not in core.pbft.changes.excluded),
        key=lambda c: c.member != core.me,
    )
    if len(usable) < core.q or usable[0].member != core.me or core.mute is not None:
        return
    if not core.execution.has_state:
        # Without the state it cannot recognize repeated requests. The timer will pass the lead on.
        return
    chosen = sorted(usable[: core.q], key=lambda c: c.member)
    core.pbft.changes.elect(
        ViewCertificate(core.record.epoch, core.view.number, tuple(chosen)), core.now_ms
    )
    lead(core)


def lead(core: PbftCore) -> None:
    """Start this replica's view once all entries that it starts from are here."""
    election = core.pbft.changes.election
    # If catch-up has brought entries of this view or a later one, it is too late to start the view:
    # terms never go down along the log.
    overtaken = core.log.tip.term >= core.view.number
    if election is None or election.view != core.view.number or core.phase.active or overtaken:
        core.pbft.changes.drop_election()
        return
    branch = verified_start(core, core.me, election)
    if isinstance(branch, NoStart):
        return
    match adoption.adopt(core, branch, core.view.number):
        case adoption.InvalidEntry(header):
            exclude_changes_with(core, header)
        case adoption.InvalidTimestamp():
            raise AssertionError("a leader makes its own first entry")
        case adoption.MissingEntries(headers):
            adoption.ask_bodies(core, core.me, headers)
            waited_ms = core.now_ms - core.pbft.changes.elected_ms
            if headers and waited_ms > (core.timers.timeout_ms() + core.timers.transfer_ms) // 2:
                # A liar can show a header and withhold its body, which would block every view. An
                # honest member would have sent it by now. The other half of the timeout is left
                # for starting the view from other VIEW-CHANGEs.
                exclude_changes_with(core, headers[0])
        case adoption.Adopted() as adopted:
            core.pbft.changes.drop_election()
            # The first entry is signed on top of the new log, so the log changes before `enter`.
            # This replica's VIEW-CHANGE is on disk, and shows that it has left the old view.
            save_election(core, election, branch.tip)
            adopted.apply(core)
            # Only entries of the current view get certificates. Without this empty entry, the
            # inherited ones could not become final until a client writes (epochs.md, Prepared
            # certificate).
            first = proposals.sign_entry(core, proposals.batch_of(core))
            enter(
                core, NewView(election, first), LogEntry.of(first), branch.tip, adoption.Adopted()
            )


def exclude_changes_with(core: PbftCore, header: EntryHeader) -> None:
    """Try again without the VIEW-CHANGEs that show this invalid or unavailable entry."""
    sometimes("a new primary left out a statement with an entry that nobody has")
    core.pbft.changes.drop_election()
    # This cannot lose a final entry, even if an honest member was only slow: the view still needs a
    # full quorum of the remaining VIEW-CHANGEs.
    left_out = False
    for member, change in core.pbft.changes.by_member.items():
        if member != core.me and (header in change.log or header in change.branch):
            core.pbft.changes.exclude(member)
            core.out.refuse(member, change, "invalid-entry")
            left_out = True
    if left_out:
        act_on_view_changes(core)


def verified_start(core: PbftCore, sender: int, election: ViewCertificate) -> LogBranch | NoStart:
    """Compute the start of a view from its election certificate, or return why there is none."""
    try:
        return start_of(core.membership, election, core.elections.verified)
    except MissingElectionsError as missing:
        election_store.ask(core, sender, missing)
        return NoStart.WAITING
    except InvalidError as invalid:
        core.out.refuse(sender, election, str(invalid))
    except UnsafeStartError as unsafe:
        # All signatures are valid, and yet the start contradicts a stable checkpoint. More than f
        # members have lied, and going on could undo executed entries (epochs.md, Invariants).
        core.halt(str(unsafe))
    return NoStart.INVALID


def on_new_view(core: PbftCore, sender: int, message: NewView) -> None:
    """Check a NEW-VIEW, fetch what it needs, and enter the view."""
    view = message.election.view
    header = message.first.header
    # An old NEW-VIEW stays valid forever, and anybody can replay it. Going back to its view would
    # break the promise of this replica's VIEW-CHANGE (epochs.md, VIEW-CHANGE).
    if view < max(core.view.number, core.log.tip.term) or core.phase.halted is not None:
        return
    if core.record.primary(view) == core.me:
        return  # a primary starts its own view itself
    # Any member may pass a NEW-VIEW on, and anybody can collect a quorum of VIEW-CHANGEs. Only the
    # signature on the first entry shows that the view's primary has started it.
    if header.term != view or not core.membership.is_valid_header(header):
        core.out.refuse(sender, message, "header-signature")
        return
    # A view is entered once. A lying primary can start it twice, from two different quorums, and
    # this replica would then vote on two chains in one view. The second start is only useful as
    # evidence (epochs.md, Equivocation proof).
    if view == core.view.number and core.phase.active:
        evidence.check_header(core, header)
        return
    # The primary's signature covers only the first entry, so a backup can attach a false
    # certificate to it. Kept under the primary's name, that would push out the genuine NEW-VIEW.
    if core.pbft.changes.new_views.put(sender, (message, sender), sender, size_of(message)):
        take_new_view(core)
    else:
        core.out.refuse(sender, message, "over-budget")


def take_new_view(core: PbftCore) -> None:
    """Enter a waiting view if everything that it needs is here. The lowest view comes first.

    One NEW-VIEW is kept for each sender, so a liar can only push out its own.
    """
    newest_first = reversed(core.pbft.changes.new_views.values())
    incomplete: list[NewView] = []
    for message, sender in sorted(newest_first, key=lambda pending: pending[0].election.view):
        view = message.election.view
        # Checked again, because this replica may have asked for a later view while the NEW-VIEW
        # waited.
        if overtaken(core, view):
            core.pbft.changes.new_views.pop(sender)
        elif message in incomplete:
            continue  # only its latest sender is asked, because all would send the same megabytes
        elif try_new_view(core, message, sender):
            incomplete.append(message)
        else:
            core.pbft.changes.new_views.pop(sender)


def overtaken(core: PbftCore, view: int) -> bool:
    """True if a view is over: this replica or its log is already in a later one."""
    entered = view == core.view.number and core.phase.active
    return (
        entered or view < max(core.view.number, core.log.tip.term) or core.phase.halted is not None
    )


def try_new_view(core: PbftCore, message: NewView, sender: int) -> bool:
    """Enter a view, or ask for what is missing. Returns False if the NEW-VIEW is invalid."""
    # Each backup computes the start itself. If it took the primary's word, a lying primary could
    # start the view without a final entry (Castro and Liskov 1999, §4.4).
    branch = verified_start(core, sender, message.election)
    if isinstance(branch, NoStart):
        return branch is NoStart.WAITING
    if evidence.check_header(core, message.first.header):
        return False
    # A valid certificate is not enough: the primary must also continue from the start that it
    # yields.
    entry_or_reason = first_entry(branch, message.first)
    if isinstance(entry_or_reason, str):
        core.out.refuse(sender, message, entry_or_reason)
        return False
    match adoption.adopt(core, branch, message.election.view, entry_or_reason):
        case adoption.InvalidEntry():
            core.out.refuse(sender, message, "invalid-entry")
            return False
        case adoption.MissingEntries(headers):
            adoption.ask_bodies(core, sender, headers)
            sometimes("a new view waited for bodies")
            return True
        case adoption.InvalidTimestamp():
            core.out.refuse(sender, message, "stamp")
            return False
        case adoption.Adopted() as adopted:
            enter(core, message, entry_or_reason, branch.tip, adopted)
            return True


def first_entry(branch: LogBranch, first: Entry) -> LogEntry | str:
    """Check the new view's first entry. Returns it, or a word that says what is wrong."""
    return proposals.first_entry(branch.tip, first)


def save_election(core: PbftCore, election: ViewCertificate, start: Point) -> None:
    """Store a view's certificate and those of the views that it inherits, before their entries."""
    # Later VIEW-CHANGEs and SEALs of this replica show these entries, and are invalid unless it can
    # send the certificates, also after a restart (epochs.md, EC).
    election_store.remember(core, election, start)
    election_store.save(core, election.digest())


def enter(
    core: PbftCore, message: NewView, first: LogEntry, start: Point, adopted: adoption.Adopted
) -> None:
    """Take part in a view: make the log end at the view's start, and append its first entry.

    If the log begins at a checkpoint of this view, the first entry is older and is not appended.
    """
    view = message.election.view
    core.enter_view(message.election, first.header.index, message.first)
    core.pbft.changes.enter_view(view)
    core.elections.stop_fetching()
    core.bodies.stop_fetching()
    save_election(core, message.election, start)
    lies_below = first.header.index <= core.log.base.index
    shown = message.first if lies_below else None
    # On disk before any entry is replaced, because a crash can cut a write after any record. This
    # replica may have sent no VIEW-CHANGE. It would then restart in the old view with other entries
    # than it has voted for, vote for them too, and be convicted (epochs.md, On disk first).
    core.out.persist(EnteredRecord(view, message.election.digest(), shown))
    adopted.apply(core)
    if not lies_below and core.log.hash_at(core.view.start) != first.hash:
        core.append(first.entry, first)
    # The NEW-VIEW may have come from another member. The primary still gets a full timeout.
    core.peers.hear(core.view.primary, core.now_ms)
    core.out.emit(ViewEntered(view, core.view.primary))
    if core.view.primary == core.me:
        core.out.broadcast(message)
    else:
        if core.mute is None and not lies_below:
            core.out.broadcast(core.vote_prepare(first.header))
        # This replica goes on timing its waiting requests, so the new primary must get them.
        peers.forward_waiting(core)
    normal.settle(core)


# --- fetching missing data ----------------------------------------------------------------------


def on_elections(core: PbftCore, sender: int, message: Elections) -> None:
    """Process requested election certificates, and continue with whatever needs them."""
    if not election_store.on_elections(core, sender, message):
        return  # nothing new, so the next heartbeat asks again
    for member in sorted(core.pbft.changes.postponed):
        on_view_change(core, sender, core.pbft.changes.postponed[member])
    take_new_view(core)


def on_bodies(core: PbftCore, sender: int, message: Bodies) -> None:
    """Process requested bodies, and continue with the view that needs them."""
    if adoption.take_bodies(core, sender, message):
        lead(core)
        take_new_view(core)
