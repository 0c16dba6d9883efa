"""The message with which members compare their states between two checkpoints.

All members must have the same state after the same log entry. Short samples of their hashes reveal
a difference before the next checkpoint would. The message is not signed, because the connection
shows who sent it, and the receiver never has to prove that to others.
"""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta, Struct

from dwcp.wire.signing import Count

SAMPLES_PER_MESSAGE: Final = 3
SAMPLE_HASH_BYTES: Final = 8
"""Enough to notice an accidental difference. Safety rests on checkpoints, with full digests."""

_ShortHash = Annotated[bytes, Meta(max_length=SAMPLE_HASH_BYTES)]


class StateSample(Struct, frozen=True, array_like=True):
    """Short hashes of the state, and of the results of the user's state machine, after an entry."""

    index: Count
    state: _ShortHash
    machine: _ShortHash


class StateSamples(Struct, frozen=True, array_like=True, tag="state-samples"):
    """A member's newest samples, oldest first. They replace those that it has sent before."""

    samples: Annotated[tuple[StateSample, ...], Meta(max_length=SAMPLES_PER_MESSAGE)]
