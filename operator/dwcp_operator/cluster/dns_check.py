"""Detects that DNS resolves none of the members' names, so that the status can warn of it.

Such an outage is invisible at first, because connections stay open and processes remember
addresses. But new clients cannot connect, and neither can a member that restarts.

The operator's regular test request already looks up all members. This check reuses the results, so
a healthy cluster costs no extra queries. It skips members that do not answer, because a stopped Pod
has no DNS name. It also skips members of other sites, because somebody else controls their names.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from dwcp.net.dial import host_of
from dwcp.net.resolve import look_up, lookup_problem
from dwcp_operator.plan.observation import MemberObserved

PATIENCE_S: Final = 8.0
"""How long lookups must fail. This exceeds the 5 s after which libc repeats a lost query."""
REPEAT_S: Final = 2.0


class DnsCheck:
    """Follows the lookups for one cluster, and repeats them while they fail."""

    def __init__(self) -> None:
        self._failing_since_s: float | None = None
        self._repeat_at_s = 0.0

    def problem(self, members: Iterable[MemberObserved], now_s: float) -> str | None:
        """A message for the user if all lookups have failed for PATIENCE_S, otherwise None."""
        hosts = [
            host_of(member.endpoint) for member in members if member.report and not member.is_remote
        ]
        if not hosts or not all(map(lookup_problem, hosts)):
            self._failing_since_s = None
            return None
        if self._failing_since_s is None:
            self._failing_since_s = now_s
        if now_s >= self._repeat_at_s:
            self._repeat_at_s = now_s + REPEAT_S
            for host in hosts:
                look_up(host)
        if now_s - self._failing_since_s < PATIENCE_S:
            return None
        return (
            f"DNS gives the operator no address for any member, such as {hosts[0]}. New clients "
            "and restarted members may be unable to connect: check the name servers and the "
            "network to them"
        )
