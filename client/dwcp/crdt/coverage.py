"""Tells whether the snapshot of a document already contains a given edit.

A signed edit is called an *operation*, and a snapshot is called an *image*. An image replaces old
operations. If an old operation arrives again, it must not be applied twice. A list of all old
hashes would grow forever, so the image keeps a version vector instead (Parker et al. 1983).

A *session* is one run of an author's program. Each operation in a session builds on the previous
one, and has a higher timestamp, or *stamp*. The triple (author, session, stamp) is the operation's
*dot*. For each session, an image stores the last stamp that it contains. The image *covers* the
session's operations up to that stamp. Any other operation is treated as new.

The list of sessions must not grow forever either. An author's old sessions are therefore replaced
by a single stamp, the author's *floor* (Liskov, Shrira and Wroclawski 1991, "Efficient at-most-once
messages based on synchronized clocks"). If a session is not listed, its operations are covered up
to the floor, even those that never reached the image. Raising the floor could thus lose an edit
that the cluster has confirmed to its author. To prevent that, the floor rises in two steps:

1. An image *closes* an author's old sessions. The newest AUTHOR_SESSIONS_MAX sessions stay open.
   An operation is *late* if its stamp is no higher than the last stamp of a closed session. Late
   operations are still merged, but the cluster's members no longer confirm them.
2. A later image *forgets* the closed sessions and raises the floor. Every member must vote for this
   image. An honest member may hold late operations that it confirmed before step 1. It therefore
   refuses to vote if the image lacks any of its late operations.

If an author uses a stamp twice, only that author's operations can be lost.
"""

from __future__ import annotations

from collections.abc import Container, Iterable
from typing import Final

from msgspec import Struct

from dwcp.wire.constants import AUTHOR_SESSIONS_MAX
from dwcp.wire.documents.operations import DOT_BYTES, OperationHeader
from dwcp.wire.signing import Count

NO_DOT: Final = bytes(DOT_BYTES)
"""A placeholder for the dot of an operation that no replica has. Every image covers this dot."""
_AUTHOR_END: Final = 8
_SESSION_END: Final = 14


def make_dot(author: bytes, session: int, stamp: int) -> bytes:
    """Encode a dot. To save space, only the first bytes of the author's public key are used."""
    return dot_in(author[:_AUTHOR_END] + session.to_bytes(6, "big"), stamp)


def dot_in(session: bytes, stamp: int) -> bytes:
    """Build a dot from a session and a stamp. `session` is a result of `session_of`."""
    return session + stamp.to_bytes(6, "big")


def dot_of(author: bytes, header: OperationHeader) -> bytes:
    """The dot of an operation."""
    return make_dot(author, header.session, header.stamp)


def dots_in(header: OperationHeader) -> list[bytes]:
    """The dots of the operations that this operation builds on, read from its header."""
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

    - `sessions` maps each session to two stamps. The first is the floor that the author had when
      the session was added. The second is the session's last stamp.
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

        All sessions of `retired` authors are closed. If `forgets` is true, the next image forgets
        the sessions that are already closed in this image.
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
            # Keep a session that has new operations. Its client calls `proves` to learn that these
            # operations are in the image, and `proves` works only for listed sessions.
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
