"""Reads that do not go through the log, under Crash trust (Ongaro 2014, section 6.4: ReadIndex).

A leader may answer from its state if two conditions hold. An entry of its own term is committed, so
it knows all committed entries. And a quorum has answered a heartbeat that was sent after the read
arrived, so it is still the leader. A new term has no such entry at first. Reads then go through the
log, and this commits one.

Under Byzantine trust this is not possible, because a lying leader could answer with old data.
"""

from __future__ import annotations

from typing import Final

from dwcp_replica.consensus.coverage import sometimes
from dwcp_replica.consensus.raft import role
from dwcp_replica.consensus.raft.state import PendingRead, RaftCore

READS_MAX: Final = 4096
"""Limits the memory for reads while no quorum answers. Further reads go through the log."""


def ask(core: RaftCore, token: bytes) -> bool:
    """Add a read. Returns True if a heartbeat has to be sent for it."""
    raft = core.raft
    # Until its own first entry is committed, a new leader does not know which inherited entries
    # are. It could miss a write that the previous leader has already confirmed (Ongaro 2014,
    # section 6.4).
    of_my_term = core.certificates.final >= core.view.start
    # A leader that hands over has allowed an election at once, so it is about to be replaced.
    allowed = core.record.trust == "Crash" and role.leads(core) and raft.transfer.to is None
    if not allowed or not of_my_term or len(raft.reads.waiting) >= READS_MAX:
        sometimes("a member could not prove that it leads for a read")
        core.out.answer_read(token, None)
        return False
    # Only the next heartbeat counts. Answers to one that is under way may have been sent before
    # another leader was elected and confirmed a write that this read must see (Ongaro 2014,
    # section 6.4).
    raft.reads.add(PendingRead(token, core.certificates.final, raft.leader.beat + 1))
    return len(raft.reads.waiting) == 1  # later reads wait until the current heartbeat is answered


def check(core: RaftCore) -> bool:
    """Complete the reads whose heartbeat a quorum has answered.

    Returns True if the remaining reads need another heartbeat.
    """
    raft = core.raft
    if not raft.reads.waiting:
        return False
    # A leader that is cut off does not know that it was replaced. A quorum of answers includes a
    # voter of any later leader, so there was none when the read arrived.
    beats = [raft.leader.beat] + [p.beat for p in raft.leader.progress.values()]
    proven = sorted(beats, reverse=True)[core.q - 1]
    confirmed = raft.reads.take_confirmed(proven)
    for read in confirmed:
        core.out.answer_read(read.token, read.index)
    return bool(confirmed and raft.reads.waiting)
