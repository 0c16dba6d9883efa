"""Reads the file for `dwcp load`: the output of `dwcp get -o json` or `etcdctl get -w json`.

    {"header": {...}, "kvs": [{"key": "YQ==", "value": "MQ==", "lease": 0, ...}, ...], "count": 2}

The file may be larger than the memory. So we step through the outer object and the list `kvs`
ourselves, and let Python's JSON decoder parse one entry at a time. Some faults show only at the end
of the file, so the caller must not write any key before it has read them all.
"""

from __future__ import annotations

import io
import json
import os
import re
import stat
from collections.abc import Iterator
from typing import Annotated, Any, BinaryIO, Final, NamedTuple

import msgspec
from msgspec import UNSET, Meta, Struct, UnsetType

from dwcp.driver.driver import GROUP_BYTES_MAX
from dwcp.kv.rights import keys_text
from dwcp_protocol.messages.constants import MAX_ENVELOPE_BYTES, MAX_KEY_BYTES
from dwcp_protocol.messages.operations import Int64, PutRequest
from dwcp_runtime.progress import OnProgress, Progress

ENTRY_BYTES_MAX: Final = 3 * MAX_ENVELOPE_BYTES
"""Enough for the largest key and value in base64, even if a tool has escaped each slash."""
_NOT_WHITESPACE: Final = re.compile(r"[^ \t\r\n]")
_ADVICE: Final = 'The file must be one complete object {"kvs": [...]}, as `get -o json` prints it'
_BYTE_ORDER_MARK_STARTS: Final = ("\xef", "\xfe", "\xff")


class BadExportError(Exception):
    """The file cannot be loaded."""


class _Entry(Struct, forbid_unknown_fields=True):
    key: Annotated[bytes, Meta(min_length=1, max_length=MAX_KEY_BYTES)]
    value: bytes | UnsetType = UNSET
    lease: Int64 = 0
    create_revision: int = 0
    mod_revision: int = 0
    version: int = 0


class _Outline(Struct):
    """The file's outer object. `kvs` is the length of that list, or None if there is no list."""

    header: dict[str, Any] = msgspec.field(default_factory=dict)
    kvs: int | None = None
    more: bool = False
    count: int = 0

    @property
    def omits_empty_fields(self) -> bool:
        """True for etcd's JSON. The header of `dwcp get` has no member id."""
        return "member_id" in self.header


class _FileVersion(NamedTuple):
    size_bytes: int = 0
    modified_ns: int = 0


class ExportReader:
    """Reads a file or a pipe once."""

    def __init__(self, file: BinaryIO, on_progress: OnProgress) -> None:
        self._file = file
        self._on_progress = on_progress
        self._version = _version_of(file)
        self._json = _JsonStream(file)
        self._entry_count = 0
        self._key_without_value: bytes | None = None
        self._has_values = False
        """True once a value that is not empty has been read."""

    def puts(self) -> Iterator[PutRequest]:
        """Yield a put for each key. Raises BadExportError, possibly after the last key."""
        if self._json.peek() in _BYTE_ORDER_MARK_STARTS:
            raise BadExportError("the file's encoding is wrong. Save it as UTF-8 without a BOM")
        fields: dict[str, object] = {}
        for _ in self._json.items("{", "}"):
            name = self._json.value()
            if name not in _Outline.__struct_fields__ or name in fields:
                raise self._json.error(f"unexpected field {name!r:.40}")
            self._json.expect(":")
            if name == "kvs":
                for _ in self._json.items("[", "]"):
                    yield self._read_entry()
                fields[name] = self._entry_count
            else:
                fields[name] = self._json.value()
        if self._json.peek():
            raise self._json.error("expected the end of the file")
        if _version_of(self._file) != self._version:
            raise BadExportError("the file changed while it was read. Run the command again")
        self._check_complete(fields)

    def _read_entry(self) -> PutRequest:
        self._entry_count += 1
        try:
            # Not strict, because etcd's HTTP API prints numbers as strings.
            entry = msgspec.convert(self._json.value(), _Entry, strict=False)
        except (msgspec.ValidationError, UnicodeError) as error:
            raise BadExportError(
                f"entry {self._entry_count:,} of `kvs` is not valid: {error}. Correct or remove it"
            ) from None
        value = b""
        if entry.value is UNSET:
            self._key_without_value = entry.key
        elif entry.value:
            value = entry.value
            self._has_values = True
        excess_bytes = len(msgspec.msgpack.encode(PutRequest(entry.key, value))) - GROUP_BYTES_MAX
        if excess_bytes > 0:
            raise BadExportError(
                f"the value of {keys_text(entry.key, b'')} is too large. Remove it, or shorten it "
                f"to {len(value) - excess_bytes:,} bytes"
            )
        self._on_progress(Progress("reading", self._json.offset, self._version.size_bytes))
        return PutRequest(entry.key, value, entry.lease)

    def _check_complete(self, fields: dict[str, object]) -> None:
        try:
            outline = msgspec.convert(fields, _Outline, strict=False)
        except (msgspec.ValidationError, UnicodeError) as error:
            raise BadExportError(f"{error}. {_ADVICE}") from None
        if outline.more:
            raise BadExportError("the file lacks keys (`more` is true). Export without --limit")
        # Any other wrong count is accepted, because users filter the list with tools such as jq.
        if outline.count and outline.kvs is None:
            raise BadExportError("the file has a count, but no keys. Export without --count-only")
        if outline.kvs is None and not outline.omits_empty_fields:
            raise BadExportError(f"the file has no list `kvs`. {_ADVICE}")
        # etcdctl prints an empty value just like a value that --keys-only has left out. Only
        # another key's value proves that this option was not used.
        missing_means_empty = outline.omits_empty_fields and self._has_values
        if self._key_without_value is not None and not missing_means_empty:
            raise BadExportError(
                f"{keys_text(self._key_without_value, b'')} has no value. Export without "
                '--keys-only. If the value is meant to be empty, add "value": ""'
            )


