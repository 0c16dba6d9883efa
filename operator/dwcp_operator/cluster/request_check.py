"""Finds out whether a write would succeed, by sending a request as a new client would.

Members can vote while no request gets through: a leader may ignore clients, or sessions may be
refused. So each check connects, opens a session, and sends a write that changes nothing.

A check is too costly to run every few seconds. It also tells us little while other clients write
successfully, or while nobody tries to write. So regular checks are rare, and an extra check runs
when writes stop or requests begin to wait. The reconciler shows the result in the status.

Requests can also get through while too few members are seen to vote, because some do not answer us,
or lie. `QuorumProof` finds that out.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterable
from typing import Final

from dwcp import errors
from dwcp.client import Client
from dwcp.limits import Allowance, Backoff
from dwcp.wire.codes import Code
from dwcp.wire.operations import LeaseKeepAliveRequest
from dwcp_operator.plan.observation import RequestResult

PROBE: Final = LeaseKeepAliveRequest(0)
"""Renews a lease that cannot exist. It goes through the log even if the client may not write."""
RETRY: Final = Backoff(500, 5000)
QUIET_S: Final = 0.9
"""A little less than the time between two rounds."""
FEW_SITES_MAX: Final = 6
FEW_SITES_PAUSE_S: Final = 30.0
PAUSE_PER_SITE_S: Final = 10.0
TIMEOUT_MS_MIN: Final = 5_000
REQUEST_TIMEOUTS: Final = 3
"""A check waits this many times spec.requestTimeout, so it outlasts a change of leader."""
PROOF_EVERY_S: Final = 5.0
"""How often a request is sent while nothing else shows that there is a quorum."""
_EARLY: Final[Allowance[None]] = Allowance(per_s=2, burst=20)
"""Limits the extra checks of all clusters. If writes are rare, each would cause a check."""


def site_pause_s(site_count: int) -> float:
    """The least time between two regular checks of one site. 0 for a cluster without sites."""
    # Every site checks, and all members send their votes to all others. So this traffic grows with
    # the cube of the sites. Many sites therefore share one rate.
    if site_count > FEW_SITES_MAX:
        return site_count * PAUSE_PER_SITE_S
    return FEW_SITES_PAUSE_S if site_count else 0.0


class RequestCheck:
    """Checks one cluster in the background, every `every_s` seconds. Call `close` at the end."""

    def __init__(
        self, names: Callable[[], Iterable[str]], connect: Callable[[str], Client], every_s: float
    ) -> None:
        """`names` lists the clients. `connect` creates one of them, or raises BadCluster."""
        self.new_key_s_max = 15.0
        """How much longer the last success counts while the client's key is being replaced."""
        self.timeout_ms_min = TIMEOUT_MS_MIN
        self.site_count = 0
        """The number of sites in the cluster's policy, if it has one."""
        self._names = names
        self._connect = connect
        self._every_s_min = every_s
        self._task: asyncio.Task[None] | None = None
        self._ended_s = 0.0
        self._pause_s = 0.0
        self._retries = 0
        self._activity: object = None
        self._checked_activity: object = None
        self._activity_s: float | None = None
        """When `_activity` last changed, unless a check has begun since."""
        self.result: RequestResult | None = None
        """The result of the latest check. None if there is none yet."""

    @property
    def _every_s(self) -> float:
        return max(self._every_s_min, site_pause_s(self.site_count))

    def start_if_due(
        self, request_timeout_ms: int, activity: object, *, is_urgent: bool = False
    ) -> None:
        """Start a check if the last one is old enough, or `activity` has stopped changing."""
        now_s = time.monotonic()
        if activity != self._activity:
            self._activity = activity
            # In an idle cluster, another site's check looks like a stuck request for a moment. If
            # that caused a check here, the sites would keep each other busy.
            self._activity_s = None if activity == self._checked_activity else now_s
        if self._task is not None:
            if not self._task.done():
                return
            task = self._task
            self._task = None
            task.result()  # a bug must not look like a passed check
        pause_s = min(self._pause_s, RETRY.wait_s(0)) if is_urgent else self._pause_s
        has_stopped = self._activity_s is not None and now_s >= self._activity_s + QUIET_S
        is_due = now_s >= self._ended_s + pause_s
        if is_due or (has_stopped and _EARLY.take(None, 1, now_s * 1000)):
            self._activity_s = None
            self._checked_activity = activity
            self._task = asyncio.create_task(self.run(request_timeout_ms))

    async def wait_for_first(self, timeout_s: float) -> None:
        """Wait for the running check, unless an earlier one has a result."""
        if self._task is not None and self.result is None:
            await asyncio.wait((self._task,), timeout=timeout_s)

    async def close(self) -> None:
        """Cancel the running check, and forget the result. The next check is due at once."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait((self._task,))
        self._task = None
        self.result = None
        self._pause_s = 0.0

    async def run(self, request_timeout_ms: int) -> None:
        """Check now, and set `result`. It fails if no client's request gets through."""
        timeout_ms = max(self.timeout_ms_min, REQUEST_TIMEOUTS * request_timeout_ms)
        failures: list[Exception] = []
        was_sent = False
        # A limit that refuses only one client is no outage of the cluster.
        for name in self._names():
            try:
                connection = self._connect(name)
                was_sent = True
                async with connection as client:
                    await client.execute(PROBE, timeout_ms=timeout_ms)
                    return self._note(RequestResult())
            except (errors.TimedOut, errors.NotEnoughReplies):
                problem = f"it got no answer within {timeout_ms / 1000:g} s"
                return self._note(RequestResult(problem=problem))
            except (errors.DWCPError, OSError) as error:
                failures.append(error)
        is_recent = time.monotonic() < self._ended_s + self._every_s + self.new_key_s_max
        if self.result == RequestResult() and is_recent and any(map(_is_about_key, failures)):
            return await asyncio.sleep(RETRY.wait_s(0))
        return self._note(RequestResult(problem=str(failures[0]), was_sent=was_sent))

    def _note(self, result: RequestResult) -> None:
        failed_before = self.result not in (None, RequestResult())
        self._retries = self._retries + 1 if failed_before else 0
        self._pause_s = self._every_s if result == RequestResult() else RETRY.wait_s(self._retries)
        self.result = result
        self._ended_s = time.monotonic()


