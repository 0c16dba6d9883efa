"""The cluster's mode as replicated state: network reports of the members, and the decision.

The *mode* is Datacenter, Hybrid or Internet. Internet runs PBFT, and the other two run Raft. An
*epoch* is a part of the log with one protocol and fixed members. The *agreed time* comes from the
log.

Members report their network through the log (dwcp.wire.reports). Every replica thus sees the
same reports at the same position and makes the same decision. A report counts until the member's
next one, or until REPORTS_LIVE measuring intervals of agreed time have passed. Only reports of the
current epoch's members count.

A decision does not switch the protocol by itself. Each member compares it with the current epoch
and asks for a switch if they differ (consensus/epochs). A fail-over to PBFT does not change the
decision.

An administrator's request for another leader is stored here too. The members act on it
(node/mode_agent.py).
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import asdict
from typing import Final

import msgspec
from msgspec import Struct

from dwcp.wire.codes import Code
from dwcp.wire.constants import (
    BEHIND_MS,
    HAND_OVER_GAP_MS_MIN,
    HAND_OVER_GAP_TIMEOUTS,
    INHERITED_MS,
    REPORTS_LIVE,
)
from dwcp.wire.operations import Failure
from dwcp.wire.reasons import Reason
from dwcp.wire.records import EpochRecord, ModePolicy, protocol_of
from dwcp.wire.reports import HandOverRequest, HandOverResponse, NetworkReport, NetworkReported
from dwcp_replica.consensus.epochs.protocol_choice import Preference
from dwcp_replica.consensus.modes.decide import (
    Decision,
    Mode,
    consider,
)
from dwcp_replica.consensus.modes.reach import Reach, median
from dwcp_replica.store.layout import decoder, encode
from dwcp_replica.store.records import WritableRecords
from dwcp_replica.store.refusals import STALE_REPORT

MODES: Final = b"\x05"
_PPM: Final = 1_000_000


class TimedReport(Struct, frozen=True, array_like=True):
    """A member's latest report. `at_ms` is the agreed time at which it was executed."""

    member: bytes
    at_ms: int
    report: NetworkReport


class WantedLeader(Struct, frozen=True, array_like=True):
    """The key of the member that should lead, and the agreed time of that request."""

    member: bytes
    at_ms: int


class ModeState(Struct, frozen=True, array_like=True):
    """Everything that is stored. decide.Decision explains the first fields."""

    mode: Mode
    asked: Mode | None = None
    asked_since_ms: int = 0
    switched_ms: int | None = None
    switches: int = 0
    reports: tuple[TimedReport, ...] = ()
    wanted_leader: WantedLeader | None = None


_decode: Callable[[bytes], ModeState] = decoder(ModeState)


def report_of(network: Reach, stamp_ms: int) -> NetworkReport:
    """Convert a measured network into a report."""
    loss = None if network.loss is None else round(network.loss * _PPM)
    return NetworkReport(stamp_ms, network.rtt_us, network.jitter_us, loss, network.rate_bps)


def network_of(report: NetworkReport) -> Reach:
    """Convert a report into the network that it describes."""
    loss = None if report.loss_ppm is None else report.loss_ppm / _PPM
    return Reach(report.rtt_us, report.jitter_us, loss, report.rate_bps)