def _version_of(file: BinaryIO) -> _FileVersion:
    """The size and the time of the last change. Both are 0 for a stream, such as a pipe."""
    try:
        status = os.fstat(file.fileno())
    except io.UnsupportedOperation:
        return _FileVersion()
    if not stat.S_ISREG(status.st_mode):
        return _FileVersion()
    return _FileVersion(status.st_size, status.st_mtime_ns)


class _JsonStream:
    """A position in a JSON file. The next ENTRY_BYTES_MAX bytes are kept in memory."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self._decoder = json.JSONDecoder(object_pairs_hook=_without_repeated_fields)
        self._text = ""
        self._position = 0
        self._dropped_bytes = 0
        self._has_ended = False

    @property
    def offset(self) -> int:
        """The number of bytes before this position."""
        return self._dropped_bytes + self._position

    def peek(self) -> str:
        """Skip whitespace, and return the next character. Returns "" at the end of the file."""
        while not (found := _NOT_WHITESPACE.search(self._text, self._position)):
            self._position = len(self._text)
            if self._has_ended:
                return ""
            self._read_ahead()
        self._position = found.start()
        return found[0]

    def expect(self, character: str) -> None:
        """Step over this character."""
        if self.peek() != character:
            raise self.error(f"expected {character!r}")
        self._position += 1

    def items(self, opening: str, closing: str) -> Iterator[None]:
        """Stop before each item of a list or an object. The caller must read that item."""
        self.expect(opening)
        if self.peek() != closing:
            yield
            while self.peek() == ",":
                self.expect(",")
                yield
        self.expect(closing)

    def value(self) -> Any:
        """Read one whole value."""
        self.peek()
        self._read_ahead()
        try:
            value, self._position = self._decoder.raw_decode(self._text, self._position)
        except ValueError, RecursionError:
            raise self.error("a JSON value is invalid, cut off or too large") from None
        return value

    def error(self, problem: str) -> BadExportError:
        """The error for a problem at this position."""
        return BadExportError(f"{problem} at byte {self.offset:,}. {_ADVICE}")

    def _read_ahead(self) -> None:
        while not self._has_ended and len(self._text) - self._position < ENTRY_BYTES_MAX:
            data = self._file.read(ENTRY_BYTES_MAX)
            self._has_ended = not data
            self._dropped_bytes += self._position
            # All fields that we use are ASCII. With Latin-1, a position is also a byte offset.
            self._text = self._text[self._position :] + data.decode("latin-1")
            self._position = 0


def _without_repeated_fields(pairs: list[tuple[str, object]]) -> dict[str, object]:
    fields = dict(pairs)
    if len(fields) < len(pairs):
        raise ValueError("a field is repeated")
    return fields
