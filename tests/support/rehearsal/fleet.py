"""Devices that each report in a shared document, as in docs/tutorial/fleet.md."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import dwcp
from dwcp.sync import SyncDoc

DEVICES: Final = 16
RESTART_EVERY: Final = 25
"""After this many reports, a device restarts without waiting until its report is safe."""


class Fleet:
    """The devices share a key. Each has its own connections, and its own folder for documents."""

    def __init__(self, client_dir: str) -> None:
        self._client_dir = client_dir
        self._folder = tempfile.TemporaryDirectory()
        self._clients: dict[int, dwcp.SyncClient] = {}
        self._reported: set[str] = set()

    def report(self, name: str, value: str) -> None:
        """Wait until a report is safe. `name` is hexadecimal, and selects the device.

        After an error, call this again. The edit is not repeated: the device must remember it.
        """
        device = int(name, 16) % DEVICES
        if name not in self._reported:
            with self._document(device).edit() as edit:
                edit.set(name, value)
                edit.increment("count")
            self._reported.add(name)
            if len(self._reported) % RESTART_EVERY == 0:
                self._clients.pop(device).close()
        self._document(device).safe()

    def _document(self, device: int) -> SyncDoc:
        if device not in self._clients:
            folder = Path(self._folder.name, str(device))
            client = dwcp.SyncClient.from_directory(self._client_dir, documents_dir=folder)
            self._clients[device] = client
        return self._clients[device].doc(f"reported/{device}")

    def close(self) -> None:
        for client in self._clients.values():
            client.close()
        self._folder.cleanup()


def stored_reports(client: dwcp.SyncClient) -> Iterator[tuple[dict[str, Any], int]]:
    """Each device's reports, and its count of them, as the cluster has them."""
    for device in range(DEVICES):
        document = client.doc(f"reported/{device}")
        document.synced()
        reports = dict(document.view())
        count = reports.pop("count", 0)
        yield reports, count
