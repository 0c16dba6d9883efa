"""Times the requests of the sites that do not lead, for leader_judge.py.

A leader could order one request of each other site at a time. Every site would make progress, and
its queue would excuse the wait. But an honest leader leaves no queue behind unless its batch is
full. So without a full batch, a request needs two rounds: one for a place in the pipeline, and its
own. Only each site's oldest request is judged, so that quick ones cannot make up for it.

A hostile client must not get an honest leader blamed. So doubt counts for the leader.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from dwcp._session.request_sampler import SAMPLE_BYTES_MAX
from dwcp.wire.envelope import Envelope
from dwcp.wire.records import EpochRecord
from dwcp_replica.consensus.log.limits import BATCH_ENVELOPES_MAX, IN_FLIGHT_MAX
from dwcp_replica.consensus.log.shares import shares_of

BYTES_PER_MS: Final = 12_500
"""100 Mbit/s: the rate at which a leader is expected to pass a request on."""
ROUNDS: Final = 2
ROUND_BYTES: Final = 32 * 1024
"""Links can be narrower. An entry with this many bytes of other sites may take another round."""
ENTRIES_AHEAD_MAX: Final = 3 * IN_FLIGHT_MAX
"""The work for this many entries excuses a wait."""
FULL_REQUESTS: Final = BATCH_ENVELOPES_MAX // 4
FULL_BYTES: Final = 256 * 1024
"""A batch counts as full if it has this many requests or bytes of the sites that do not lead."""


@dataclass(slots=True)
class Wait:
    """A request of a site. `earned_ms` is the time that an honest leader may have needed."""

    site: bytes
    since_ms: float
    own_ms: float
    earned_ms: float = 0.0
    entries: int = 0


class SiteWaits:
    """The requests that a backup has forwarded to one leader, in one epoch.

    `me` is the backup's key. `is_waiting(digest)` says whether a request must still be ordered.
    """

    def __init__(
        self, record: EpochRecord, leader: int, me: bytes, is_waiting: Callable[[bytes], bool]
    ) -> None:
        self.record, self.leader = record, leader
        shares = shares_of(record)
        leading = shares.members.get(record.members[leader].identity)
        self.backups = [key for key, site in shares.members.items() if site != leading]
        """The members of the sites that do not lead."""
        self._sites = {key: site for key, site in shares.owners.items() if site != leading}
        self._home = shares.members.get(me)
        self._is_waiting = is_waiting
        self._waits: defaultdict[bytes, dict[bytes, Wait]] = defaultdict(dict)

    def add(self, envelope: Envelope, now_ms: float, own_ms: float) -> None:
        """Start to time a request, unless it is large or its site has a full batch waiting."""
        site = self._sites.get(envelope.client)
        is_small = len(envelope.body) <= SAMPLE_BYTES_MAX
        if site is not None and is_small and len(self._waits[site]) < FULL_REQUESTS:
            self._waits[site].setdefault(envelope.digest(), Wait(site, now_ms, own_ms))

    def executed(
        self,
        batch: Sequence[Envelope],
        useful: set[bytes],
        now_ms: float,
        own_ms: float,
        round_ms: float,
    ) -> list[Wait]:
        """Take an entry, and the digests of its useful requests. Returns the waits to judge."""
        others = [one for one in batch if one.client in self._sites]
        # A leader can fill a batch with replays, and a hostile client with refused requests. They
        # look the same. But this backup knows that its own site's clients are not the hostile ones.
        new = [one for one in others if one.digest() in useful or len(one.body) > SAMPLE_BYTES_MAX]
        sending_ms = _size(batch) * len(self.record.members) / BYTES_PER_MS
        sending_ms += min(1, _size(others) / ROUND_BYTES) * round_ms
        done, ended = {one.digest() for one in others}, []
        for site, waits in self._waits.items():
            if _is_full(new if site == self._home else others):
                waits.clear()  # the leader may even have dropped them for lack of room
            for digest, wait in waits.items():
                if wait.entries < ENTRIES_AHEAD_MAX or digest in done:
                    wait.earned_ms += own_ms - wait.own_ms + sending_ms
                wait.earned_ms += 0 if wait.entries else ROUNDS * round_ms
                wait.own_ms, wait.entries = own_ms, wait.entries + 1
            ended += self._end(waits, done, useful, now_ms)
        return ended

    def _end(
        self, waits: dict[bytes, Wait], done: set[bytes], useful: set[bytes], now_ms: float
    ) -> list[Wait]:
        """Remove a site's executed and very old requests. Returns the oldest, if it counts."""
        too_old_ms = now_ms - 2 * self.record.parameters.request_timeout_ms
        ended = []
        for place, (digest, wait) in enumerate(list(waits.items())):
            if digest in done or wait.since_ms < too_old_ms:
                del waits[digest]
                # A leader rightly ignores a settled request.
                if not place and (digest in useful or self._is_waiting(digest)):
                    ended.append(wait)
        return ended


def _size(requests: Sequence[Envelope]) -> int:
    return sum(len(one.body) + 128 for one in requests)


def _is_full(requests: Sequence[Envelope]) -> bool:
    return len(requests) >= FULL_REQUESTS or _size(requests) >= FULL_BYTES
