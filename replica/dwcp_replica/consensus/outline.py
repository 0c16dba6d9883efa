"""Collects everything for a backup except the records of the state.

The backup starts from a saved state: a stable checkpoint, or the initial state. It continues with
the final entries after it, of ended epochs and of the current one, as far as a certificate or the
start of an epoch proves them.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from dwcp.wire.chain import Certificate
from dwcp.wire.signing import ZERO_HASH
from dwcp_replica.consensus.core import Core
from dwcp_replica.consensus.epochs.past_epochs import PastEpochs
from dwcp_replica.consensus.log.chain import Log
from dwcp_runtime.wire.log import Entry


@dataclass(frozen=True, slots=True)
class Outline:
    """See backup.BackupHead and BackupEnd. `certificate` proves the last of `entries`.

    `is_empty` means that the entries start from an empty state.
    """

    is_empty: bool
    checkpoint: Certificate | None
    body: bytes
    entries: tuple[Entry, ...]
    certificate: Certificate | None


def outline(core: Core, past: PastEpochs, saved: int) -> Outline | None:
    """Collect the entries after the state at `saved`.

    Returns None if that state has no proof here.
    """
    base = _base(core, past, saved)
    if base is None:
        return None
    checkpoint, body = base
    starts = [record.start_index for record in past.chain.records]
    start = max((s for s in starts if saved <= s <= past.final), default=saved)
    older = _entries_between(past.history, saved, start)
    if older is None:
        return None
    is_empty = checkpoint is None and past.chain.genesis.previous == ZERO_HASH
    # The backup ends at the last entry that a certificate proves. A later one may still be
    # replaced, and a restore could not verify it.
    certificate = core.certificates.latest_final
    top = 0 if certificate is None else certificate.header.index
    from_present = not core.phase.waiting and start in (core.record.start_index, saved)
    newer = _entries_between(core.log, start, top) if from_present and top > start else ()
    if newer:
        return Outline(is_empty, checkpoint, body, (*older, *newer), certificate)
    return Outline(is_empty, checkpoint, body, tuple(older), None)


def _base(core: Core, past: PastEpochs, saved: int) -> tuple[Certificate | None, bytes] | None:
    """The certificate of the saved state and the body of its entry, or None."""
    if saved == past.chain.genesis.start_index:
        return None, b""  # the genesis describes the initial state
    certificate = core.checkpoints.by_index.get(saved) or past.checkpoints.get(saved)
    if (
        certificate is None
        and core.checkpoints.stable is not None
        and core.checkpoints.low == saved
    ):
        certificate = core.checkpoints.stable
    body = core.log.body_at(saved) or past.history.body_at(saved)
    return None if certificate is None or body is None else (certificate, body)


def _entries_between(log: Log, above: int, upto: int) -> Sequence[Entry] | None:
    """The entries with above < index <= upto, or None if one is missing."""
    if upto <= above:
        return ()
    entries = [logged.entry for logged in log.after(above, upto)]
    return entries if len(entries) == upto - above and log.base.index <= above else None
