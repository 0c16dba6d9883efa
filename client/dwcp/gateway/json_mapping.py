"""Converts between protobuf messages and JSON, like etcd's JSON gateway.

Input: names in snake_case or lowerCamelCase; bytes in base64, with either alphabet, padded or not;
64-bit numbers as strings or numbers; enums by name or number; unknown fields are ignored, and null
means the default. Output: snake_case, 64-bit numbers as strings, and no fields with default values.
"""

from __future__ import annotations

import json
from typing import Any, Final, TypeVar

import msgspec
from google.protobuf import json_format
from google.protobuf.message import Message

from dwcp.errors import INVALID_ARGUMENT

Json = dict[str, Any]
_Message = TypeVar("_Message", bound=Message)
_decoder: Final = json.JSONDecoder()
_UNFIT: Final = (json_format.ParseError, ValueError, TypeError, ArithmeticError, RecursionError)
"""The errors that protobuf raises for JSON that doesn't match the message."""


class BadMessageError(Exception):
    """The JSON is invalid. The error message names the field."""

    code = INVALID_ARGUMENT


def decode_json(body: bytes) -> Json:
    """Decode a JSON object. An empty body means an empty object. Raises BadMessageError."""
    if not body.strip():
        return {}
    try:
        found = msgspec.json.decode(body)
    except (ValueError, RecursionError) as error:
        problem = "it is nested too deeply" if isinstance(error, RecursionError) else str(error)
        raise BadMessageError(f"the body is not JSON: {problem}") from None
    if not isinstance(found, dict):
        raise BadMessageError("the body is not a JSON object")
    return found


def decode_first(body: bytes) -> tuple[list[Json], bytes]:
    """Decode the complete JSON objects at the start of a body. Also returns the remainder.

    Raises BadMessageError.
    """
    text = body.decode("utf-8", errors="surrogateescape")
    found: list[Json] = []
    at = 0
    while at < len(text):
        if text[at].isspace():
            at += 1
            continue
        try:
            one, at = _decoder.raw_decode(text, at)
        except ValueError:
            break
        except RecursionError:
            raise BadMessageError("the body is not JSON: it is nested too deeply") from None
        if not isinstance(one, dict):
            raise BadMessageError("the body is not a sequence of JSON objects")
        found.append(one)
    return found, text[at:].encode("utf-8", errors="surrogateescape")


def message_of(kind: type[_Message], found: Json) -> _Message:
    """The message that the JSON describes. Raises BadMessageError."""
    try:
        return json_format.ParseDict(found, kind(), ignore_unknown_fields=True)
    except (
        json_format.ParseError,
        ValueError,
        TypeError,
        ArithmeticError,
        RecursionError,
    ) as error:
        raise BadMessageError(f"the body is not a valid {kind.__name__}: {error}") from None


def json_of(message: Message) -> Json:
    """Convert a message to JSON, omitting fields with default values."""
    return json_format.MessageToDict(message, preserving_proto_field_name=True)
