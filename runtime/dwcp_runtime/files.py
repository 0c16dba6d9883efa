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
    """A directory could not be synced, so a file's creation or renaming may not be durable.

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
    """Create a directory if it is missing, and make it and its entries durable.

    An existing directory is synced too. A killed process may have left unsynced entries there,
    which a power failure could remove after the caller has relied on them.

    Raises OSError. A missing parent is an error, because a server must not recreate a data
    directory that somebody has deleted.
    """
    path.mkdir(mode, exist_ok=True)
    # A parent that we cannot read and write belongs to somebody else, so we don't sync it.
    if os.access(path.parent, os.R_OK | os.W_OK):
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
    # The suffix is random because process ids are not unique among pods that share a volume.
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