class ModeTable:
    """The decision and the reports, as of the last executed entry.

    They are stored in one record.
    """

    def __init__(self, genesis: EpochRecord, records: WritableRecords) -> None:
        self._records = records
        self._record = genesis
        data = records.get(MODES)
        self._first = ModeState(Mode(self.policy.first))
        self.state = self._first if data is None else _decode(data)
        self._saved = data
        self._at_start = self.mode

    def enter(self, record: EpochRecord) -> None:
        """Start an epoch: from now on, its members report."""
        self._record = record
        self._at_start = self.mode

    @property
    def policy(self) -> ModePolicy:
        """The rules of the current epoch."""
        return self._record.settings.modes

    @property
    def mode(self) -> Mode:
        """The mode that should run: the policy's fixed mode, or the members' decision."""
        return self.state.mode if self.policy.detect else Mode(self.policy.first)

    @property
    def fresh_ms(self) -> int:
        """Members repeat a report that is older than this, so that it never expires."""
        return REPORTS_LIVE * self.policy.measure_ms // 2

    def preference(self, record: EpochRecord, applied_index: int) -> Preference | None:
        """Return the switch that a member of this epoch should ask for, or None if none is needed.

        Also returns None until the member has executed everything from before the epoch.
        """
        if not record.settings.modes.detect or applied_index < record.start_index:
            return None
        # Until an entry of the epoch is executed, use the decision at its start.
        at_start = self._at_start if self._record.epoch == record.epoch else self.mode
        preference = Preference(protocol_of(self.mode), protocol_of(at_start))
        return None if preference.protocol == record.protocol else preference

    def restore(self, state: ModeState) -> None:
        """Undo changes by going back to an earlier `state`."""
        self.state = state

    def end_entry(self) -> None:
        """Remember a fixed mode, so that automatic detection starts from it if it is enabled later.

        This must happen inside an entry, where all replicas use the same epoch's settings. Between
        entries, one replica may already have entered the next epoch while another has not.
        """
        if self.state.mode is not self.mode:
            self.state = msgspec.structs.replace(self.state, mode=self.mode, asked=None)

    def save(self) -> None:
        """Write the state to its record, or remove the record if the state is the initial one.

        Members save at different entries (comparison.py). The stored bytes must therefore depend
        only on the current state, and not on which earlier states were saved.
        """
        data = None if self.state == self._first else encode(self.state)
        if data == self._saved:
            return
        if data is None:
            self._records.remove(MODES)
        else:
            self._records.set(MODES, data)
        self._saved = data

    def network(self, now_ms: int) -> Reach:
        """The median of the current reports."""
        counted = [network_of(timed.report) for timed in self._counted(now_ms)]
        # The median keeps f liars from choosing the mode.
        return median(counted, len(self._record.members), self._record.trust)

    def _counted(self, now_ms: int) -> list[TimedReport]:
        """The reports that count at this agreed time."""
        members = {member.identity for member in self._record.members}
        live_ms = REPORTS_LIVE * self.policy.measure_ms
        return [
            timed
            for timed in self.state.reports
            if timed.member in members and now_ms - timed.at_ms <= live_ms
        ]

    # --- reports --------------------------------------------------------------------------------

    def stale(self, member: bytes, report: NetworkReport) -> Failure | None:
        """Check whether the member has sent a newer report. Returns None if this one may count."""
        timed = self.report_of_member(member)
        # A leader can order an old report again, and must not steer the mode with it.
        is_new = timed is None or report.stamp_ms > timed.report.stamp_ms
        return None if is_new else STALE_REPORT

    def report_of_member(self, identity: bytes) -> TimedReport | None:
        """Return the latest report of the member with this key, or None."""
        return next((timed for timed in self.state.reports if timed.member == identity), None)

    def take(self, member: bytes, report: NetworkReport, now_ms: int) -> NetworkReported | Failure:
        """Count a member's report, and decide again."""
        if (failure := self.stale(member, report)) is not None:
            return failure
        # A leader could hold a report back until the network has changed.
        if abs(report.stamp_ms - now_ms) > INHERITED_MS + BEHIND_MS:
            return Failure(Code.FAILED_PRECONDITION, Reason.WRONG_REPORT_TIME)
        members = {member.identity for member in self._record.members}
        kept = {timed.member: timed for timed in self.state.reports if timed.member in members}
        kept[member] = TimedReport(member, now_ms, report)
        reports = tuple(kept[member] for member in sorted(kept))
        self.state = msgspec.structs.replace(self.state, reports=reports)
        self._decide(now_ms)
        return NetworkReported()

    # --- deciding -------------------------------------------------------------------------------

    def hand_over(self, request: HandOverRequest, now_ms: int) -> HandOverResponse | Failure:
        """Store a request for another leader, unless the last one was a moment ago."""
        if self._record.member_with(request.member) is None:
            return Failure(Code.FAILED_PRECONDITION, Reason.BAD_LEADER_TRANSFEREE)
        # Each hand-over pauses writes. Without a gap, one client could pause them forever.
        timeout_ms = self._record.settings.request_timeout_ms
        gap_ms = max(HAND_OVER_GAP_MS_MIN, HAND_OVER_GAP_TIMEOUTS * timeout_ms)
        last = self.state.wanted_leader
        if last is not None and (left_ms := last.at_ms + gap_ms - now_ms) > 0:
            return Failure(
                Code.FAILED_PRECONDITION,
                Reason.HAND_OVER_TOO_SOON,
                (gap_ms // 1000, (left_ms + 999) // 1000),
            )
        wanted = WantedLeader(request.member, now_ms)
        self.state = msgspec.structs.replace(self.state, wanted_leader=wanted)
        return HandOverResponse()

    def _decide(self, now_ms: int) -> None:
        if not self.policy.detect:
            return
        state = self.state
        network = self.network(now_ms)
        decision = Decision(state.mode, state.asked, state.asked_since_ms, state.switched_ms)
        decision, due = consider(decision, network, now_ms, self.policy)
        if due is not None:
            state = msgspec.structs.replace(state, switches=state.switches + 1)
        self.state = msgspec.structs.replace(state, **asdict(decision))
