"""The message with which members compare their states between two checkpoints.

It is not signed: the connection shows who sent it, and it proves nothing to anybody else.
"""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta, Struct

from dwcp.wire.signing import Count

SAMPLES_PER_MESSAGE: Final = 3
SAMPLE_HASH_BYTES: Final = 8
"""Enough to notice an accident. Checkpoints, on which safety rests, have the whole digest."""

_ShortHash = Annotated[bytes, Meta(max_length=SAMPLE_HASH_BYTES)]


class StateSample(Struct, frozen=True, array_like=True):
    """The beginnings of two hashes after entry `index`: the state's, and its machine's results."""

    index: Count
    state: _ShortHash
    machine: _ShortHash


class StateSamples(Struct, frozen=True, array_like=True, tag="state-samples"):
    """A member's newest samples, oldest first. They replace those that it has sent before."""

    samples: Annotated[tuple[StateSample, ...], Meta(max_length=SAMPLES_PER_MESSAGE)]
