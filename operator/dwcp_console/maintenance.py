"""A cluster's last backup and its certificates. The members know neither, so the host tells."""

from __future__ import annotations

from typing import Final

from msgspec import Struct

LAST_BACKUP_FILE: Final = "last-backup.json"
"""A Backup as JSON, in the data directory of a local cluster."""


class Backup(Struct, frozen=True, rename="camel"):
    """A verified backup. `time` is when it was complete, in RFC 3339."""

    time: str
    revision: int | None
    """None if the backup has had no trial restore."""
    size_bytes: int


class CertificateExpiry(Struct, frozen=True, rename="camel"):
    """When a certificate expires, and from when on its renewal is overdue, in RFC 3339."""

    name: str
    expires: str
    renew_by: str


class Maintenance(Struct, frozen=True, rename="camel", kw_only=True):
    """What the host knows. An empty answer says that it knows nothing.

    `backups_unknown` says why it cannot tell whether there are backups. `failing_backups` names the
    DWCPBackups whose last attempt has failed. `pinned`: the members' certificates never expire.
    """

    backup: Backup | None = None
    backups_unknown: str = "This gateway cannot see the cluster's backups."
    failing_backups: tuple[str, ...] = ()
    certificates: tuple[CertificateExpiry, ...] = ()
    pinned: bool = False
