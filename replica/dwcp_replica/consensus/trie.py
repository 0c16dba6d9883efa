"""The trie behind the state's digest: the format of its nodes, and their hashes.

store/digest.py explains the trie and updates it. This module has what a replica needs to check the
nodes that another one sends.

    node: 0x00 | (path 32 | value hash 32 | key length 2 | key)*      a leaf
          0x01 | (hash 32 | records below 8) x 16                     an inner node; absent: zeros
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from hashlib import sha256
from typing import Final

from dwcp.wire.signing import digest

LEAF_RECORDS_MAX: Final = 16
FANOUT: Final = 16
DIGITS: Final = b"0123456789abcdef"
ABSENT: Final = bytes(32)
"""The hash that stands for a missing child."""
KEY_BYTES_MAX: Final = 16 * 1024 + 16

LEAF: Final = b"\x00"
INNER: Final = b"\x01"
REF_BYTES: Final = 40
EVENT_KIND: Final = b"\x13"
EVENT_KEY_BYTES: Final = 13
"""The length of an event's key: kind, revision (8), position in it (4). See store/layout.py."""
EMPTY: Final = LEAF
"""The root node of an empty state."""

_RUN_OF: Final = tuple(bytes((byte & 0xF8,)) for byte in range(256))


@dataclass(frozen=True, slots=True)
class LeafEntry:
    """A record in a leaf: the hash of its key (`path`), the hash of its value, and the key."""

    path: bytes
    hash: bytes
    key: bytes


def is_leaf(node: bytes) -> bool:
    """True for a leaf, and False for an inner node."""
    return node.startswith(LEAF)


def entries_of(leaf: bytes) -> Iterator[LeafEntry]:
    """The entries of a leaf, in ascending order of their paths."""
    at = 1
    while at < len(leaf):
        start = at + 66
        end = start + int.from_bytes(leaf[at + 64 : start], "big")
        yield LeafEntry(leaf[at : at + 32], leaf[at + 32 : at + 64], leaf[start:end])
        at = end


def child_hashes(inner: bytes) -> tuple[bytes, ...]:
    """The hashes of an inner node's 16 children. ABSENT stands for a missing one."""
    return tuple(inner[at : at + 32] for at in range(1, len(inner), REF_BYTES))


def node_hash(node: bytes) -> bytes:
    """Compute the hash of a node from its bytes."""
    if is_leaf(node):
        return leaf_hash((entry.path, entry.hash) for entry in entries_of(node))
    return inner_hash(child_hashes(node))


def leaf_hash(pairs: Iterable[tuple[bytes, bytes]]) -> bytes:
    """The hash of a leaf with these (path, value hash) pairs, in ascending order."""
    # Leaves and inner nodes begin with different bytes. Otherwise a liar could pass one off as the
    # other in a state transfer, with the same hash.
    return sha256(b"".join((LEAF, *(part for pair in pairs for part in pair)))).digest()


def inner_hash(children: Iterable[bytes]) -> bytes:
    """The hash of an inner node with these 16 children."""
    return sha256(b"".join((INNER, *children))).digest()


def state_digest(root_hash: bytes) -> bytes:
    """The digest that checkpoints sign, computed from the hash of the root."""
    return digest("state", root_hash)


def path_of(key: bytes) -> bytes:
    """The path of a record, see `paths_of`."""
    return paths_of((key,))[0]


def paths_of(keys: Iterable[bytes]) -> list[bytes]:
    """The paths of records: 32 bytes each.

    A path is the SHA-256 of the key, except for events that have their own record. Up to eight
    consecutive ones have the same first half of their paths, so they are in the same leaf. This
    saves work, because events are added and deleted in order. Eight always fit into one leaf.
    """
    paths: list[bytes] = []
    run = half = b""
    for key in keys:
        path = sha256(key).digest()
        if len(key) == EVENT_KEY_BYTES and key[:1] == EVENT_KIND:
            is_first = key[9:] == b"\0\0\0\0"  # of its revision
            together = key[:8] + _RUN_OF[key[8]] if is_first else key[:12] + _RUN_OF[key[12]]
            if together != run:
                run, half = together, sha256(together).digest()[:16]
            path = half + path[16:]
        paths.append(path)
    return paths


def value_hash(value: bytes) -> bytes:
    """The hash of a value, as it appears in a leaf."""
    return sha256(value).digest()


def is_place(place: bytes) -> bool:
    """True for a valid place: the hex digits that lead from the root to a node."""
    return len(place) <= 64 and not place.strip(DIGITS)


def is_below(path: bytes, place: bytes) -> bool:
    """True if the path begins with this place."""
    return path.hex().encode().startswith(place)


def child_place(place: bytes, nibble: int) -> bytes:
    """The place of a node's child."""
    return place + DIGITS[nibble : nibble + 1]
