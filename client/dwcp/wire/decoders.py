"""Decoders for untrusted bytes. Every kind of malformed input raises the same error."""

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import msgspec

from dwcp.wire.constants import MESSAGE_DEPTH_MAX

_building: Final = threading.Lock()
"""msgspec caches a type's description before it is complete. If a second thread builds a decoder
meanwhile and uses it, the process crashes."""


def decoder_of(shape: Any) -> Callable[[bytes], Any]:
    """Make a function that decodes MessagePack into `shape`, or raises msgspec.DecodeError.

    msgspec itself raises RecursionError for deeply nested unknown fields, and UnicodeDecodeError
    for text that isn't UTF-8. Callers can treat both like any other malformed message.

    Unknown fields are skipped, so that older clients can talk to newer members. For anything that
    is signed or agreed, use `canonical_decoder_of`.
    """
    return _guarded(lambda: msgspec.msgpack.Decoder(shape).decode, "MessagePack")


def canonical_decoder_of(shape: Any) -> Callable[[bytes], Any]:
    """Like `decoder_of`, but accept only the bytes that encoding the value would produce.

    Use it for bytes on which members must agree. Other decoders skip unknown fields, as deeply
    nested as the stack allows. That depends on the caller and on the version of Python, so one
    member could accept what another refuses. Unknown fields could also hide megabytes of padding.

    If `shape` is recursive, the caller must also limit the depth, to less than MESSAGE_DEPTH_MAX.
    """
    return _guarded(lambda: partial(_canonical, msgspec.msgpack.Decoder(shape)), "MessagePack")


def _canonical(decoder: msgspec.msgpack.Decoder[Any], data: bytes) -> Any:
    value = decoder.decode(data)
    if msgspec.msgpack.encode(value) != data:
        raise msgspec.DecodeError("not canonical: write exactly its fields, in their shortest form")
    return value


def json_decoder_of(shape: Any) -> Callable[[bytes], Any]:
    """Like `decoder_of`, for JSON."""
    return _guarded(lambda: msgspec.json.Decoder(shape).decode, "JSON")


def _guarded(make: Callable[[], Callable[[bytes], Any]], form: str) -> Callable[[bytes], Any]:
    """Wrap a decoder so that bad input raises only DecodeError.

    The decoder is built at its first use. This speeds up the start of programs that use only a few.
    """
    decode: Callable[[bytes], Any] | None = None

    def decoded(data: bytes) -> Any:
        nonlocal decode
        if decode is None:
            with _building:
                decode = make()
        try:
            return decode(data)
        except RecursionError:
            # Find out whose fault this is, by decoding the deepest valid message. If that raises
            # too, our own stack is too full, and we must not call the sender's message invalid.
            msgspec.msgpack.decode(b"\x91" * MESSAGE_DEPTH_MAX + b"\xc0")
            _descend(MESSAGE_DEPTH_MAX)  # from 3.12 on, Python's calls have another limit than C's
            raise msgspec.DecodeError(f"{form} nested too deeply") from None
        except ValueError as error:
            raise msgspec.DecodeError(f"{form} with a bad value: {error}") from None

    return decoded


def _descend(levels: int) -> None:
    if levels:
        _descend(levels - 1)
