"""The status of a replica, for its shell."""

from __future__ import annotations

from msgspec import Struct

from dwcp.wire.records import EpochRecord
from dwcp_replica.consensus.effects import EvidenceFound
from dwcp_runtime.wire.peer import Status


class EngineStatus(Struct, frozen=True, kw_only=True):
    """The status of a replica, for status pages and metrics. Indexes are log indexes.

    - `record` is the newest epoch record, and `me` is this replica's number in it, or None.
    - `peers` use the numbers of the record. `outsiders` (learners and former members) use the
      directory's.
    - `history_base`: the entries of ended epochs above this index are still kept.
    - `read_index`: a linearizable read that arrives now waits until this entry is executed.
    - `sealed`: this epoch has ended here, and the next one is being decided.
    - `waits_since_ms`: since when a request has been its signer's oldest (core time).
    - `unchecked_bytes`: the size of messages that are stored until they can be checked.
    """

    epoch: int
    view: int
    active: bool
    primary: int
    last: int
    prepared: int
    final: int
    applied: int
    stable: int
    stable_state: bytes
    pending: int
    waits_since_ms: int | None
    mute: str | None
    halted: str | None
    evidence: tuple[EvidenceFound, ...]
    peers: dict[int, Status]
    outsiders: dict[int, Status]
    prepare_log_size: int
    commit_log_size: int
    log_base: int
    history_base: int
    saved: int
    has_state: bool
    transfer: int | None
    transfer_left: int
    record: EpochRecord
    me: int | None
    sealed: bool
    unchecked_bytes: int = 0
    read_index: int = 0

    def shows_newest(self, applied: int) -> bool:
        """True if the state at `applied` may answer a linearizable read.

        If the epoch is sealed here, the other members may already be in the next one and have
        confirmed writes there. If entries from before the epoch are missing, this replica has not
        seen all writes either.
        """
        return not self.sealed and applied >= self.record.start_index
