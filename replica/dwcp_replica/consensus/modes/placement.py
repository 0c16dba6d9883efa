"""Decides whether another member should lead, because operations would then be much faster.

The time of an operation under each leader is predicted (`predict`) from the round trips between all
members. A member measures its own links, and the others report theirs. They may lie, so two rules
apply. A link between two other members is as long as the higher of their reports. And it cannot be
shorter than the difference between this member's own distances to both. Pongs are signed, so nobody
can pretend to be closer to an honest member, and up to f liars can only pretend to be close to each
other. A member without reports counts as far away.

Usually nobody knows where the clients are, so the time of a commit counts. In a cluster of sites,
each site has its own clients. There, the median of the write latencies beside all members counts.
With the mean, one member that is down, and so counts as far away, would outweigh all others.

A change interrupts the service briefly, so it must save at least SHARE and LEAST_MS. Between
continents, even the worst leader rarely loses that share, and sites have no administrator who could
move it. So for them SITES_MS is enough, while all links are up.
`HandOverTimer` limits how often it happens:

    Raft   the leader names its successor, after it has led for a while
    PBFT   the lead moves to the next member in a fixed order. To reach a certain member, it passes
           through all members between. Each finds the same reason and passes the lead on, at most
           once in `wait_ms`.

An administrator can also ask for a certain leader. The lead then takes the same way, and
`RequestedHandOver` limits what one request can cost.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median
from typing import Final

from dwcp.limits import Backoff
from dwcp.wire.records import Protocol
from dwcp_replica.consensus.modes.predict import Matrix, predict, site_answers_ms

SHARE: Final = 0.2
"""Another leader must save at least this share of an operation's time."""
LEAST_MS: Final = 2.0
"""Another leader must also save at least this many milliseconds."""
SITES_MS: Final = 20.0
"""In a cluster of sites, this gain is enough even if it is less than SHARE."""
FAR_US: Final = 60_000_000
"""The assumed round trip of an unknown link."""
LONGEST_MS: Final = 24 * 3600 * 1000

Rows = Sequence[Sequence[int | None]]
"""rows[i][j] is the round trip from member i to member j in microseconds, as reported by i."""


@dataclass(frozen=True, slots=True)
class BetterLeader:
    """A better leader, and the time of an operation under this member and under that one."""

    leader: int
    here_ms: float
    there_ms: float


def better_leader(
    protocol: Protocol,
    rows_us: Rows,
    me: int,
    trust: str = "Byzantine",
    barred: Sequence[int] = (),
    *,
    has_sites: bool = False,
) -> BetterLeader | None:
    """The member under which operations are fastest, if it would save enough time, or None."""
    if protocol == "pbft" and trust != "Byzantine":
        return None  # after a failure, PBFT runs only for a short time
    delay_ms = believed_ms(rows_us, me)
    members = range(len(delay_ms))
    if has_sites:
        times_ms = [median(site_answers_ms(protocol, leader, delay_ms)) for leader in members]
    else:
        times_ms = [
            predict(protocol, leader, delay_ms, trust=trust).commit_ms for leader in members
        ]
    here_ms = times_ms[me]
    # A member that has not measured a quorum knows too little to give the lead away.
    if here_ms >= FAR_US / 2000:
        return None
    # The lead would never reach a member that must not lead, and so go round again and again.
    candidates = [member for member in members if member == me or member not in barred]
    best = min(candidates, key=times_ms.__getitem__)
    # A small gain is not worth the interruption: noise alone would move the lead back and forth.
    needed_ms = max(LEAST_MS, SHARE * here_ms)
    # Otherwise a follower's short outage could be enough to move the lead.
    if has_sites and _are_all_links_up(delay_ms):
        needed_ms = min(needed_ms, SITES_MS)
    if here_ms - times_ms[best] <= needed_ms:
        return None
    return BetterLeader(best, here_ms, times_ms[best])


def _are_all_links_up(delay_ms: Matrix) -> bool:
    return all(max(row) < FAR_US / 2000 for row in delay_ms)


def believed_ms(rows_us: Rows, me: int) -> list[list[float]]:
    """The one-way delays between all members, in milliseconds. `me` has measured its own."""
    numbers = range(len(rows_us))
    return [[_rtt_us(rows_us, me, i, j) / 2000 for j in numbers] for i in numbers]


def _rtt_us(rows_us: Rows, me: int, member: int, other: int) -> int:
    if member == other:
        return 0
    if me in (member, other):
        mine = rows_us[me][other if member == me else member]
        return FAR_US if mine is None else mine
    forward_us = rows_us[member][other]
    backward_us = rows_us[other][member]
    to_one = rows_us[me][member]
    to_other = rows_us[me][other]
    if forward_us is None or backward_us is None or to_one is None or to_other is None:
        return FAR_US
    # A liar could report short links to attract the lead. The higher report lets the honest end of
    # a link overrule it, and this member's own distances limit what two liars can claim together.
    return max(forward_us, backward_us, abs(to_one - to_other))


@dataclass(slots=True)
class HandOverTimer:
    """Decides when a member may pass the lead to a better one. Times are from any clock.

    `wait_ms` must have passed since the start and since the last time, and in Raft also since the
    member became leader. If the lead returns earlier than that, the next wait is twice as long, up
    to a day, because the other member did not keep it.
    """

    wait_ms: int
    since_ms: int
    gave_ms: int | None = None
    returns: int = 0
    led: bool = False

    @property
    def waits_ms(self) -> int:
        """The minimum time since the last change."""
        return Backoff(self.wait_ms, LONGEST_MS).wait_ms(self.returns)

    def note_role(self, now_ms: int, *, leads: bool, rotates: bool) -> bool:
        """Note whether this member leads. Returns True if it may pass the lead on.

        With `rotates` (PBFT), the lead may only be passing through this member, which then need not
        keep it.
        """
        if leads and not self.led:
            self._take(now_ms)
            if not rotates:
                self.since_ms = now_ms
        self.led = leads
        return leads and now_ms - self.since_ms >= self.waits_ms

    def _take(self, now_ms: int) -> None:
        """This member has become the leader, perhaps again."""
        if self.gave_ms is None:
            return
        away_ms = now_ms - self.gave_ms
        # The lead came back early, so the other member could not keep it. Without the doubling, it
        # could interrupt the service after every `wait_ms`.
        if away_ms < self.waits_ms:
            self.returns += 1
        elif away_ms >= LONGEST_MS:
            self.returns = 0
        self.gave_ms = None

    def gave(self, now_ms: int) -> None:
        """This member passes the lead on now."""
        self.since_ms = self.gave_ms = now_ms

    def keep(self, now_ms: int) -> None:
        """An administrator has chosen this member, so it waits before it passes the lead on."""
        self.since_ms = now_ms


@dataclass(slots=True)
class RequestedHandOver:
    """One member's part in one request for another leader.

    A member hands over in at most one of its terms, and never once the wanted member has had its
    turn. So the lead cannot circle back to a member that takes it and then stalls.
    """

    is_over: bool = False
    led: tuple[int, int] | None = None

    def is_due(self, term: tuple[int, int], *, arrived: bool, leads: bool, rotates: bool) -> bool:
        """True if this member should hand over now.

        `term` is (epoch, view), and with `arrived` it belongs to the wanted member. With `rotates`
        (PBFT), asking again is free: a primary waits until the others have reported its view. A
        Raft leader tries only once, because it proposes nothing during an attempt.
        """
        self.is_over |= arrived or self.led not in (None, term)
        if self.is_over or not leads:
            return False
        self.led = term
        self.is_over = not rotates
        return True
