"""Finds out whether a newer backup continues an older backup of the same cluster.

If the members' volumes go back to a snapshot, the cluster forgets writes, and then uses their log
indexes and revisions again. Its backups are correctly signed, and soon they are also longer than
the old ones. So signatures and lengths say too little. The log between two full backups would
settle the question, but the members usually have deleted it.

Instead, we compare the older backup with what the newer one remembers about that moment:

- The epoch records say where each epoch ended.
- The history of the keys has a hash of all changes up to each revision, until it is compacted.
- The audit trail has the log index and the time of each client's changes, until it is full. It also
  covers changes that have no revision.
- Each existing key has the revisions at which it was created and last written.
- A document contains all its edits, until it is compacted.

None of these comparisons can fail if the history is unbroken. A busy cluster may have forgotten the
hash and the trail. See retention.py for that case.
"""

from __future__ import annotations

from collections import Counter
from typing import Final

from dwcp.keys import key_range
from dwcp.trusted_history import RefutedError, TrustedHistory
from dwcp.wire.audit import CHANGES, FORGOTTEN
from dwcp.wire.operations import HashKVRequest, HashKVResponse
from dwcp.wire.quorum import quorum
from dwcp_replica.store.backup.documents import DocumentImporter, covers
from dwcp_replica.store.backup.state import Importer
from dwcp_replica.store.store import Store
from dwcp_replica.store.trail_logs import read_block, read_logs

_BLOCK_HEADER_BYTES: Final = 5
"""A block of the trail begins with the number of its rows, which grows."""


def find_break(older: Importer, newer: Importer) -> str | None:
    """Say why `newer` does not continue `older`. None if they agree.

    Neither restore may be finished, because its last step drops the history and the trail.
    """
    return (
        _break_in_log(older, newer)
        or break_in_store(older.flush(), newer.flush())
        or _break_in_documents(older.documents, newer.documents)
    )


def break_in_store(older: Store, newer: Store) -> str | None:
    """Say why the state `newer` cannot have developed from `older`. None if they agree."""
    if newer.revision < older.revision:
        return f"it ends at revision {newer.revision}, before revision {older.revision}"
    if not _has_same_writes(older, newer):
        return f"it has other writes up to revision {older.revision}"
    if not _has_same_trail(older, newer):
        return f"it has other changes up to entry {older.applied_index}"
    return None


def history_hash(store: Store, revision: int) -> bytes | None:
    """The hash of all changes of keys up to a revision. None if the store no longer has it."""
    answer = store.key_store.keys.hash(HashKVRequest(revision))
    return answer.hash if isinstance(answer, HashKVResponse) else None


def _break_in_log(older: Importer, newer: Importer) -> str | None:
    last = older.last_header
    newer_last = newer.last_header
    if newer.index < older.index:
        return f"it ends at entry {newer.index}, before entry {older.index}"
    if last and newer_last and last.index == newer_last.index and last.hash() != newer_last.hash():
        return f"it has another entry {last.index}"
    records = TrustedHistory.of(newer.documents.chain)
    try:
        records.check_chain(older.documents.chain)
        if last is not None:
            records.check_entry(last)
    except RefutedError:
        return "it has other epoch records"
    return None


def _has_same_writes(older: Store, newer: Store) -> bool:
    remembered = history_hash(newer, older.revision)
    if remembered is not None:
        return remembered == history_hash(older, older.revision)
    for now in newer.key_store.keys.current(*key_range(None, b"", b"")):
        if now.create_revision > older.revision:
            continue
        before = older.key_store.keys.live(now.key)
        if before is None or before.now.create_revision != now.create_revision:
            return False
        is_unchanged = before.now.mod_revision == now.mod_revision and before.now.value == now.value
        if now.mod_revision <= older.revision and not is_unchanged:
            return False
    return True


def _has_same_trail(older: Store, newer: Store) -> bool:
    """True if each client's last rows in `older` are also in `newer`, or were dropped since."""
    newer_logs = read_logs(newer.storage)
    for log, extent in read_logs(older.storage).items():
        kind, site, _ = log
        if kind != CHANGES:
            continue
        if log not in newer_logs:
            if (kind, site, FORGOTTEN) not in newer_logs:
                return False
        elif newer_logs[log].first <= extent.last:
            rows = read_block(older.storage, log, extent.last)[_BLOCK_HEADER_BYTES:]
            newer_rows = read_block(newer.storage, log, extent.last)[_BLOCK_HEADER_BYTES:]
            if not newer_rows.startswith(rows):
                return False
    return True


def _break_in_documents(older: DocumentImporter, newer: DocumentImporter) -> str | None:
    members_with_more: Counter[str] = Counter()
    for _, versions in older.witnessed.values():
        for name, held in versions.items():
            if held and name in newer.store and not covers(newer.store.find(name), held):
                members_with_more[name] += 1
    # Require a quorum. Otherwise a liar could stop all backups, by showing an edit only once.
    record = older.chain.current
    for name, count in members_with_more.items():
        if count >= quorum(len(record.members), record.trust):
            return f"it lacks edits of the document {name[:64]!r}"
    return None
