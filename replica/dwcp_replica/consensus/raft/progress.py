"""Flow control for one follower (Ongaro 2014, section 10.2.2, with the states of etcd's tracker).

At first, the leader doesn't know where the follower's log differs. It is *probing*, and sends one
message for each answer or heartbeat. Afterwards it sends entries without waiting for answers, up to
a limit.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

UNANSWERED_MAX: Final = 64
"""The maximum number of unanswered entries, so that a slow follower's queue stays short."""


@dataclass(slots=True)
class Progress:
    """The state of one follower. Everything is based on its own reports, which may be wrong.

    - `match`: up to here, the follower has the same log.
    - `next`: the index of the next entry to send.
    - `due`: while probing, whether entries may be sent now.
    - `behind`: the follower lacks so much that it must fetch entries itself. It only gets
      heartbeats.
    - `paused`: the follower refused entries, or reported less than before. It gets no entries until
      the next heartbeat.
    - `prepared` and `final`: the follower's own indexes.
    - `beat`: the last heartbeat that it answered.
    - `sent_ms`: when it was last sent entries or certificates.
    - `sent_upto`: the highest index that it was ever sent.
    - `is_awaited`: it has neither confirmed nor rejected the entries that were sent last.
    """

    next: int
    match: int = 0
    probing: bool = True
    due: bool = True
    behind: bool = False
    paused: bool = False
    prepared: int = 0
    final: int = 0
    beat: int = 0
    sent_ms: float = -math.inf
    sent_upto: int = 0
    is_awaited: bool = False

    @property
    def upto(self) -> int:
        """The highest index that may be sent now. If it is below `next`, nothing may be sent."""
        if self.behind or self.paused:
            return self.next - 1
        if not self.probing:
            return self.match + UNANSWERED_MAX
        return self.next - 1 + (UNANSWERED_MAX if self.due else 0)

    def sent(self, upto: int) -> None:
        """Note that entries up to `upto` were sent."""
        self.is_awaited = True
        self.sent_upto = max(self.sent_upto, upto)
        if self.probing:
            self.due = False
        else:
            self.next = max(self.next, upto + 1)

    def note_message(self, now_ms: int) -> None:
        """Note that entries or certificates were sent, so that no heartbeat is needed."""
        self.sent_ms = now_ms

    def pause(self) -> None:
        """Send no entries until the next heartbeat. A liar could refuse them again and again."""
        self.paused = True

    def resume(self) -> None:
        """Send entries again."""
        self.paused = False

    def reported(self, prepared: int, final: int, beat: int) -> None:
        """Note the follower's own indexes, and the heartbeat that it answers."""
        self.prepared = prepared
        self.final = final
        self.beat = max(self.beat, beat)

    def accepted(self, index: int) -> None:
        """Note that the follower has the same log up to `index`."""
        if index < self.match:
            return  # an old answer
        self.match = index
        self.next = index + 1 if self.probing else max(self.next, index + 1)
        self.probing = self.behind = False
        self.is_awaited &= index < self.sent_upto

    def rejected(self, next_index: int, *, behind: bool) -> None:
        """The follower lacks the entry before the ones that were sent.

        Try once from `next_index` on.
        """
        # The follower denies entries that it has confirmed before. It may be lying to have them
        # sent again and again, so it waits for the next heartbeat.
        self.paused = self.paused or next_index <= self.match
        # A second rejection for the same position brings no news. Answering each one with entries
        # would keep both sides in a busy loop.
        self.due = not self.probing or self.next != next_index
        self.is_awaited &= not self.due
        self.match = min(self.match, next_index - 1)
        self.next = next_index
        self.probing = True
        self.behind = behind
