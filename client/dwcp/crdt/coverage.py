"""Which operations an image contains, in a size that does not depend on their number.

An author's operations come in *sessions*: one run of a program, in which each operation follows the
one before, and has a higher *stamp*. A *dot* is (author, session, stamp). An image contains the
beginning of each session, so the last stamp of each says exactly which operations it *covers*: a
version vector (Parker et al. 1983). Any other operation is new, however late it arrives.

Only the SESSIONS_MAX newest sessions of an author are listed. One stamp stands for all older ones,
as in Liskov, Shrira and Wroclawski 1991, "Efficient at-most-once messages based on synchronized
clocks". An author that repeats a stamp loses only its own operations.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from msgspec import Struct

from dwcp.wire.documents.operations import DOT_BYTES, OperationHeader
from dwcp.wire.signing import Count

SESSIONS_MAX: Final = 1024
NO_DOT: Final = bytes(DOT_BYTES)
"""Stands for an operation that no replica has. It is always covered."""
_AUTHOR_END: Final = 8
_SESSION_END: Final = 14


def make_dot(author: bytes, session: int, stamp: int) -> bytes:
    """Encode a dot in DOT_BYTES. The first bytes of the author's key stand for the author."""
    return dot_in(author[:_AUTHOR_END] + session.to_bytes(6, "big"), stamp)


def dot_in(session: bytes, stamp: int) -> bytes:
    """The dot with this `session_of` and `stamp_of`."""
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

    `sessions` has (the author's floor when the session was listed, its last stamp). `floors` has,
    by author, the last stamp of the sessions that are no longer listed.
    """

    sessions: dict[bytes, tuple[int, Count]] = {}
    floors: dict[bytes, Count] = {}

    def last_stamp(self, dot: bytes) -> int:
        """The highest stamp that is covered in this dot's session, or -1."""
        listed = self.sessions.get(session_of(dot))
        return self.floors.get(author_of(dot), -1) if listed is None else listed[1]

    def covers(self, dot: bytes) -> bool:
        """True if the operation must not be applied on top of the image."""
        return stamp_of(dot) <= self.last_stamp(dot) or dot == NO_DOT

    def proves(self, dot: bytes) -> bool:
        """True if the image certainly contains the operation. A floor also covers unknown ones."""
        floor, last = self.sessions.get(session_of(dot), (0, 0))
        return floor < stamp_of(dot) <= last

    def group(self, dot: bytes) -> bytes:
        """The dot's session, or its author if the session is no longer listed."""
        return session_of(dot) if session_of(dot) in self.sessions else author_of(dot)

    def extended(self, dots: Iterable[bytes]) -> Coverage:
        """The coverage with these operations, too."""
        sessions, floors = dict(self.sessions), dict(self.floors)
        for dot in dots:
            if not self.covers(dot):
                new = floors.get(author_of(dot), -1), 0
                floor, last = sessions.get(session_of(dot), new)
                sessions[session_of(dot)] = floor, max(last, stamp_of(dot))
        by_author: dict[bytes, list[tuple[int, bytes]]] = {}
        for session, (_, last) in sessions.items():
            by_author.setdefault(author_of(session), []).append((last, session))
        for author, listed in by_author.items():
            for last, session in sorted(listed)[:-SESSIONS_MAX]:
                floors[author] = max(last, floors.get(author, 0))
                del sessions[session]
        return Coverage(dict(sorted(sessions.items())), dict(sorted(floors.items())))
