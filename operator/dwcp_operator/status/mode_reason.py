"""Why a mode runs, for the status."""

from __future__ import annotations

from dwcp.wire.records import ModePolicy


def mode_reason(
    rule: ModePolicy, runs: str | None, round_trip_us: int | None, *, exact: bool = True
) -> str:
    """Why this mode runs, in one sentence; with the measured figure if `exact`."""
    if runs is None:
        return "Unknown: too few members report the same mode"
    if rule.fixed == runs:
        return f"{runs}: set by spec.mode"
    if rule.fixed is not None:
        then = "takes over as soon as the members agree"
        return f"{runs}: {rule.fixed} is set by spec.mode and {then}"
    if round_trip_us is None:
        return f"{runs}: the round trip to a quorum is unknown"
    mode, where = _range(rule, round_trip_us)
    measured = f"{round_trip_us / 1000:.1f} ms to a quorum," if exact else "round trip to a quorum"
    follows = "" if mode == runs else f"; switches to {mode} if this lasts"
    if follows and rule.rate_bps and mode != "Internet":
        follows += f" and the bandwidth exceeds {rule.rate_bps // 10**6} Mbit/s"
    return f"{runs}: {measured} {where}{follows}"


def _range(rule: ModePolicy, round_trip_us: int) -> tuple[str, str]:
    """The mode for this round trip, and the threshold that says so."""
    if round_trip_us < rule.rtt_low_us:
        return "Datacenter", f"below {rule.rtt_low_us // 1000} ms"
    if round_trip_us > rule.rtt_high_us:
        return "Internet", f"above {rule.rtt_high_us // 1000} ms"
    return "Hybrid", f"between {rule.rtt_low_us // 1000} and {rule.rtt_high_us // 1000} ms"
