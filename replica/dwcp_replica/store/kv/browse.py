"""Reads for people who look through the keys: a folder's content, and a key's history.

Their work depends on the size of the answer, and not on the number of keys or revisions. With
etcd's operations, a folder would need one round trip for each subfolder, and a history would need a
watch that reads the events of all keys.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from msgspec.structs import replace

from dwcp.keys import prefix_end
from dwcp.wire.operations import (
    PREVIEW_BYTES,
    Folder,
    HistoryRequest,
    HistoryResponse,
    KeyValue,
    ListRequest,
    ListResponse,
    Preview,
)
from dwcp_replica.store.kv.mvcc import Mvcc
from dwcp_replica.store.kv.ranges import Ranges
from dwcp_replica.store.layout import VERSION_OVERHEAD_BYTES, stored_bytes

_KEY_WEIGHT: Final = 8
"""In a history, keys count more, because the answer contains them whole."""
LIST_UNITS_MAX: Final = 40_000
"""A list ends early after this much work (meter.py), which also limits the size of its keys."""


def list_keys(keys: Mvcc, request: ListRequest) -> ListResponse:
    """List a page of keys and folders."""
    count = Ranges(keys).count(request.prefix, prefix_end(request.prefix))
    entries: list[Preview | Folder] = []
    read_bytes, used_max = 0, keys.meter.used + LIST_UNITS_MAX
    for kv, folder in _first_keys(keys, request):
        is_large = read_bytes >= keys.limits.browse_bytes_max or keys.meter.used >= used_max
        if len(entries) == request.limit or is_large:
            return ListResponse(tuple(entries), count, folder or kv.key)
        read_bytes += len(kv.value)
        if folder:
            entries.append(Folder(folder, Ranges(keys).count(folder, prefix_end(folder))))
        else:
            entries.append(_preview(kv))
    return ListResponse(tuple(entries), count)


def _first_keys(keys: Mvcc, request: ListRequest) -> Iterator[tuple[KeyValue, bytes]]:
    """The keys outside of folders, and the first key of each folder with the folder's prefix."""
    start, end = max(request.start, request.prefix), prefix_end(request.prefix)
    while True:
        for kv in keys.current(start, end):
            slash = kv.key.find(b"/", len(request.prefix)) if request.folders else -1
            yield kv, (folder := kv.key[: slash + 1])
            if folder:
                start = prefix_end(folder)
                break
        else:
            return


def history(keys: Mvcc, request: HistoryRequest) -> HistoryResponse:
    """Read a key with its newest changes."""
    current: KeyValue | None = None
    changes: list[Preview] = []
    read_bytes, compacted = 0, max(0, keys.head.compacted)
    for kv in keys.changes(request.key):
        if len(changes) == request.limit or read_bytes >= keys.limits.browse_bytes_max:
            return HistoryResponse(current, tuple(changes), more=True, compact_revision=compacted)
        if kv.version and not changes:
            current = kv
        read_bytes += _KEY_WEIGHT * len(kv.key) + len(kv.value)
        changes.append(_preview(kv))
    return HistoryResponse(current, tuple(changes), compact_revision=compacted)


def history_bytes(response: HistoryResponse) -> int:
    """The size of a history, as it counts towards the envelope's answer."""
    whole = 0 if response.kv is None else stored_bytes(response.kv)
    return whole + sum(stored_bytes(change.kv) for change in response.changes)


def list_bytes(response: ListResponse) -> int:
    """The size of a list, as it counts towards the envelope's answer."""
    return sum(
        stored_bytes(one.kv)
        if isinstance(one, Preview)
        else len(one.prefix) + VERSION_OVERHEAD_BYTES
        for one in response.entries
    )


def _preview(kv: KeyValue) -> Preview:
    return Preview(replace(kv, value=kv.value[:PREVIEW_BYTES]), len(kv.value))
