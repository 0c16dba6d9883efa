"""Gives each peer a number that stays the same in all epochs.

In the messages of an epoch, a member's number is its position in the epoch record. This position
can change with the next epoch. The shell therefore uses the numbers of this directory, its
*places*: first the members of genesis, and then everybody named by a later record or by an order of
the admin, in the order in which this replica learned of them. If the members never change, both
numbers are the same.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from dwcp.wire.records import EpochRecord, Member

OUTSIDERS: Final = 1024
"""In an epoch's messages, a replica that isn't a member has its place plus this number."""
ORDERED_MAX: Final = 1024
"""An order of the admin may never take effect. Those of one epoch add at most this many replicas.

The count starts again in each epoch, so the orders of a thief block nobody after a new admin key.
"""


class Directory:
    """The known replicas by place. Converts places to positions in the current record and back."""

    def __init__(self, genesis: EpochRecord) -> None:
        self.members: list[Member] = []
        self._numbers: dict[bytes, int] = {}
        self.is_plain = True
        self.enter(genesis)

    def enter(self, record: EpochRecord) -> None:
        """Convert for this record from now on. Its members always get a place."""
        self._add(record.members, 2**31)
        self.learners: dict[bytes, int] = {}
        """The agreed time until which a key may fetch data, if an order of this epoch names it."""
        self._places_max = len(self.members) + ORDERED_MAX
        self._places = [self._numbers[member.identity] for member in record.members]
        self._positions = {place: position for position, place in enumerate(self._places)}
        self._note_plain()

    def admit(self, member: Member, until_ms: int) -> None:
        """Let a replica learn until this agreed time, and update its address."""
        self._add((member,), self._places_max)
        # The replay of an older order must not shorten the time.
        if (key := member.identity) in self._numbers:
            self.learners[key] = max(until_ms, self.learners.get(key, 0))

    def _add(self, members: Iterable[Member], places_max: int) -> None:
        for member in members:
            number = self._numbers.get(member.identity)
            if number is not None:
                self.members[number] = member
            elif len(self.members) < places_max:
                self._numbers[member.identity] = len(self.members)
                self.members.append(member)
        self._note_plain()

    def _note_plain(self) -> None:
        places = getattr(self, "_places", [])
        self.is_plain = places == list(range(len(self.members)))

    def number_of(self, identity: bytes) -> int | None:
        """The place of the replica with this key, or None."""
        return self._numbers.get(identity)

    def place_of(self, position: int) -> int:
        """Convert a position into a place."""
        return position - OUTSIDERS if position >= OUTSIDERS else self._places[position]

    def position_of(self, place: int) -> int | None:
        """Convert a place into a position. Returns None for an unknown place."""
        position = self._positions.get(place)
        if position is not None:
            return position
        return place + OUTSIDERS if 0 <= place < len(self.members) else None

    def places(self) -> list[int]:
        """The places of the current record's members."""
        return list(self._places)
