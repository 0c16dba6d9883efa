"""New identity keys for members, one at a time, the primary last.

A member creates its next key itself and shows it, signed with both keys. An order names the new
key, and the next epoch swaps it (docs/how-to/members.md). Nobody restarts, and no data is copied.
Until that epoch begins, the others must have a quorum. The next member waits until a quorum has
settled in the epoch, since only then is the old key erased.

The epoch records show who still has an old key.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from dwcp.wire.quorum import quorum
from dwcp_operator.plan.agreement import agreement, has_settled, verified_reports
from dwcp_operator.plan.observation import Desired, Observed
from dwcp_operator.plan.steps import ChangeKey, PlanStep, WaitFor, WaitReason

PAUSE_MS_MAX: Final = 10_000
"""A member with a new key connects again, and each epoch has a new leader. Without a pause between
two keys, these delays add up. A longer `settleTime` is only meant for DNS."""


def rekey(desired: Desired, observed: Observed) -> Iterator[PlanStep]:
    """The next change of a key, or what it waits for."""
    known = observed.membership
    if known is None or not known.is_current or not known.old_keys or desired.hibernate:
        return
    if desired.has_policy:
        return  # a site replaces the member instead: see departures.py
    reports = verified_reports(observed)
    agreed = agreement(reports, known.members, desired.trust)
    if known.known_for_ms < min(desired.rolling.steady_ms, PAUSE_MS_MAX) or not has_settled(
        known, reports, desired.trust
    ):
        yield WaitFor(WaitReason.SETTLED, known.old_keys)
        return
    able = [name for name in known.old_keys if name in agreed.good]
    able.sort(key=lambda name: name == agreed.primary)
    if not able:
        yield WaitFor(WaitReason.READY, known.old_keys)
    # The others must be able to begin the epoch without the member whose key changes.
    elif agreed.connected_votes(agreed.good - {able[0]}) < quorum(
        len(known.members), desired.trust
    ):
        yield WaitFor(WaitReason.QUORUM, known.old_keys)
    else:
        yield ChangeKey(able[0])
