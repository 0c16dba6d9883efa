"""Deletes old backups, but only behind a backup that is known to continue them.

After a cluster's history went back, an old backup may be the only copy of acknowledged writes. A
schedule must not push it out.

1. Nothing is deleted while the operator reports that the history went back.
2. A full backup is not stored if it contradicts the newest chain (continuity.py). So the newest
   backup stays the good one, and the retries of a failing schedule don't fill the storage.
3. A chain is deleted only if the new backup is known to continue it. In doubt, we store the new
   backup, keep the chain, and warn. A failure would leave a busy cluster without new backups.

Each chain has a small file, its *lineage*. It holds the chain's fingerprint, so that a comparison
need not read the chain. It also lists the older chains that this chain continues. So the cluster
has to remember only the previous backup, however many are kept. If the lineage is missing or out of
date, we read the chain once.

The chains from before a restore or recovery are kept too. They may have writes that the new cluster
lacks. They no longer grow, so the schedule continues.
"""

from __future__ import annotations

import shlex
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct

from dwcp_maintenance.backups.catalog import Catalog, Chain
from dwcp_maintenance.backups.chain_tip import load_note, save_note
from dwcp_maintenance.backups.continuity import Fingerprint, find_break, remembers
from dwcp_maintenance.backups.errors import BackupError
from dwcp_maintenance.backups.replay import Replay
from dwcp_protocol.cluster.verified_history import HISTORY_FILE, VerifiedHistory
from dwcp_protocol.messages.records import EpochRecord
from dwcp_protocol.trusted_history import TrustedHistory
from dwcp_runtime.progress import OnProgress

_LINEAGE_SUFFIX: Final = ".lineage"
_OTHER_SERIES: Final = (
    "To back up the cluster as it is now, use another --series or a new DWCPBackup. "
    "See docs/how-to/backup.md#if-the-history-went-back"
)


def has_history_alarm(data_dir: Path) -> bool:
    """True if a local cluster's operator says that the history went back. Raises BackupError.

    On Kubernetes, the operator checks this itself before it starts an attempt.
    """
    file = data_dir / HISTORY_FILE
    try:
        return msgspec.json.decode(file.read_bytes(), type=VerifiedHistory).went_back
    except FileNotFoundError:
        return False
    except msgspec.DecodeError:
        raise BackupError(
            f"{file} is damaged: delete it if no volume was restored from a snapshot"
        ) from None


class Lineage(Struct, frozen=True):
    """Describes a chain as it was when its last file had this number and size."""

    number: int
    size_bytes: int
    fingerprint: Fingerprint
    continued: frozenset[str]
    """The last file of each chain that this chain continues."""


@dataclass(slots=True)
class _Comparison:
    """How a download relates to the stored chains, which are named by their last files."""

    fingerprint: Fingerprint
    continued: set[str] = field(default_factory=set)
    breaks: dict[str, str] = field(default_factory=dict)


