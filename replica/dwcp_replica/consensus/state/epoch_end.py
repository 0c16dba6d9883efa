"""The state of a replica while its epoch ends: triggers, SEALs and the slot."""

from __future__ import annotations

from typing import Final

from dwcp.wire.epoch_chain import SlotPhase
from dwcp_replica.consensus.log.chain import LogEntry
from dwcp_replica.consensus.log.recover_rule import Statement
from dwcp_runtime.wire.epochs import (
    Panic,
    Seal,
    SlotCertificate,
    SlotChange,
    SlotProposal,
    SlotValue,
    SlotVote,
)
from dwcp_runtime.wire.switch import AdminOrder, Switch, SwitchRequest, VersionOffer

ORDERS_MAX: Final = 4
"""The latest orders of the admin that are kept for one epoch."""
VIEWS_KEPT: Final = 8
"""For each member, votes in this many views of the slot are kept: the highest ones."""


class SlotVotes:
    """Verified votes of one phase. Only the latest few of each member are kept."""

    def __init__(self) -> None:
        self._votes: dict[int, dict[int, SlotVote]] = {}

    def add(self, vote: SlotVote) -> bool:
        """Add a vote. Returns False if the member has already voted in this view."""
        own = self._votes.setdefault(vote.member, {})
        # A member counts once in each view, and only a few of its views are kept: a liar can sign
        # votes for any number of them.
        if vote.view in own:
            return False
        own[vote.view] = vote
        while len(own) > VIEWS_KEPT:
            del own[min(own)]
        return True

    def of(self, member: int, view: int) -> SlotVote | None:
        """A member's vote in a view, or None."""
        return self._votes.get(member, {}).get(view)

    def matching(self, view: int, value: bytes) -> list[SlotVote]:
        """The votes for this value in this view, sorted by member."""
        votes = (own.get(view) for _, own in sorted(self._votes.items()))
        return [vote for vote in votes if vote is not None and vote.value == value]


