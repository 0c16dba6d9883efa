"""Atomic file writes: readers, and a restart after a crash, see the old content or the new one.

The content is first written to a draft beside the file, and synced. Only then does the draft get
the file's name. In the other order, a crash could leave the name with half of the content. Files
are private (mode 0600) unless the caller says otherwise, because many of them hold keys or data.
"""

from __future__ import annotations

import os
import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import BinaryIO, Final

from dwcp import system

PIECE_BYTES: Final = 1024 * 1024
PRIVATE: Final = 0o600
PUBLIC: Final = 0o644
DRAFTS: Final = "*.????????.tmp"
"""A glob pattern for the drafts that killed writers have left."""


class DirectorySyncError(OSError):
    """A change of names may or may not be durable.

    Its `errno` is None, so that nobody mistakes it for a full disk and retries: after a failed
    sync, the next one can succeed without the data.
    """


def sync_directory(path: Path) -> None:
    """Make changes to the names in a directory durable. Raises DirectorySyncError."""
    try:
        system.sync_names(path)
    except OSError as error:
        raise DirectorySyncError(f"cannot sync the directory {path}: {error}") from error


def make_directory(path: Path, mode: int = 0o777) -> None:
    """Make sure that a directory exists, and that its name and the names in it are durable.

    An existing one is synced too: a killed process may have left names that a power failure would
    take back, after the caller has relied on them. Raises OSError, also if the parent is missing:
    a server must not bring back a data directory that somebody has deleted.
    """
    path.mkdir(mode, exist_ok=True)
    if os.access(path.parent, os.R_OK | os.W_OK):  # or else it belongs to somebody else
        sync_directory(path.parent)
    sync_directory(path)


@contextmanager
def replacing(path: Path, *, mode: int = PRIVATE, sync: bool = True) -> Iterator[BinaryIO]:
    """Open a draft that replaces `path` when the block ends without an error.

    With `sync=False`, a crash of the machine can lose the content. Raises DirectorySyncError after
    the file was replaced. After any other OSError, the old file is unchanged.
    """
    with _draft(path, mode) as (draft, file):
        yield file
        file.flush()
        if sync:
            system.sync_file(file.fileno())
        draft.replace(path)
    if sync:
        sync_directory(path.parent)


def replace_file(path: Path, data: bytes, *, mode: int = PRIVATE, sync: bool = True) -> None:
    """Create or replace a file. See `replacing` for the options and errors."""
    with replacing(path, mode=mode, sync=sync) as file:
        file.write(data)


def write_once(path: Path, data: bytes, *, mode: int = PRIVATE) -> bool:
    """Create a file durably. Returns False, and changes nothing, if it exists. Raises OSError."""
    with _draft(path, mode) as (draft, file):
        file.write(data)
        file.flush()
        system.sync_file(file.fileno())
        try:
            os.link(draft, path)  # unlike a rename, this fails if another writer was faster
            is_new = True
        except FileExistsError:
            is_new = False
    sync_directory(path.parent)
    return is_new


@contextmanager
def _draft(path: Path, mode: int) -> Iterator[tuple[Path, BinaryIO]]:
    # Random, not the process id: pods that share a volume have the same process ids.
    draft = path.with_name(f"{path.name}.{secrets.token_hex(4)}.tmp")
    with open(draft, "xb", opener=partial(os.open, mode=mode)) as file:
        try:
            yield draft, file
        finally:
            draft.unlink(missing_ok=True)


def pieces_of(path: Path) -> Iterator[bytes]:
    """Read a file in pieces. Raises OSError."""
    with path.open("rb") as file:
        while piece := file.read(PIECE_BYTES):
            yield piece
