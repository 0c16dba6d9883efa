"""A cluster of engines whose messages take time to arrive."""

from __future__ import annotations

from dwcp_runtime.wire.peer import PeerMessage
from support.consensus.conversation import Conversation


class DelayedConversation(Conversation):
    """A conversation over links with a one-way delay, in ms."""

    delay_ms = 0

    def deliver(self) -> None:
        waiting: list[tuple[int, int, int, PeerMessage]] = getattr(self, "waiting", [])
        waiting += [(self.now_ms + self.delay_ms, s, t, m) for s, t, m in self.step()]
        due = [item for item in waiting if item[0] <= self.now_ms]
        self.waiting = [item for item in waiting if item[0] > self.now_ms]
        for _, source, target, message in due:
            if (source, target) not in self.cut:
                self.receive(target, source, message)
