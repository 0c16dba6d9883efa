"""The actions that the web console offers. This module loads quickly, and asks no member."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final, get_args

from dwcp.wire.quorum import SIZES
from dwcp.wire.records import Mode
from dwcp_console.actions import Offer

MODES: Final = ("Auto", *get_args(Mode))


def offers_of(spec: Mapping[str, Any], members: Sequence[str], leader: str | None) -> list[Offer]:
    """The actions that change the resource. `spec` has its defaults, `members` are our own."""
    sizes = tuple(map(str, SIZES[spec["trust"]]))
    alone = "No other member can take over." if len(members) == 1 else ""
    shared = "The sites decide this together: change spec.policy." if "policy" in spec else ""
    if shared:
        alone = "Only the leader's own site can do this." if leader not in members else ""
    return [
        Offer("scale", sizes, str(spec["replicas"]), refusal=shared),
        Offer("replace", tuple(members)),
        Offer("hand-over", current=leader or "", refusal=alone),
        Offer("mode", MODES, spec.get("policy", spec)["mode"], refusal=shared),
    ]


def own_members(status: Mapping[str, Any]) -> list[str]:
    """The members in a status, without those of other sites."""
    if "version" not in (policy := status.get("policy", {})):
        return list(status.get("membership", {}).get("names", ()))
    return [
        name for one in status["sites"] if one["name"] == policy["site"] for name in one["members"]
    ]


def offers_by_status(spec: Mapping[str, Any], status: Mapping[str, Any]) -> list[Offer]:
    """The same, for the members and the leader in the operator's last status."""
    return offers_of(spec, own_members(status), status.get("leader"))
