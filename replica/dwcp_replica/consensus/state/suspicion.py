"""Whom this replica suspects, and whether it is in a position to (rules/suspicion.py)."""

from __future__ import annotations

from dataclasses import dataclass

from dwcp_replica.consensus.state.timers import Timers


@dataclass(frozen=True, slots=True)
class _Suspect:
    member: int | None = None
    until_ms: int = 0

    def at(self, now_ms: int) -> int | None:
        return self.member if now_ms < self.until_ms else None


class Suspicion:
    """The leader that this replica wants to replace.

    Invariants:

    - A complaint lasts exactly as long as its reason. So the outages of different members do not
      add up, and a lasting fault is never forgotten.
    - A judgement of speed and an echo expire unless they are renewed.
    """

    def __init__(self) -> None:
        self.complaint: int | None = None
        """The PBFT primary that this replica has stopped waiting for."""
        self._judgement = _Suspect()
        self._echo = _Suspect()

    def suspect_at(self, now_ms: int) -> int | None:
        """The member that is suspected at this time, or None."""
        own = self._own_suspect_at(now_ms)
        return self._echo.at(now_ms) if own is None else own

    def is_echo_at(self, now_ms: int) -> bool:
        """True if this replica suspects a member only because others do."""
        return self._own_suspect_at(now_ms) is None and self._echo.at(now_ms) is not None

    def is_judged_at(self, now_ms: int) -> bool:
        """True if this replica has found a leader too slow."""
        return self._judgement.at(now_ms) is not None

    def _own_suspect_at(self, now_ms: int) -> int | None:
        return self._judgement.at(now_ms) if self.complaint is None else self.complaint

    def complain(self, member: int | None) -> None:
        """Suspect a member until further notice. None withdraws the complaint."""
        self.complaint = member

    def judge(self, member: int, until_ms: int) -> None:
        """Find a member too slow until this time."""
        self._judgement = _Suspect(member, until_ms)

    def echo(self, member: int, until_ms: int) -> None:
        """Support the suspicion of others until this time."""
        if self._judgement.member != member:
            self._judgement = _Suspect()  # that of an earlier leader would hide the echo
        self._echo = _Suspect(member, until_ms)

    def clear(self) -> None:
        """Suspect nobody."""
        self.complaint = None
        self._judgement = _Suspect()
        self._echo = _Suspect()


class Outage:
    """The time in which this replica hears no quorum, and a timeout afterwards.

    Its requests are then late through no fault of the leader, so it starts no suspicion or PANIC.

    Invariant: an outage is never extended, and a tick lies between two of them. So flapping links
    can delay a suspicion, but cannot prevent it.
    """

    def __init__(self) -> None:
        self._since_ms: int | None = None
        self._until_ms: int | None = None

    @property
    def is_on(self) -> bool:
        """True during an outage."""
        return self._since_ms is not None

    def observe(self, now_ms: int, quorum_silent_ms: int, timers: Timers) -> None:
        """Note for how long no quorum has been heard. Call this at each tick."""
        if self._since_ms is None:
            if quorum_silent_ms > timers.silence_ms:
                self._since_ms = now_ms
        elif self._until_ms is None:
            if now_ms - quorum_silent_ms >= self._since_ms:
                self._until_ms = now_ms + timers.timeout_ms()
        elif now_ms >= self._until_ms:
            self._since_ms = None
            self._until_ms = None
