"""Rotating and reading the log files of local processes."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from dwcp_runtime.files import PUBLIC, replace_file


def rotate(path: Path, *, size_max: int) -> None:
    """Move the content of a log that exceeds `size_max` bytes to NAME.1, replacing that file.

    The log is emptied and not renamed, because its process keeps it open. On a full disk, the
    content is dropped.
    """
    with suppress(OSError):
        if path.stat().st_size <= size_max:
            return
        with path.open("r+b") as log:
            log.seek(max(0, path.stat().st_size - 2 * size_max))
            content = log.read()
            rest = log.read()  # what was written during the long read
            log.truncate(0)
        replace_file(path.with_name(path.name + ".1"), content + rest, mode=PUBLIC, sync=False)


def last_lines(path: Path, count: int) -> list[str]:
    """The last lines of a text file; none when it does not exist. Reads at most 64 KiB."""
    try:
        with path.open("rb") as file:
            size = file.seek(0, os.SEEK_END)
            file.seek(max(0, size - 65_536))
            return file.read().decode("utf-8", "replace").splitlines()[-count:]
    except FileNotFoundError:
        return []
