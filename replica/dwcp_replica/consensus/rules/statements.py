"""Chooses the prepared certificate that a replica shows when it describes its log to others.

A replica describes its log in a VIEW-CHANGE when the leader changes. It does the same in a SEAL
message before the protocol or the members change. Both messages include the replica's highest
prepared certificate, so that entries that may have been executed survive the change.
"""

from __future__ import annotations

from dwcp.wire.chain import Certificate, EntryHeader
from dwcp_replica.consensus.core import Core


def shown_certificate(core: Core, low: int) -> tuple[Certificate | None, tuple[EntryHeader, ...]]:
    """Return the highest prepared certificate, and the extra headers that are needed to verify it.

    `low` is the index of the stable checkpoint. Usually the certified entry is in the log, and no
    extra headers are needed. If a later view has replaced that entry, the headers lead from the
    checkpoint to the certified entry.

    Returns `(None, ())` if there is no certificate above the checkpoint. The same applies if the
    headers do not connect to the checkpoint. The certificate then contradicts the checkpoint, and
    other members could not verify it.
    """
    prepared = core.certificates.highest_prepared
    # A stable checkpoint makes all certificates up to its index unnecessary
    # (epochs.md, Checkpoints).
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
