"""Where the two stores of a migration are. This module is quick to import."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True, slots=True)
class Endpoint:
    """How to reach etcd or a gateway, as with etcdctl's options. `user` is (name, password)."""

    urls: tuple[str, ...]
    cacert: Path | None = None
    cert: Path | None = None
    key: Path | None = None
    user: tuple[str, str] | None = None


@dataclass(frozen=True, slots=True)
class Sides:
    """The two stores of a migration. `target` is None for the cluster in `data_dir`."""

    source: Endpoint
    target: Endpoint | None
    data_dir: Path

    def certificates(self) -> dict[str, Path]:
        """The files with certificates, by their name in metrics."""
        files: dict[str, Path | None] = {}
        for side, endpoint in (("from", self.source), ("to", self.target)):
            if endpoint is not None:
                files |= {f"{side}-client": endpoint.cert, f"{side}-authority": endpoint.cacert}
        return {role: path for role, path in files.items() if path is not None}
