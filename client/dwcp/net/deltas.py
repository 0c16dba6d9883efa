"""Sends an answer as its difference from the one that the caller got before.

Operators and consoles ask each member for its status all day, and little of it changes. So the
caller names its last answer by a hash, in the query parameter `since`. The member compresses the
new answer with that one as the dictionary (RFC 1950), and sends it with the HTTP status 226. If the
member no longer has that answer, it uses no dictionary. So either side may forget its answers.

Trust does not depend on this. A signature covers the whole answer, and the caller checks it after
it has restored the answer.
"""

from __future__ import annotations

import zlib
from hashlib import sha256
from http import HTTPStatus
from typing import Final

SINCE: Final = "since"
DELTA_STATUS: Final = HTTPStatus.IM_USED
ANSWERS_MAX: Final = 256
DICTIONARY_BYTES_MAX: Final = 32 * 1024
"""The size of zlib's window, and so of the largest useful dictionary."""


class RecentAnswers:
    """The newest answers. A member keeps them by their tags, and a caller by their URLs."""

    def __init__(self) -> None:
        self._answers: dict[str, bytes] = {}

    def get(self, key: str) -> bytes:
        """The answer under this key. Empty if it is not kept."""
        return self._answers.get(key, b"")

    def keep(self, key: str, answer: bytes) -> None:
        """Keep an answer that can serve as a dictionary. The oldest one may be forgotten."""
        self._answers.pop(key, None)
        if len(answer) <= DICTIONARY_BYTES_MAX:
            self._answers[key] = answer
        if len(self._answers) > ANSWERS_MAX:
            oldest = next(iter(self._answers))
            del self._answers[oldest]


def tag_of(answer: bytes) -> str:
    """The value of `since` that names this answer."""
    return sha256(answer).hexdigest()[:16]


def make_delta(earlier: bytes, answer: bytes) -> bytes:
    """What a caller that has `earlier` needs to restore `answer`."""
    compressor = zlib.compressobj(zdict=earlier)
    return compressor.compress(answer) + compressor.flush()


def apply_delta(earlier: bytes, delta: bytes, bytes_max: int) -> bytes:
    """Restore an answer of at most `bytes_max`. Raises ValueError or zlib.error."""
    decompressor = zlib.decompressobj(zdict=earlier)
    # A liar's delta could otherwise grow to a thousand times its size.
    answer = decompressor.decompress(delta, bytes_max + 1)
    if len(answer) > bytes_max:
        raise ValueError(f"it is longer than {bytes_max} bytes")
    if not decompressor.eof:
        raise ValueError("it is incomplete")
    return answer
