"""A digest of the whole state: cheap to update, and able to show where two states differ.

The state is a set of records (key, value). They are stored in a trie with 16 children per node. A
record's path is the SHA-256 of its key, read as 64 hexadecimal digits (core/trie.py has an
exception for events). A node with at most `LEAF_RECORDS_MAX` records below it is a leaf. The shape
of the trie therefore depends only on the set of records, and equal states have equal digests,
whatever happened before.

The hash of a leaf covers its (path, value hash) pairs in ascending order, and the hash of an inner
node covers its 16 children. The hashed bytes start differently for the two kinds, so neither can be
mistaken for the other (like RFC 6962, section 2.1). Changes are applied together, so that each node
is read, hashed and written only once. The cost is O(changed records x depth), and the depth is
about log16 of the number of records.

A node is stored under its *place*, the path from the root in hexadecimal digits. The caller decides
where: in memory, or on disk, so that a restart need not compute the digest again. To find their
differences, two replicas compare their tries from the root down and skip equal parts (Castro and
Liskov 2002, section 5.3.2, do this with a tree of fixed shape).

core/trie.py defines the bytes of a node and their hash.
"""

from __future__ import annotations

import struct
from binascii import hexlify
from bisect import bisect_left
from collections.abc import Mapping, Sequence
from hashlib import sha256
from itertools import starmap
from operator import itemgetter
from typing import Final, Protocol

from dwcp_replica.core.trie import (
    ABSENT,
    DIGITS,
    EMPTY,
    FANOUT,
    INNER,
    LEAF,
    LEAF_RECORDS_MAX,
    REF_BYTES,
    child_place,
    entries_of,
    is_leaf,
    nibble_at,
    node_hash,
    path_of,
    state_digest,
)


class Nodes(Protocol):
    """The storage of a trie's nodes."""

    def get(self, place: bytes, /) -> bytes | None:
        """Return the node at a place, or None."""
        ...

    def set(self, place: bytes, node: bytes) -> None:
        """Store a node."""
        ...

    def remove(self, place: bytes) -> None:
        """Remove an existing node."""
        ...


_Change = tuple[bytes, bytes, bytes | None]
"""A record's path in hexadecimal and in bytes, and its entry in a leaf or None to remove it."""
_Ref = tuple[bytes, int]
"""An inner node's entry for a child: the child's hash, and the number of records below it."""

_NO_REF: Final[_Ref] = (ABSENT, 0)
_REF: Final = struct.Struct(">32sQ")
_HASHES: Final = struct.Struct(">x" + "32s8x" * FANOUT)
_COUNTS: Final = struct.Struct(">x" + "32xQ" * FANOUT)
_REF_AT: Final = {digit: 1 + nibble * REF_BYTES for nibble, digit in enumerate(DIGITS)}
_HASHED_BYTES: Final = 64
"""The first part of a leaf's entry: path and value hash. The leaf's hash covers only this part."""


