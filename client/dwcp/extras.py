"""Detects an installation that has only the client's libraries."""

from __future__ import annotations

from importlib.util import find_spec
from typing import Final

# The advice names a path. Given our name, pip could fetch somebody else's package from PyPI.
SERVER_EXTRA_MISSING: Final = (
    "only DWCP's client is installed. The command line and the servers need the extra `server`, "
    "on Linux or macOS. Run `pip install '.[server]'` in a clone, or add `[server]` to the path "
    "of the wheel. With pipx, run `pipx install --force '.[server]'`"
)


def has_server_extra() -> bool:
    """Return whether the libraries of the extra `server` are installed."""
    # A sample is enough. Reading the metadata of all libraries would slow down every command.
    return all(find_spec(name) for name in ("click", "kopf", "lmdb", "ngh2"))
