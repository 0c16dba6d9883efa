"""The state that only PBFT has: its view change, and messages that came too early."""

from __future__ import annotations

from dataclasses import dataclass

from dwcp.wire.chain import Certificate
from dwcp_replica.consensus.budget import OBJECT_BYTES, Budget, BudgetedDict, FutureMessages
from dwcp_replica.consensus.core import Core, Setup
from dwcp_replica.consensus.effects import Record, ViewChangeReason, ViewChangeRecord
from dwcp_runtime.wire.log import Entry
from dwcp_runtime.wire.peer import AnyElection, NewView, PeerMessage, ViewCertificate, ViewChange


class ViewChanges:
    """Who asks for which view, and how far the next view has come (Castro and Liskov 1999, §4.4).

    Invariants:

    - `mine` is signed once for each view, and is on disk before it is sent. After a restart the
      replica repeats the same bytes, and still signs nothing below that view.
    - `by_member` has one verified VIEW-CHANGE of each member, so a liar counts once however many
      views it asks for.
    - `election` and `excluded` belong to the view that this replica asks for.
    """

    def __init__(self, budget: Budget) -> None:
        self.mine: ViewChange | None = None
        self.by_member: dict[int, ViewChange] = {}
        self.postponed: dict[int, ViewChange] = {}
        """The VIEW-CHANGEs whose election certificates are still being fetched."""
        self.timer_ms: int | None = None
        """Since when a quorum has reached this view or a later one, or None."""
        self.election: ViewCertificate | None = None
        """As the next primary: the chosen VIEW-CHANGEs, while their entries are being fetched."""
        self.elected_ms = 0
        self.excluded: set[int] = set()
        """The members whose VIEW-CHANGE shows an invalid entry, or one whose body nobody sends."""
        self.new_views: BudgetedDict[int, tuple[NewView, int]] = BudgetedDict(budget)
        """Each sender's latest NEW-VIEW that cannot be checked yet, with that sender."""

    def ask_for_view(self, change: ViewChange) -> None:
        """Begin a view change with this replica's own VIEW-CHANGE."""
        self.mine = self.by_member[change.member] = change
        self._reset()

    def restore(self, change: ViewChange) -> None:
        """Restore this replica's VIEW-CHANGE from disk."""
        self.mine = change

    def add(self, change: ViewChange) -> None:
        """Count a verified VIEW-CHANGE. It replaces the member's last one."""
        self.postponed.pop(change.member, None)
        self.by_member[change.member] = change

    def postpone(self, change: ViewChange) -> None:
        """Keep a VIEW-CHANGE until the election certificates that it names have arrived."""
        self.postponed[change.member] = change

    def start_timer(self, now_ms: int) -> None:
        """Start to wait for the NEW-VIEW, unless this replica already does."""
        # If each VIEW-CHANGE restarted the timer, a liar could prevent the timeout by asking for
        # higher and higher views.
        if self.timer_ms is None:
            self.timer_ms = now_ms

    def stop_timer(self) -> None:
        """Stop waiting for the NEW-VIEW."""
        self.timer_ms = None

    def elect(self, election: ViewCertificate, now_ms: int) -> None:
        """As the next primary, choose the VIEW-CHANGEs from which the view starts."""
        self.election = election
        self.elected_ms = now_ms

    def drop_election(self) -> None:
        """Give up the chosen VIEW-CHANGEs."""
        self.election = None

    def exclude(self, member: int) -> None:
        """Never choose this member's VIEW-CHANGE for this view again."""
        self.excluded.add(member)

    def enter_view(self, view: int) -> None:
        """End the view change. Only VIEW-CHANGEs for later views are kept."""
        # A member that asks for a later view cannot vote in this one. Its VIEW-CHANGE still counts
        # towards the f+1 that make this replica join.
        self.by_member = {m: change for m, change in self.by_member.items() if change.view > view}
        self._reset()

    def _reset(self) -> None:
        self.timer_ms = self.election = None
        self.excluded.clear()


class Backlog:
    """Messages that have overtaken the proposal or the NEW-VIEW that they follow.

    Invariants:

    - Nothing here has been counted. Each message is checked again when its turn comes.
    - A message of a later view counts towards the share of its sender, so a liar can only fill its
      own. A proposal of the current view counts towards the primary's, and is kept only with the
      body that the primary has signed.
    """

    def __init__(self, budget: Budget) -> None:
        self._proposals: BudgetedDict[int, Entry] = BudgetedDict(budget)
        self._messages = FutureMessages(budget)
        self.lowest_view: int | None = None
        """The lowest view among the messages of later views, or None if there are none."""

    def __len__(self) -> int:
        return len(self._proposals) + len(self._messages)

    def keep_proposal(self, primary: int, entry: Entry) -> None:
        """Keep a proposal of the current view until the entry before it has arrived."""
        index = entry.header.index
        if index not in self._proposals:
            self._proposals.put(index, entry, primary, len(entry.body) + OBJECT_BYTES)

    def take_proposal(self, index: int) -> Entry | None:
        """Return and remove the proposal for an index."""
        return self._proposals.pop(index)

    def forget_proposals(self, upto: int | None = None) -> None:
        """Drop the proposals up to an index, or all of them."""
        for index in [i for i in self._proposals if upto is None or i <= upto]:
            self._proposals.pop(index)

    def keep_message(self, sender: int, message: PeerMessage, view: int) -> bool:
        """Keep a message until its view begins. Returns False if the sender has reached a limit."""
        is_kept = self._messages.keep(sender, message)
        if self._messages:
            self.lowest_view = view if self.lowest_view is None else min(self.lowest_view, view)
        return is_kept

    def take_messages(self) -> list[tuple[int, PeerMessage]]:
        """Return and remove the messages of all later views, with their senders."""
        self.lowest_view = None
        return self._messages.take()


