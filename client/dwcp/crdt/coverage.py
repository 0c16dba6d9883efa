"""Tells whether a document's image (its snapshot) already contains an operation (a signed edit).

An image replaces old operations. If one of them arrives again, it must not be applied twice. A list
of all their hashes would grow forever, so the image keeps a version vector (Parker et al. 1983).

A *session* is one run of an author's program. Each of its operations follows the one before, and
has a higher *stamp*. A *dot* is (author, session, stamp). An image contains each session up to some
operation, so one stamp for each session says exactly which operations the image *covers*. Any other
operation is new, however late it arrives.

Old sessions are forgotten, and one stamp, the author's *floor*, stands for them all (Liskov, Shrira
and Wroclawski 1991, "Efficient at-most-once messages based on synchronized clocks"). A floor also
covers operations that the image lacks, so it rises in two steps:

1. An image *closes* the stamps of all but the AUTHOR_SESSIONS_MAX newest sessions of an author.
   Operations with these stamps are *late*. They still merge, but members sign no more receipts for
   them.
2. A later image *forgets* these sessions. That needs the vote of every member. An honest member
   votes only if the image contains all late operations that it has, as it may have confirmed them.

An author that repeats a stamp loses only its own operations.
"""

from __future__ import annotations

from collections.abc import Container, Iterable
from typing import Final

from msgspec import Struct

from dwcp.wire.constants import AUTHOR_SESSIONS_MAX
from dwcp.wire.documents.operations import DOT_BYTES, OperationHeader
from dwcp.wire.signing import Count

NO_DOT: Final = bytes(DOT_BYTES)
"""Stands for an operation that no replica has. It is always covered."""
_AUTHOR_END: Final = 8
_SESSION_END: Final = 14


def make_dot(author: bytes, session: int, stamp: int) -> bytes:
    """Encode a dot in DOT_BYTES. The first bytes of the author's key stand for the author."""
    return dot_in(author[:_AUTHOR_END] + session.to_bytes(6, "big"), stamp)


def dot_in(session: bytes, stamp: int) -> bytes:
    """Join a session, as `session_of` returns it, and a stamp into a dot."""
    return session + stamp.to_bytes(6, "big")


def dot_of(author: bytes, header: OperationHeader) -> bytes:
    """The dot of an operation."""
    return make_dot(author, header.session, header.stamp)


def dots_in(header: OperationHeader) -> list[bytes]:
    """The dots that an operation gives for its predecessors."""
    return [header.dots[at : at + DOT_BYTES] for at in range(0, len(header.dots), DOT_BYTES)]


def session_of(dot: bytes) -> bytes:
    """The author and the session of a dot."""
    return dot[:_SESSION_END]


def author_of(dot: bytes) -> bytes:
    """The author of a dot or of a session."""
    return dot[:_AUTHOR_END]


def stamp_of(dot: bytes) -> int:
    """The stamp of a dot."""
    return int.from_bytes(dot[_SESSION_END:], "big")


class Coverage(Struct, frozen=True, array_like=True):
    """The operations that an image contains.

    - `sessions` maps each session to two stamps: the author's floor when the session was first
      listed, and the session's last stamp.
    - `floors` maps each author to the last stamp of its forgotten sessions.
    - `closed` maps each author to the stamp up to which its operations are late.
    """

    sessions: dict[bytes, tuple[int, Count]] = {}
    floors: dict[bytes, Count] = {}
    closed: dict[bytes, Count] = {}

    def is_late(self, dot: bytes) -> bool:
        """True if the next image may cover this operation without containing it."""
        return stamp_of(dot) <= self.closed.get(author_of(dot), -1)

    def last_stamp(self, dot: bytes) -> int:
        """The highest stamp that is covered in this dot's session, or -1."""
        listed = self.sessions.get(session_of(dot))
        if listed is None:
            return self.floors.get(author_of(dot), -1)
        _, last = listed
        return last

    def covers(self, dot: bytes) -> bool:
        """True if the operation must not be applied on top of the image."""
        return stamp_of(dot) <= self.last_stamp(dot) or dot == NO_DOT

    def proves(self, dot: bytes) -> bool:
        """True if the image certainly contains the operation. `covers` does not promise that."""
        floor, last = self.sessions.get(session_of(dot), (0, 0))
        return floor < stamp_of(dot) <= last

    def group(self, dot: bytes) -> bytes:
        """The dot's session, or its author if the session is no longer listed."""
        return session_of(dot) if session_of(dot) in self.sessions else author_of(dot)

    def extended(
        self, dots: Iterable[bytes], retired: Container[bytes] = (), *, forgets: bool = False
    ) -> Coverage:
        """Return the coverage of the next image, which also contains the operations in `dots`.

        All sessions of `retired` authors are closed. With `forgets`, sessions that were closed
        before are forgotten.
        """
        sessions = dict(self.sessions)
        floors = dict(self.floors)
        for dot in dots:
            if not self.covers(dot):
                new = floors.get(author_of(dot), -1), 0
                floor, last = sessions.get(session_of(dot), new)
                sessions[session_of(dot)] = floor, max(last, stamp_of(dot))
        by_author: dict[bytes, list[int]] = {}
        for session, (floor, last) in list(sessions.items()):
            author = author_of(session)
            # Keep a session that has just grown. Its client needs `proves` to learn that its newest
            # edits are safe.
            is_idle = self.sessions.get(session) == (floor, last)
            if forgets and is_idle and self.is_late(dot_in(session, last)):
                floors[author] = max(last, floors.get(author, 0))
                del sessions[session]
            else:
                by_author.setdefault(author, []).append(last)
        closed = {}
        for author, stamps in sorted(by_author.items()):
            closing = stamps if author in retired else sorted(stamps)[:-AUTHOR_SESSIONS_MAX]
            if closing:
                closed[author] = max(closing)
        return Coverage(dict(sorted(sessions.items())), dict(sorted(floors.items())), closed)
