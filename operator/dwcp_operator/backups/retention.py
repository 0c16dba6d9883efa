"""Deletes old backups, but only behind a backup that continues them.

After a cluster's history went back, an old backup may be the only copy of acknowledged writes. A
schedule must not push it out. A *chain* is a full backup plus its incremental backups.

1. Nothing is deleted while the operator reports that the history went back. The operator watches
   the log between two backups, so it also covers a busy cluster that remembers little about the
   time of the previous backup.
2. A full backup is stored only if it continues the newest chain (continuity.py). So the newest
   backup stays the good one, and the retries of a failing schedule don't fill the storage.
3. Each expired chain is compared too, because other commands can add backups without rule 2.
4. A failed comparison leaves a note beside the chain, because compaction will erase the evidence.
   From then on, only a backup that has the hash of that chain's history passes.

A chain that cannot be compared is kept. That includes the chains from before a restore or recovery,
which may have writes that the new cluster lacks. They no longer grow, so the schedule continues.
"""

from __future__ import annotations

import math
import shlex
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from dwcp.trusted_history import TrustedHistory
from dwcp.wire.records import EpochRecord
from dwcp_operator.backups.catalog import Catalog, Chain
from dwcp_operator.backups.continuity import find_break, history_hash
from dwcp_operator.backups.errors import BackupError
from dwcp_operator.backups.replay import Replay
from dwcp_operator.plan.history import HISTORY_FILE, VerifiedHistory
from dwcp_runtime.files import pieces_of

_NOTE_SUFFIX: Final = ".diverged"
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


class Retention:
    """Guards one series of backups during one attempt. Methods raise BackupError and OSError."""

    def __init__(self, catalog: Catalog, series: str, genesis: EpochRecord, data_dir: Path) -> None:
        self._catalog = catalog
        self._series = series
        self._genesis = genesis
        self._data_dir = data_dir
        self._continued: set[str] = set()
        """The stems of the chains that this attempt's backup continues."""

    def check_alarm(self) -> None:
        """Fail if the history went back, and this series has a backup to protect."""
        if has_history_alarm(self._data_dir) and (chain := self._newest_chain()):
            raise self._refusal("the cluster's history went back", chain)

    def check_next(self, file: Path, trusted: TrustedHistory, ends_s: float) -> None:
        """Fail if the full backup in `file` contradicts the newest chain."""
        chain = self._newest_chain()
        if chain is None:
            return
        try:
            older = self._replay(trusted, ends_s).read(self._catalog, chain)
        except (BackupError, OSError):
            return  # after a damaged backup, a new one is needed most
        newer = self._replay(trusted)
        newer.take_stored("the new backup", pieces_of(file))
        self._compare(chain, older, newer)

    def prune(
        self, expired: list[str], trusted: TrustedHistory, on_removed: Callable[[str], None]
    ) -> list[str]:
        """Delete the chains of these files. Return warnings about those that have to stay."""
        chains = self._catalog.chains(self._series)
        old = [chain for chain in chains if chain.last.name in expired]
        if not old:
            return []
        warnings = self._compare_all(old, chains[-1], trusted)
        self.check_alarm()
        storage = self._catalog.storage
        for chain in old:
            if chain.stem not in self._continued:
                continue
            # Begin at the end, so that the rest of the chain is usable after an interruption.
            for file in reversed(chain.files.values()):
                storage.delete(file.name)
                on_removed(storage.url(file.name))
        return warnings

    def _compare_all(
        self, chains: list[Chain], newest: Chain, trusted: TrustedHistory
    ) -> list[str]:
        warnings = []
        foreign = []
        newer = None
        for chain in reversed(chains):
            if chain.stem in self._continued:
                continue
            if self._catalog.genesis(chain) not in (None, self._genesis):
                foreign.append(chain)
                continue
            try:
                older = self._replay(trusted).read(self._catalog, chain)
            except (BackupError, OSError) as error:
                warnings.append(
                    f"{chain.name(0)} cannot be compared with the new backup ({error}), so it is "
                    "kept: move or delete it yourself"
                )
                continue
            newer = newer or self._replay(trusted).read(self._catalog, newest)
            self._compare(chain, older, newer)
        if foreign:
            warnings.append(
                f"the backups up to {foreign[0].last.name} are from before a restore or recovery, "
                "or from another cluster. They may have writes that this cluster lacks, so they "
                "are kept: move or delete them yourself"
            )
        return warnings

    def _compare(self, chain: Chain, older: Replay, newer: Replay) -> None:
        note = chain.stem + _NOTE_SUFFIX
        problem = find_break(older.importer, newer.importer)
        if newer.is_cut:
            problem = "it leaves out entries or commands"
        elif problem is not None:
            with suppress(OSError):  # the refusal matters more than the note
                self._catalog.storage.write(note, iter([problem.encode()]))
        elif self._exists(note):
            revision = older.importer.flush().revision
            if history_hash(newer.importer.flush(), revision) is None:
                problem = "an earlier attempt has found that the history went back"
            else:
                self._catalog.storage.delete(note)
        if problem is not None:
            reason = f"the new backup does not continue {chain.last.name}: {problem}"
            raise self._refusal(reason, chain)
        self._continued.add(chain.stem)

    def _exists(self, name: str) -> bool:
        try:
            next(self._catalog.storage.read(name), None)
        except FileNotFoundError:
            return False
        return True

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

    def _replay(self, trusted: TrustedHistory, ends_s: float = math.inf) -> Replay:
        # Don't check against today's records. If they are from the wrong history, they would
        # refute the good backup, and we would take it for a damaged one.
        machines = trusted.machines(self._genesis)
        return Replay(TrustedHistory(self._genesis.hash(), machines=machines), ends_s=ends_s)
