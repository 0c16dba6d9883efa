"""The resource's fields for choosing the mode, and their conversion to a ModePolicy."""

from __future__ import annotations

from typing import Annotated, Final, Literal

from pydantic import Field

from dwcp.wire.members.modes import describe_network
from dwcp.wire.records import DEFAULTS, Mode, ModePolicy
from dwcp_operator.resource.fields import Model, Time

_FIRST: Final[dict[str, Mode]] = {
    "Auto": "Internet",
    "Datacenter": "Datacenter",
    "Hybrid": "Hybrid",
    "Internet": "Internet",
}
"""The initial mode. A cluster that measures its network starts in the safest one."""


class Modes(Model):
    """How the members measure their network and choose the mode."""

    detection: bool = True
    """With mode Auto, members measure the network and choose the mode. If false, Auto is the same
    as Internet."""
    pinned: bool = False
    """Keep the current mode, regardless of network conditions."""
    round_trip_low_ms: Annotated[int, Field(ge=1, le=3_600_000)] = DEFAULTS.modes.rtt_low_us // 1000
    """Use Datacenter if the round trip to a quorum is shorter than this, in milliseconds."""
    round_trip_high_ms: Annotated[int, Field(ge=1, le=3_600_000)] = (
        DEFAULTS.modes.rtt_high_us // 1000
    )
    """Use Internet if the round trip to a quorum is longer than this, in milliseconds. Between the
    two limits, use Hybrid. By default they are equal, and Auto never chooses Hybrid."""
    bandwidth_mbps: Annotated[int, Field(ge=0, le=10_000_000)] = DEFAULTS.modes.rate_bps // 10**6
    """Use Internet if the bandwidth is lower than this, in megabits per second. 0 ignores the
    bandwidth."""
    hysteresis_percent: Annotated[int, Field(ge=0, le=99)] = 10
    """How far a value must be beyond a threshold before the mode changes, in percent of the
    threshold."""
    dwell_seconds: Annotated[int, Field(ge=0, le=86_400)] = 20
    """How long the measurements must favor another mode before the cluster switches."""
    cooldown_seconds: Annotated[int, Field(ge=0, le=86_400)] = 30
    """The minimum time between two automatic switches."""
    measure_seconds: Annotated[int, Field(ge=1, le=3600)] = 10
    """Time between two measurements."""
    probe_kib: Annotated[int, Field(ge=0, le=4096)] = 1024
    """How much data one measurement of a fast link's bandwidth may send, in KiB. 0 turns it off."""

    def policy(self, mode: str) -> ModePolicy:
        """The policy for the genesis of a cluster with this spec.mode."""
        return ModePolicy(
            detect=self.detection and mode == "Auto" and not self.pinned,
            first=_FIRST[mode],
            pinned=self.pinned,
            rtt_low_us=self.round_trip_low_ms * 1000,
            rtt_high_us=max(self.round_trip_low_ms, self.round_trip_high_ms) * 1000,
            rate_bps=self.bandwidth_mbps * 1_000_000,
            hysteresis_permille=self.hysteresis_percent * 10,
            dwell_ms=self.dwell_seconds * 1000,
            cooldown_ms=self.cooldown_seconds * 1000,
            measure_ms=self.measure_seconds * 1000,
            probe_bytes=self.probe_kib * 1024,
        )


class ModeChangeStatus(Model):
    """A change of the active mode, for any reason."""

    time: Time
    """When the operator noticed the change."""
    before: Literal["Datacenter", "Hybrid", "Internet"]
    """The mode before the change."""
    reason: str
    """The mode after the change, and why."""


class ModeSwitchStatus(Model):
    """One change of the mode that the members decided: f+1 of them say the same."""

    before: Literal["Datacenter", "Hybrid", "Internet"]
    """The mode before the change."""
    after: Literal["Datacenter", "Hybrid", "Internet"]
    """The mode after the change."""
    reason: Literal["network", "forced"]
    """network: because of the measurements. forced: an administrator asked for it."""
    index: int
    """The log entry at which the members decided."""
    time: Time
    """When the members decided."""
    round_trip_us: int | None = None
    """Round trip to a quorum, in microseconds: the median of the members' measurements."""
    jitter_us: int | None = None
    """Jitter of the round trip, in microseconds."""
    loss_ppm: int | None = None
    """Retransmitted TCP segments per million."""
    bandwidth_kbps: int | None = None
    """Bandwidth to a quorum, in kilobits per second."""

    def sentence(self) -> str:
        """What happened, and the numbers that led to it."""
        numbers = describe_network(
            self.round_trip_us, self.jitter_us, self.loss_ppm, self.bandwidth_kbps
        )
        return f"{self.before} to {self.after} at index {self.index} ({self.reason}): {numbers}"