class SlotState:
    """One member's state in the slot, the instance of PBFT that decides the next record.

    Invariants (epochs.md, Switching, step 3):

    - `view` never goes down, and the member accepts one value in each view. Two quorums share an
      honest member, so two values cannot be prepared in the same view.
    - `prepared` is of the highest view in which this member has sent COMMIT. Its VIEW-CHANGEs show
      it, so that later views propose a value that may already be decided.
    - `outcome` never changes once it is set.
    """

    def __init__(self) -> None:
        self.view = 0
        """The current view, or the one that this member asks for."""
        self.change: SlotChange | None = None
        """This member's VIEW-CHANGE for `view`."""
        self.changes: dict[int, SlotChange] = {}
        """The latest VIEW-CHANGE of each member."""
        self.proposal: SlotProposal | None = None
        """This member's latest proposal."""
        self.waiting: dict[int, tuple[SlotProposal, int]] = {}
        """For each primary, a proposal whose value cannot be checked yet, and its sender."""
        self.voted: tuple[int, bytes] | None = None
        """The view and digest of the value that this member accepted last."""
        self.votes: dict[SlotPhase, SlotVotes] = {
            "slot-prepare": SlotVotes(),
            "slot-commit": SlotVotes(),
        }
        self.prepared: SlotCertificate | None = None
        self.outcome: SlotCertificate | None = None
        """A quorum of COMMITs."""
        self.values: dict[bytes, SlotValue] = {}
        self.wanted: set[bytes] = set()
        """The digests of the values that are being fetched."""
        self.starts: dict[bytes, list[LogEntry]] = {}
        """For each value, the entries up to the next epoch's start that this member's log lacks."""
        self.timer_ms: int | None = None
        """When the timer of `view` began, or None."""
        self.gathering_ms: int | None = None
        """Since when this member, as the primary, waits for the bodies that its value needs."""

    # --- proposals and votes ---------------------------------------------------------------------

    def propose(self, proposal: SlotProposal) -> None:
        """Keep this member's proposal for repetitions."""
        self.proposal = proposal

    def postpone(self, proposal: SlotProposal, sender: int) -> None:
        """Keep a proposal until its value can be checked. It replaces its primary's last one."""
        self.waiting[proposal.member] = (proposal, sender)

    def drop_proposal(self, member: int) -> None:
        """Drop the waiting proposal of a primary."""
        del self.waiting[member]

    def accept(self, view: int, value: SlotValue, now_ms: int) -> None:
        """Enter a view with this value. Of the other values, only the prepared one is kept."""
        assert self.voted is None or self.voted[0] < view, "one value in a view"
        assert view >= self.view, f"a slot vote below the view asked for: {view} < {self.view}"
        # Votes are for the whole record. Two records can have the same start and different
        # protocols or members (epochs.md, Switching, step 3).
        digest = value.record.hash()
        if view > self.view:
            self.view = view
            self.change = None
        self.voted = (view, digest)
        # The prepared value may already be decided elsewhere. A later primary must propose it
        # again, and may have to fetch it from this member.
        needed = {digest} if self.prepared is None else {digest, self.prepared.value}
        self.values[digest] = value
        self.values = {key: item for key, item in self.values.items() if key in needed}
        self.starts = {key: item for key, item in self.starts.items() if key in needed}
        self.timer_ms = now_ms

    def add_vote(self, vote: SlotVote) -> None:
        """Count a verified vote."""
        self.votes[vote.phase].add(vote)

    def set_prepared(self, certificate: SlotCertificate) -> None:
        """Keep a quorum of PREPAREs for the accepted value."""
        self.prepared = certificate

    def decide(self, certificate: SlotCertificate) -> None:
        """Keep a quorum of COMMITs."""
        assert self.outcome is None, "the slot decides once"
        self.outcome = certificate

    # --- changing views --------------------------------------------------------------------------

    def ask_for_view(self, change: SlotChange) -> None:
        """Give up the current view with this VIEW-CHANGE."""
        assert change.view > self.view, f"views only go up: {self.view} -> {change.view}"
        self.restore_change(change)
        self.timer_ms = self.gathering_ms = None

    def add_change(self, change: SlotChange) -> None:
        """Keep a member's verified VIEW-CHANGE."""
        self.changes[change.member] = change

    def start_timer(self, now_ms: int) -> None:
        """Start the timer of the current view."""
        self.timer_ms = now_ms

    # --- values ----------------------------------------------------------------------------------

    def want_value(self, digest: bytes) -> None:
        """Note that the value with this digest is being fetched."""
        self.wanted.add(digest)

    def receive_value(self, value: SlotValue) -> None:
        """Keep a value that was asked for."""
        digest = value.record.hash()
        self.wanted.remove(digest)
        self.values[digest] = value

    def keep_start(self, digest: bytes, entries: list[LogEntry]) -> None:
        """Keep the checked entries that this member's log needs if the value is decided."""
        self.starts[digest] = entries

    def wait_for_bodies(self, now_ms: int) -> int:
        """Note that this member's own value lacks bodies. Returns for how many ms it has waited."""
        if self.gathering_ms is None:
            self.gathering_ms = now_ms
        return now_ms - self.gathering_ms

    def stop_waiting_for_bodies(self) -> None:
        """Note that the bodies have arrived, or are given up."""
        self.gathering_ms = None

    # --- after a restart -------------------------------------------------------------------------

    def restore_vote(self, view: int, value: SlotValue, proposal: SlotProposal | None) -> None:
        """Restore an accepted value, and this member's proposal of it, if it made one."""
        # A new log file repeats earlier votes, and a crash may cut off the records after them. They
        # must not take back a later vote or VIEW-CHANGE that the old file shows.
        if view >= self.view:
            self.view = view
            self.change = None
        if self.voted is None or view > self.voted[0]:
            self.voted = (view, value.record.hash())
        self.values[value.record.hash()] = value
        self.proposal = proposal or self.proposal

    def restore_change(self, change: SlotChange) -> None:
        """Restore this member's VIEW-CHANGE."""
        self.view = change.view
        self.change = change
        self.changes[change.member] = change


