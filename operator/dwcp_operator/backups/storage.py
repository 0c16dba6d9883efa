"""Stores files in a directory or in an S3-compatible store. All methods raise OSError.

A file appears under its name only when it is complete.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Final

from dwcp_operator.backups.download import SUFFIX
from dwcp_runtime.files import PIECE_BYTES, make_directory, pieces_of, replacing

if TYPE_CHECKING:
    from obstore.store import ClientConfig

S3_SCHEME: Final = "s3://"
DAY_S: Final = 86_400


@dataclass(frozen=True, slots=True)
class StoredFile:
    """A file as the storage lists it. `written_s` is Unix time."""

    name: str
    size_bytes: int
    written_s: float


class DirectoryStorage:
    """A directory on this machine or on a volume."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def url(self, name: str) -> str:
        """The full name of a file, for users."""
        return str(self._path / name)

    def files(self) -> list[StoredFile]:
        """All backups."""
        listed = {p.name: p.stat() for p in self._path.iterdir() if p.suffix == SUFFIX}
        return [StoredFile(name, stat.st_size, stat.st_mtime) for name, stat in listed.items()]

    def read(self, name: str) -> Iterator[bytes]:
        """Read a file in pieces."""
        return pieces_of(self._path / name)

    def make_folder_for(self, name: str) -> None:
        """Durably create the missing folders above a file."""
        for folder in reversed((self._path / name).parents):
            if not folder.is_dir():
                make_directory(folder)

    def write(self, name: str, pieces: Iterator[bytes]) -> None:
        """Write a file durably, and remove old drafts of writers that were killed."""
        path = self._path / name
        for old in path.parent.glob(f"*{path.suffix}.*.tmp"):
            if old.stat().st_mtime < time.time() - DAY_S:
                old.unlink(missing_ok=True)
        with replacing(path) as file:
            file.writelines(pieces)

    def delete(self, name: str) -> None:
        """Delete a file."""
        (self._path / name).unlink(missing_ok=True)


class Bucket:
    """A prefix in a bucket. Endpoint and credentials come from the usual AWS_ variables."""

    def __init__(self, url: str) -> None:
        from obstore.store import S3Store

        self._url = url.rstrip("/")
        # HTTP is used only if the endpoint says so. A download lasts as long as its verification.
        options: ClientConfig = {"allow_http": True, "timeout": "6h", "read_timeout": "120s"}
        if authority := os.environ.get("DWCP_S3_CA"):
            options["root_certificate"] = authority
        with self._errors():
            self._store = S3Store.from_url(
                self._url,
                client_options=options,
                retry_config={"max_retries": 5, "retry_timeout": timedelta(seconds=120)},
            )

    def url(self, name: str) -> str:
        """The full name of an object, for users."""
        return f"{self._url}/{name}"

    def files(self) -> list[StoredFile]:
        """All objects directly below the prefix."""
        with self._errors():
            listed = self._store.list_with_delimiter()["objects"]
        return [StoredFile(o["path"], o["size"], o["last_modified"].timestamp()) for o in listed]

    def read(self, name: str) -> Iterator[bytes]:
        """Read an object in pieces."""
        with self._errors():
            yield from map(bytes, self._store.get(name).stream(PIECE_BYTES))

    def make_folder_for(self, name: str) -> None:
        """Do nothing, because a bucket has no folders."""

    def write(self, name: str, pieces: Iterator[bytes]) -> None:
        """Upload an object in parts."""
        with self._errors():
            self._store.put(name, pieces, max_concurrency=2)

    def delete(self, name: str) -> None:
        """Delete an object."""
        with self._errors():
            self._store.delete(name)

    @contextmanager
    def _errors(self) -> Iterator[None]:
        from obstore.exceptions import BaseError

        try:
            yield
        except (BaseError, OSError, ValueError) as error:
            reason = " ".join(str(error).partition("Debug source:")[0].split())
            kind = FileNotFoundError if isinstance(error, FileNotFoundError) else OSError
            raise kind(f"cannot use {self._url}: {reason}") from None


Storage = DirectoryStorage | Bucket


def open_storage(location: str) -> Storage:
    """Open a directory, or s3://BUCKET/PREFIX."""
    return Bucket(location) if location.startswith(S3_SCHEME) else DirectoryStorage(Path(location))
