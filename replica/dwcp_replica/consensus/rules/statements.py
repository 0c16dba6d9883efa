"""What a replica states about its own log in a VIEW-CHANGE or a SEAL."""

from __future__ import annotations

from dwcp.wire.chain import Certificate, EntryHeader
from dwcp_replica.consensus.core import Core


def shown_certificate(core: Core, low: int) -> tuple[Certificate | None, tuple[EntryHeader, ...]]:
    """The highest prepared certificate above the checkpoint, and its branch if not in the log.

    A branch that leaves the log below the stable checkpoint is left out. It contradicts the
    checkpoint, and others could not verify it from where this statement starts.
    """
    prepared = core.certificates.highest_prepared
    # The stable checkpoint stands for every certificate up to its index (epochs.md, Checkpoints).
    if prepared is None or prepared.header.index <= low:
        return None, ()
    if core.log.hash_at(prepared.header.index) == prepared.header.hash():
        return prepared, ()
    branch = tuple(
        logged.header for logged in core.certificates.branch if logged.header.index > low
    )
    base = core.checkpoints.stable_point or core.log.base
    if not branch or (branch[0].index, branch[0].prev) != (low + 1, base.hash):
        return None, ()
    return prepared, branch