class EpochEnd:
    """The reasons to end the epoch, the SEALs, and the slot.

    Invariants:

    - All PANICs, requests, orders and `seals` are verified. Each member has one of each kind, so a
      liar cannot make up f+1 requests or a quorum of SEALs alone.
    - `statements` has the content of each SEAL in `seals`.
    - `seal` is on disk before it is sent, and is only repeated afterwards. The next epoch starts
      from what a quorum of SEALs shows (epochs.md, Switching, step 2).
    """

    def __init__(self) -> None:
        self.panics: dict[int, Panic] = {}
        self.requests: dict[int, SwitchRequest] = {}
        self.offers: dict[int, VersionOffer] = {}
        self.orders: list[AdminOrder] = []
        self.switch_wanted: Switch | None = None
        """The SWITCH that this replica should propose now, as the leader."""
        self.switch_since_ms: int | None = None
        """Since when the leader could have proposed a SWITCH."""
        self.is_checkpoint_overdue = False
        """True if the epochs so far have ended before their checkpoints became stable."""
        self.seal: Seal | None = None
        """This member's own SEAL."""
        self.seals: dict[int, Seal] = {}
        self.statements: dict[int, Statement] = {}
        self.postponed: dict[int, Seal] = {}
        """The SEALs whose election certificates are still being fetched."""
        self.excluded: set[int] = set()
        """The members whose SEAL shows an entry that is invalid, or whose body nobody sends."""
        self.slot = SlotState()

    # --- reasons ---------------------------------------------------------------------------------

    def add_panic(self, panic: Panic) -> None:
        """Count a member's PANIC."""
        self.panics[panic.member] = panic

    def add_request(self, request: SwitchRequest) -> None:
        """Count a member's request for a protocol. It replaces the member's last one."""
        self.requests[request.member] = request

    def add_offer(self, offer: VersionOffer) -> None:
        """Count a member's offer of a cluster version. It replaces the member's last one."""
        self.offers[offer.member] = offer

    def has_order(self, order: AdminOrder) -> bool:
        """True if this order is kept, or an equal one that expires later."""
        return any(
            kept.renews(order) and kept.expires_ms >= order.expires_ms for kept in self.orders
        )

    def valid_orders(self, stamp_ms: int) -> list[AdminOrder]:
        """The orders that have not expired at this agreed time, oldest first."""
        return [order for order in self.orders if order.expires_ms >= stamp_ms]

    def add_order(self, order: AdminOrder) -> bool:
        """Keep an order of the admin. Returns False if it took the place of another."""
        # The operator signs an order again in each round. These copies must not push out others.
        for place, kept in enumerate(self.orders):
            if order.renews(kept):
                self.orders[place] = order
                return False
        fits = len(self.orders) < ORDERS_MAX
        self.orders = [*self.orders, order][-ORDERS_MAX:]
        return fits

    def note_switch(self, switch: Switch | None, now_ms: int, *, leads: bool, is_due: bool) -> None:
        """Note the SWITCH that is possible now, if any, and whether the leader must propose one."""
        self.switch_wanted = switch if leads else None
        if not is_due:
            self.switch_since_ms = None
        elif self.switch_since_ms is None:
            self.switch_since_ms = now_ms

    def note_checkpoint(self, *, is_overdue: bool) -> None:
        """Note whether a SWITCH has to wait for a stable checkpoint."""
        self.is_checkpoint_overdue = is_overdue

    # --- SEALs -----------------------------------------------------------------------------------

    def set_my_seal(self, seal: Seal) -> None:
        """Keep this member's SEAL for repetitions."""
        self.seal = seal

    def add_seal(self, seal: Seal, statement: Statement) -> None:
        """Count a verified SEAL."""
        self.postponed.pop(seal.member, None)
        self.seals[seal.member] = seal
        self.statements[seal.member] = statement

    def postpone(self, seal: Seal) -> None:
        """Keep a SEAL until the election certificates that it names have arrived."""
        self.postponed[seal.member] = seal

    def exclude(self, member: int) -> None:
        """Leave a member's SEAL out of this member's proposals."""
        self.excluded.add(member)
