"""A rate limit for each owner, such as a client or an address: a token bucket that allows debt.

Instead of counting tokens, it stores the time at which an owner's use will be paid off. An owner is
in debt while that time is more than one burst ahead. For example, with `per_s=10` and `burst=20`, a
cost of 50 is paid off after 5 s. The burst covers 2 s of that, so the owner must wait for 3 s.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Hashable
from math import inf
from typing import Generic, TypeVar

K = TypeVar("K", bound=Hashable)


class Allowance(Generic[K]):
    """Each owner may use `burst` at once, and `per_s` in each second after that.

    The caller chooses the unit, such as bytes or seconds of processor time, and passes a monotonic
    time. An owner without debt may do one more thing of any size, so nothing is too large to ever
    pass, and a cost can be charged after it was measured.

    With `is_shared`, the owners that were recently charged get equal parts of `per_s` and `burst`.
    Debt beyond `wait_ms_max` is forgiven. To save memory, an owner is forgotten once its use has
    been paid off for `idle_ms`, or for the time of one burst if that is longer.
    """

    def __init__(
        self,
        per_s: float,
        burst: float,
        *,
        is_shared: bool = False,
        wait_ms_max: float = inf,
        idle_ms: float = 0,
    ) -> None:
        self._unit_ms = 1000 / per_s
        self._burst_ms = burst * self._unit_ms
        self._idle_ms = max(idle_ms, self._burst_ms)
        self._is_shared = is_shared
        self._wait_ms_max = wait_ms_max
        self._paid_ms: OrderedDict[K, float] = OrderedDict()
        """The time at which each owner's use is paid off."""

    def __len__(self) -> int:
        """The number of owners that were recently charged."""
        return len(self._paid_ms)

    def wait_ms(self, owner: K, now_ms: float) -> float:
        """The time until this owner has no debt; usually 0."""
        return max(0.0, self._paid_ms.get(owner, -inf) - self._burst_ms - now_ms)

    def charge(self, owner: K, cost: float, now_ms: float) -> None:
        """Count what an owner has used."""
        paid_ms = max(self._paid_ms.pop(owner, now_ms), now_ms)
        self._forget_idle(now_ms)
        parts = len(self._paid_ms) + 1 if self._is_shared else 1
        latest_ms = now_ms + self._burst_ms + self._wait_ms_max
        self._paid_ms[owner] = min(paid_ms + cost * parts * self._unit_ms, latest_ms)

    def take(self, owner: K, cost: float, now_ms: float) -> bool:
        """Charge an owner if it has any allowance left. Returns whether it was charged."""
        has_room = self._paid_ms.get(owner, -inf) - self._burst_ms < now_ms
        if has_room:
            self.charge(owner, cost, now_ms)
        return has_room

    def _forget_idle(self, now_ms: float) -> None:
        while self._paid_ms:
            owner, paid_ms = self._paid_ms.popitem(last=False)
            if paid_ms > now_ms - self._idle_ms:
                # Move this active owner to the end, so that the next call checks the others.
                self._paid_ms[owner] = paid_ms
                return
