"""Decoders for untrusted bytes. Every kind of malformed input raises the same error."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any, Final

import msgspec

MAX_FRAME_BYTES: Final = 16 * 1024 * 1024
"""A longer frame is counted and closes the connection."""

_building: Final = threading.Lock()
"""msgspec caches a type's description before it is complete. If a second thread builds a decoder
meanwhile and uses it, the process crashes."""


def decoder_of(shape: Any) -> Callable[[bytes], Any]:
    """Make a function that decodes MessagePack into `shape`, or raises msgspec.DecodeError.

    msgspec itself raises RecursionError for deeply nested unknown fields, and UnicodeDecodeError
    for text that isn't UTF-8. Callers can treat both like any other malformed message.
    """
    return _guarded(lambda: msgspec.msgpack.Decoder(shape).decode, "MessagePack")


def json_decoder_of(shape: Any) -> Callable[[bytes], Any]:
    """Like `decoder_of`, for JSON."""
    return _guarded(lambda: msgspec.json.Decoder(shape).decode, "JSON")


def _guarded(make: Callable[[], Callable[[bytes], Any]], form: str) -> Callable[[bytes], Any]:
    """`make` runs at the first call: a command uses few of the decoders that it imports."""
    decode: Callable[[bytes], Any] | None = None

    def decoded(data: bytes) -> Any:
        nonlocal decode
        if decode is None:
            with _building:
                decode = make()
        try:
            return decode(data)
        except RecursionError:
            raise msgspec.DecodeError(f"{form} nested too deeply") from None
        except ValueError as error:
            raise msgspec.DecodeError(f"{form} with a bad value: {error}") from None

    return decoded