class Retention:
    """Guards one series of backups during one attempt. Methods raise BackupError and OSError."""

    def __init__(self, catalog: Catalog, series: str, genesis: EpochRecord, data_dir: Path) -> None:
        self._catalog = catalog
        self._series = series
        self._genesis = genesis
        self._data_dir = data_dir
        self._download: _Comparison | None = None
        self._newest: _Comparison | None = None
        """The comparison of the backup that this attempt has added as the newest one."""
        self._unreadable: dict[str, str] = {}

    def check_alarm(self) -> None:
        """Fail if the history went back, and this series has a backup to protect."""
        if has_history_alarm(self._data_dir) and (chain := self._newest_chain()):
            raise self._refusal("the cluster's history went back", chain)

    def compare(
        self,
        download: Replay,
        extends: Chain | None,
        trusted: TrustedHistory,
        on_progress: OnProgress,
    ) -> None:
        """Compare a download with the stored chains, before its trial restore is finished."""
        newer = download.importer
        found = _Comparison(Fingerprint.of(newer))
        for chain in reversed(self._catalog.chains(self._series)):
            name = chain.last.name
            if extends is not None and chain.stem == extends.stem:
                if own := self._load(chain):
                    found.continued |= own.continued
            elif lineage := self._lineage(chain, trusted, on_progress):
                if problem := find_break(lineage.fingerprint, newer):
                    found.breaks[name] = problem
                elif remembers(newer.flush(), lineage.fingerprint.store):
                    found.continued |= {name, *lineage.continued}
        self._download = found

    def check_download(self) -> None:
        """Fail if the download contradicts the newest chain."""
        if self._download is not None and (chain := self._newest_chain()):
            self._check(chain, self._download)

    def note_stored(self, name: str) -> None:
        """Save the lineage of the download, which was stored under this name."""
        if (download := self._download) is None:
            return
        chains = self._catalog.chains(self._series)
        for chain in chains:
            if chain.last.name == name:
                self._save(chain, download, chains)
        if chains[-1].last.name == name:
            self._newest = download
        elif self._newest is not None:
            # The previous chain was extended past the new full backup, so the log connects them.
            self._newest.continued |= {name, *download.continued}
            self._save(chains[-1], self._newest, chains)

    def prune(self, expired: list[str], on_removed: Callable[[str], None]) -> list[str]:
        """Delete the chains of these files. Return warnings about those that have to stay."""
        if (newest := self._newest) is None:
            return []
        old = [chain for chain in self._catalog.chains(self._series) if chain.last.name in expired]
        for chain in reversed(old):
            self._check(chain, newest)
        self.check_alarm()
        storage = self._catalog.storage
        kept = []
        for chain in old:
            if chain.last.name not in newest.continued:
                kept.append(chain)
                continue
            # Begin at the end, so that the rest of the chain is usable after an interruption.
            for file in reversed(chain.files.values()):
                storage.delete(file.name)
                on_removed(storage.url(file.name))
            with suppress(FileNotFoundError):
                storage.delete(chain.stem + _LINEAGE_SUFFIX)
        return self._explain(kept)

    def _explain(self, kept: list[Chain]) -> list[str]:
        warnings = []
        foreign = []
        forgotten = []
        for chain in kept:
            if error := self._unreadable.get(chain.stem):
                warnings.append(
                    f"{chain.name(0)} cannot be compared with the new backup ({error}), so it is "
                    "kept: move or delete it yourself"
                )
            elif self._catalog.genesis(chain) not in (None, self._genesis):
                foreign.append(chain)
            else:
                forgotten.append(chain)
        if foreign:
            warnings.append(
                f"the backups up to {foreign[-1].last.name} are from before a restore or recovery, "
                "or from another cluster. They may have writes that this cluster lacks, so they "
                "are kept: move or delete them yourself"
            )
        if forgotten:
            warnings.append(
                f"the backups up to {forgotten[-1].last.name} are kept, because the cluster has "
                "too little history left to show that it continues them. If no volume was restored "
                "from a snapshot, delete them yourself. To prevent this, set spec.logRetention and "
                "take incremental backups. See docs/how-to/backup.md#delete-old-backups"
            )
        return warnings

    def _check(self, chain: Chain, newer: _Comparison) -> None:
        if problem := newer.breaks.get(chain.last.name):
            reason = f"the new backup does not continue {chain.last.name}: {problem}"
            raise self._refusal(reason, chain)

    def _load(self, chain: Chain) -> Lineage | None:
        """The chain's saved lineage. The chain may have grown since."""
        lineage = load_note(self._catalog, chain.stem + _LINEAGE_SUFFIX, Lineage)
        if lineage is None or lineage.number not in chain.files:
            return None
        return lineage if chain.files[lineage.number].size_bytes == lineage.size_bytes else None

    def _save(self, chain: Chain, found: _Comparison, chains: list[Chain]) -> Lineage:
        existing = frozenset(other.last.name for other in chains)
        continued = (existing & found.continued).difference(found.breaks)
        lineage = Lineage(max(chain.files), chain.last.size_bytes, found.fingerprint, continued)
        with suppress(OSError):  # the next attempt then reads the chain
            save_note(self._catalog, chain.stem + _LINEAGE_SUFFIX, lineage)
        return lineage

    def _lineage(
        self, chain: Chain, trusted: TrustedHistory, on_progress: OnProgress
    ) -> Lineage | None:
        """The chain's current lineage. None if the chain is unreadable or from another cluster."""
        is_foreign = self._catalog.genesis(chain) not in (None, self._genesis)
        if is_foreign or chain.stem in self._unreadable:
            return None
        saved = self._load(chain)
        if saved is not None and saved.number == max(chain.files):
            is_ours = saved.fingerprint.record.cluster_id == self._genesis.cluster_id
            return saved if is_ours else None
        # Don't check against today's records. If they are from the wrong history, they would
        # refute the good backup, and we would take it for a damaged one.
        machines = trusted.machines(self._genesis)
        only_genesis = TrustedHistory(self._genesis.hash(), machines=machines)
        try:
            older = Replay(only_genesis, on_progress=on_progress).read(self._catalog, chain)
        except (BackupError, OSError) as error:
            self._unreadable[chain.stem] = str(error)
            return None
        found = _Comparison(Fingerprint.of(older.importer), set(saved.continued if saved else ()))
        return self._save(chain, found, self._catalog.chains(self._series))

    def _refusal(self, reason: str, chain: Chain) -> BackupError:
        url = shlex.quote(self._catalog.storage.url(chain.last.name))
        return BackupError(
            f"{reason}. No backup was deleted, because {url} may have the only copy of "
            f"acknowledged writes. To get them back, recover from that backup. {_OTHER_SERIES}"
        )

    def _newest_chain(self) -> Chain | None:
        for chain in reversed(self._catalog.chains(self._series)):
            if self._catalog.genesis(chain) == self._genesis:
                return chain
        return None