class QuorumProof:
    """Sends requests while too few members are seen to vote. Call `close` at the end.

    A request counts only while the same members are seen as before it was sent. So an earlier
    success cannot hide the loss of another member.
    """

    def __init__(
        self, names: Callable[[], Iterable[str]], connect: Callable[[str], Client]
    ) -> None:
        self._check = RequestCheck(names, connect, PROOF_EVERY_S)
        self._members: object = None
        self._members_since_s = 0.0

    async def holds(self, members: object, request_timeout_ms: int) -> bool:
        """True if the latest request got through, and `members` has not changed since."""
        if members != self._members:
            await self.close()
            self._members = members
            self._members_since_s = time.monotonic()
        # Votes are missing for a moment at each change of the leader. That is not worth a session.
        if time.monotonic() >= self._members_since_s + QUIET_S:
            self._check.start_if_due(request_timeout_ms, activity=None)
        return self._check.result == RequestResult()

    async def close(self) -> None:
        """Cancel the running request, and forget the result."""
        self._members = None
        await self._check.close()


def as_proof(result: RequestResult | None) -> RequestResult | None:
    """Count a success as proof of a quorum. The request must be newer than the observation."""
    return RequestResult(proves_quorum=True) if result == RequestResult() else result


def _is_about_key(error: Exception) -> bool:
    """True for the errors of a client whose key is replaced before or during its request."""
    if isinstance(error, errors.Refused):
        return error.code == Code.PERMISSION_DENIED
    return isinstance(error, errors.BadCluster | errors.Indeterminate)