class StallDetector:
    """Notices that no entry has become final between two heartbeats. Votes are then repeated."""

    def __init__(self, final: int) -> None:
        self._final = final

    def observe(self, final: int) -> bool:
        """Note the last final index. Returns True if it is the same as last time."""
        before, self._final = self._final, final
        return final == before


class Doubts:
    """What this replica holds against the primary (engine.md, Giving up a view)."""

    def __init__(self) -> None:
        self.reason: ViewChangeReason | None = None
        """What is overdue in the current view, or None."""
        self.late_view = 0
        """The last view in which something has timed out here, even if it came afterwards."""
        self.suspected_view = 0
        """The last view in which others may have counted this replica's suspicion."""

    def set_reason(self, reason: ViewChangeReason | None) -> None:
        """Note what is overdue."""
        self.reason = reason

    def note_suspicion(self, view: int) -> None:
        """Note that others may count on this replica to leave this view."""
        self.suspected_view = view
        if self.reason is ViewChangeReason.TIMEOUT:
            self.late_view = view


@dataclass(frozen=True, slots=True)
class PbftState:
    """PBFT's parts."""

    changes: ViewChanges
    backlog: Backlog
    stalls: StallDetector
    doubts: Doubts


class PbftCore(Core):
    """The core of an epoch in which PBFT runs."""

    def __init__(self, setup: Setup) -> None:
        super().__init__(setup)
        self.pbft = PbftState(
            ViewChanges(self.budget),
            Backlog(self.budget),
            StallDetector(self.record.start_index),
            Doubts(),
        )

    @property
    def new_view(self) -> NewView | None:
        """The NEW-VIEW of the view that was entered last, or None in the first view."""
        election = self.view.election
        first = self.view.first
        return NewView(election, first) if isinstance(election, ViewCertificate) and first else None

    def view_of(self, member: int) -> int:
        """The latest view that a member has asked for or says that it is in, or 0."""
        if member == self.me:
            return self.view.number
        change = self.pbft.changes.by_member.get(member)
        status = self.peers.statuses.get(member)
        return max(change.view if change else 0, status.view if status else 0)

    def opposes(self, member: int, leader: int, *, with_echo: bool) -> bool:
        """Count suspicions of the current view, and the members that have left it."""
        view = self.view_of(member)
        status = self.peers.statuses.get(member)
        if status is None or status.view != view:
            return view > self.view.number
        if view > self.view.number:
            # If that view works, its NEW-VIEW is about to arrive, and no VIEW-CHANGE is needed.
            return not status.active or status.suspect is not None
        return view == self.view.number and super().opposes(member, leader, with_echo=with_echo)

    def enter_view(self, election: AnyElection, start: int, first: Entry | None = None) -> None:
        """Also end the suspicion, which concerned the time before."""
        super().enter_view(election, start, first)
        self._end_suspicion()

    def _end_suspicion(self) -> None:
        self.suspicion.clear()
        self.pbft.doubts.set_reason(None)

    def leave_view(self) -> None:
        """Also end the timer and the suspicion. They belonged to the view that is left."""
        super().leave_view()
        self.pbft.changes.stop_timer()
        self._end_suspicion()

    def forget_votes(self) -> None:
        """Also drop the proposals that waited for their turn."""
        super().forget_votes()
        self.pbft.backlog.forget_proposals()

    def set_stable(self, certificate: Certificate) -> None:
        """Also drop the waiting proposals for indexes that are now final."""
        super().set_stable(certificate)
        self.pbft.backlog.forget_proposals(self.certificates.final)

    def protocol_records(self) -> list[Record]:
        """This replica's last VIEW-CHANGE. Without it, a restart could vote in an earlier view."""
        mine = self.pbft.changes.mine
        return [] if mine is None else [ViewChangeRecord(mine)]

    def restore_protocol_record(self, record: Record) -> None:
        """Restore this replica's VIEW-CHANGE."""
        if isinstance(record, ViewChangeRecord):
            self.pbft.changes.restore(record.change)

    def end_replay(self) -> None:
        """Also note how far the log is final, so that the first heartbeat repeats open votes."""
        super().end_replay()
        self.pbft.stalls.observe(self.certificates.final)
