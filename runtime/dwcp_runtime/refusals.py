"""Counts the requests and connections that limits refuse, in members and in gateways.

Each refusal is counted in a metric, by limit and by owner. The owner is the party whose share ran
out, such as a client. Refusals that go on for a while are "lasting", and appear in the cluster's
status.

Only members contribute to that status, so a gateway sends them a note about its refusals. The
members then notice lasting refusals even if those are spread over several gateways.
"""

from __future__ import annotations

from collections.abc import Callable
from time import monotonic
from typing import Final, NamedTuple, cast, get_args

from prometheus_client import CollectorRegistry, Counter

from dwcp.limits import Allowance, Limit, Owner
from dwcp.wire.hello import GatewayLimit, RefusalNote

OWNERS_MAX: Final = 64
"""Further owners share one label value, because each value costs memory here and in Prometheus."""
LASTING_S: Final = 30.0
"""Refusals become lasting after this time. A pause of the same length ends that state."""


class _Streak(NamedTuple):
    """The times of the first and the last refusal in a series without a long pause."""

    first_s: float
    last_s: float

    def is_current(self, now_s: float) -> bool:
        return now_s - self.last_s < LASTING_S

    def is_lasting(self, now_s: float) -> bool:
        return self.is_current(now_s) and self.last_s - self.first_s >= LASTING_S


class Refusals:
    """Keeps the metric `dwcp_refusals_total`, and finds lasting refusals."""

    def __init__(self, registry: CollectorRegistry) -> None:
        about = "Requests and connections that a limit refused or ended."
        self.counter = Counter("dwcp_refusals", about, ("limit", "owner"), registry=registry)
        self.on_note: Callable[[RefusalNote], None] | None = None
        """A gateway sets this to notify the members, at most once a second for each limit."""
        self._notes = Allowance[Limit](per_s=1, burst=0)
        self._named: set[Owner] = set()
        self._streaks: dict[str, _Streak] = {}
        """The streak of each limit and owner. Other threads change it, so iterate over a copy."""

    def count(self, limit: Limit, owner: Owner | None = None) -> None:
        """Count one refusal. Pass an owner only if the caller has proved who it is."""
        owner_label = str(owner) if self._try_to_name(owner) else "other"
        self.counter.labels(limit, owner_label).inc()
        # Oversized requests never count as lasting. The owner's next request may well succeed, and
        # an attacker could replay an oversized read to make the owner look blocked.
        if limit != "too-large":
            self.remember(limit, owner)
        is_reported = limit in get_args(GatewayLimit)
        if self.on_note and is_reported and self._notes.take(limit, 1, monotonic() * 1000):
            self.on_note(RefusalNote(cast("GatewayLimit", limit)))

    def _try_to_name(self, owner: Owner | None) -> bool:
        """Give the owner its own label value if there is room. True if it has one."""
        # Unauthenticated callers can have any number of addresses, and would use up the values.
        if owner is not None and owner.kind != "address" and len(self._named) < OWNERS_MAX:
            self._named.add(owner)
        return owner in self._named

    def remember(self, limit: str, owner: Owner | None) -> None:
        """Record a refusal for `lasting` only. `limit` must come from a fixed list."""
        if owner is None or owner.kind == "address":
            return
        name = f"{limit} ({owner})"
        now_s = monotonic()
        if name not in self._streaks:
            self._forget_old_streaks(now_s)
        streak = self._streaks.get(name)
        if streak is not None and streak.is_current(now_s):
            self._streaks[name] = _Streak(streak.first_s, now_s)
        else:
            self._streaks[name] = _Streak(now_s, now_s)

    def _forget_old_streaks(self, now_s: float) -> None:
        streaks = self._streaks.copy().items()
        self._streaks = {name: streak for name, streak in streaks if streak.is_current(now_s)}

    def lasting(self) -> tuple[str, ...]:
        """The limits that keep refusing an owner, as in "leases (client/web)"."""
        streaks = sorted(self._streaks.copy().items())
        now_s = monotonic()
        names = [name for name, streak in streaks if streak.is_lasting(now_s)]
        return tuple(names[:OWNERS_MAX])
