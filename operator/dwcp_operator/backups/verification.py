"""Verifies all backups in a directory or bucket, for `dwcp backup verify`.

Each *chain* (a full backup and its incremental backups) is restored into a temporary file. The
result also says when each chain was last written, so that a monitor can check for a recent backup.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from dwcp.trusted_history import Finding, TrustedHistory, Verdict
from dwcp_operator.backups.catalog import Catalog
from dwcp_operator.backups.errors import BackupError, RefutedBackupError
from dwcp_operator.backups.replay import Replay

CLOCK_SKEW_S_MAX: Final = 300


@dataclass(frozen=True, slots=True)
class RestorableChain:
    """A chain that shows no damage or forgery, with the Unix time of its last file."""

    finding: Finding
    written_s: float

    def is_recent(self, max_age_s: float) -> bool:
        """True if the last file is at most this old."""
        # Refuse a time in the future too, or such a chain would count as recent for too long.
        return -CLOCK_SKEW_S_MAX <= time.time() - self.written_s <= max_age_s


@dataclass(slots=True)
class Verification:
    """The chains that can be restored, and the errors of the others."""

    restorable: list[RestorableChain] = field(default_factory=list)
    errors: list[BackupError] = field(default_factory=list)


def verify_all(
    source: str,
    key: bytes | None,
    trusted: TrustedHistory,
    on_verdict: Callable[[dict[str, object]], None],
) -> Verification:
    """Verify every chain in `source`. Raises BackupError, OSError."""
    catalog, chains, _ = Catalog.find(source, key)
    verification = Verification()
    for chain in chains:
        url = catalog.storage.url(chain.last.name)
        try:
            verified = Replay(trusted).read(catalog, chain).finish()
        except BackupError as error:
            verification.errors.append(error)
            if isinstance(error, RefutedBackupError):
                on_verdict({"file": url, "verdict": Verdict.REFUTED.value})
        else:
            verification.restorable.append(RestorableChain(verified.finding, chain.last.written_s))
            on_verdict(verified.row(url, chain.size_bytes))
    return verification
