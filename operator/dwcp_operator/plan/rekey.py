"""Plans new identity keys for the members: one member at a time, and the leader last.

A member creates its next key itself, and signs it with both the old and the new key. The operator
then orders a new *epoch*, whose record lists the member with the new key (docs/how-to/members.md).
Nobody restarts, and no data is copied. The next member waits until a quorum has entered that epoch,
because only then is the old key erased.

The progress needs no state of its own: the epoch records show who still has an old key.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from dwcp.wire.quorum import quorum
from dwcp_operator.plan.agreement import agreement, has_settled, verified_reports
from dwcp_operator.plan.observation import Desired, Observed
from dwcp_operator.plan.steps import ChangeKey, PlanStep, WaitFor, WaitReason

PAUSE_MS_MAX: Final = 10_000
"""The pause between two keys is the spec's `settleTime`, but at most this long.

Each new key causes new connections and a new leader. Without a pause, these delays would add up.
A longer `settleTime` only helps with DNS caches, and no address changes here.
"""


def rekey(desired: Desired, observed: Observed) -> Iterator[PlanStep]:
    """Yield the next change of a key, or the reason to wait."""
    known = observed.membership
    if known is None or not known.is_current or not known.old_keys or desired.hibernate:
        return
    if desired.has_policy:
        return  # a site replaces the member instead: see departures.py
    reports = verified_reports(observed)
    agreed = agreement(reports, known.members, desired.trust)
    pause_ms = min(desired.rolling.steady_ms, PAUSE_MS_MAX)
    if known.known_for_ms < pause_ms or not has_settled(known, reports, desired.trust):
        yield WaitFor(WaitReason.SETTLED, known.old_keys)
        return
    able = [name for name in known.old_keys if name in agreed.good]
    able.sort(key=lambda name: name == agreed.primary)
    if not able:
        yield WaitFor(WaitReason.READY, known.old_keys)
        return
    member = able[0]
    # The others must be able to begin the epoch without the member whose key changes.
    other_votes = agreed.connected_votes(agreed.good - {member})
    if other_votes < quorum(len(known.members), desired.trust):
        yield WaitFor(WaitReason.QUORUM, known.old_keys)
    else:
        yield ChangeKey(member)
