"""Why a mode runs, for the status."""

from __future__ import annotations

from dwcp_operator.plan.observation import ModeRule


def mode_reason(
    rule: ModeRule, runs: str | None, round_trip_us: int | None, *, exact: bool = True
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
    return f"{runs}: {measured} {where}{follows}"


def _range(rule: ModeRule, round_trip_us: int) -> tuple[str, str]:
    """The mode for this round trip, and the threshold that says so."""
    if round_trip_us < rule.near_ms * 1000:
        return "Datacenter", f"below {rule.near_ms} ms"
    if round_trip_us > rule.far_ms * 1000:
        return "Internet", f"above {rule.far_ms} ms"
    return "Hybrid", f"between {rule.near_ms} and {rule.far_ms} ms"