class Trie:
    """A trie over a set of records. The caller provides the storage of its nodes."""

    def __init__(self, nodes: Nodes) -> None:
        self._nodes = nodes

    def __len__(self) -> int:
        node = self._nodes.get(b"")
        return 0 if node is None else _count(node)

    def update(self, changes: Mapping[bytes, bytes | None]) -> None:
        """Apply changed records. None removes a key."""
        halves: dict[bytes, bytes] = {}
        listed: list[_Change] = []
        for key, value in changes.items():
            path = path_of(key, halves)
            listed.append(
                (hexlify(path), path, None if value is None else _entry(path, key, value))
            )
        if listed:
            listed.sort(key=itemgetter(0))
            self._update(b"", listed)

    def root_hash(self) -> bytes:
        """The hash of the root node: 32 bytes."""
        return node_hash(self._nodes.get(b"") or EMPTY)

    def root(self) -> bytes:
        """The digest of all records: 32 bytes."""
        return state_digest(self.root_hash())

    def _update(self, place: bytes, changes: Sequence[_Change]) -> _Ref:
        """Apply changes below a place. Returns the entry for the parent node.

        The changes must be sorted by path.
        """
        node = self._nodes.get(place)
        if node is None or is_leaf(node):
            return self._update_leaf(place, node, changes)
        inner, depth, start = bytearray(node), len(place), 0
        while start < len(changes):
            child = changes[start][0][: depth + 1]
            end = bisect_left(changes, (child + b"g",), start + 1)  # "g" follows all digits
            _REF.pack_into(inner, _REF_AT[child[depth]], *self._update(child, changes[start:end]))
            start = end
        counts = _COUNTS.unpack(inner)
        if sum(counts) > LEAF_RECORDS_MAX:
            return self._put_inner(place, bytes(inner)), sum(counts)
        return self._put_leaf(place, self._gather(place, counts))

    def _update_leaf(self, place: bytes, leaf: bytes | None, changes: Sequence[_Change]) -> _Ref:
        if leaf is None:  # the changes are sorted already
            fresh = [entry for _, _, entry in changes if entry is not None]
            return self._put(place, fresh) if fresh or not place else _NO_REF
        entries = _entries(leaf)
        for _, path, entry in changes:
            if entry is None:
                entries.pop(path, None)
            else:
                entries[path] = entry
        if not entries and place:
            self._nodes.remove(place)
            return _NO_REF
        # Entries begin with their path, so this sorts by path.
        return self._put(place, sorted(entries.values()))

    def _put(self, place: bytes, entries: list[bytes]) -> _Ref:
        """Store sorted entries below a place, as a leaf or as a node with children."""
        if len(entries) <= LEAF_RECORDS_MAX:
            return self._put_leaf(place, entries)
        parts: list[list[bytes]] = [[] for _ in range(FANOUT)]
        for entry in entries:
            parts[nibble_at(entry, len(place))].append(entry)
        refs = (
            self._put(child_place(place, nibble), part) if part else _NO_REF
            for nibble, part in enumerate(parts)
        )
        return self._put_inner(place, INNER + b"".join(starmap(_REF.pack, refs))), len(entries)

    def _gather(self, place: bytes, counts: Sequence[int]) -> list[bytes]:
        """Remove small children and return their entries, which now fit into a single leaf."""
        entries: list[bytes] = []
        for nibble, count in enumerate(counts):
            if count:
                child = child_place(place, nibble)
                leaf = self._nodes.get(child)
                assert leaf is not None, "a child that is counted is there"
                assert is_leaf(leaf), "a node with few records is a leaf"
                entries += _entries(leaf).values()
                self._nodes.remove(child)
        return entries

    def _put_leaf(self, place: bytes, entries: list[bytes]) -> _Ref:
        self._nodes.set(place, LEAF + b"".join(entries))
        hashed = LEAF + b"".join([entry[:_HASHED_BYTES] for entry in entries])
        return sha256(hashed).digest(), len(entries)

    def _put_inner(self, place: bytes, inner: bytes) -> bytes:
        self._nodes.set(place, inner)
        return sha256(INNER + b"".join(_HASHES.unpack(inner))).digest()


def _entry(path: bytes, key: bytes, value: bytes) -> bytes:
    """Encode a record's entry in a leaf. core/trie.py describes the format."""
    return b"".join((path, sha256(value).digest(), len(key).to_bytes(2, "big"), key))


def _entries(leaf: bytes) -> dict[bytes, bytes]:
    """Split a leaf into its entries, by path and in order."""
    found: dict[bytes, bytes] = {}
    at, size = 1, len(leaf)
    while at < size:
        end = at + 66 + leaf[at + 64] * 256 + leaf[at + 65]
        found[leaf[at : at + 32]] = leaf[at:end]
        at = end
    return found


def _count(node: bytes) -> int:
    """The number of records below a node."""
    if is_leaf(node):
        return sum(1 for _ in entries_of(node))
    return sum(_COUNTS.unpack(node))
