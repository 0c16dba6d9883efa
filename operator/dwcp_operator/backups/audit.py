"""Reads the audit trail from backups, and trusts nobody who sent or stored them.

A chain of backups yields the trail of its checkpoint, and then what its entries add. Only the end
of a chain proves these entries. So all rows wait in a temporary file until every chain is verified.

Chains overlap, and must agree where they do. They must also agree with the epoch records that the
auditor has. The keys of former members can then forge only a chain that nothing contradicts, and
`doubts` names each chain that depends on such keys.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import groupby, islice, pairwise
from operator import itemgetter
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import IO, Final, NamedTuple

import msgspec

from dwcp.identity import Ed25519Verifier
from dwcp.wire.audit import ATTEMPTS, CHANGES, OK, Log, Row
from dwcp.wire.epoch_chain import RecordChain
from dwcp.wire.quorum import liars, quorum
from dwcp_operator.admin.directory import Warn
from dwcp_operator.backups.catalog import Catalog, Chain
from dwcp_operator.backups.download import Run
from dwcp_operator.backups.errors import BackupError
from dwcp_operator.backups.replay import Replay
from dwcp_operator.backups.storage import open_storage
from dwcp_replica.store.store import Store

BLOCK_ROWS: Final = 128
"""So many rows of each chain are in memory at a time."""
_decode_block: Final = msgspec.msgpack.Decoder(list[Row]).decode


class AuditPoint(NamedTuple):
    """A log entry, and a revision in it."""

    entry: int
    revision: int


GENESIS: Final = AuditPoint(0, 0)


@dataclass(slots=True)
class _Part:
    """What one chain adds. Its rows are at `offset` in the temporary file.

    Each log of the trail is complete up to `last`: after its point in `cuts`, or from the genesis.
    `proofs` has the epoch and the index of what was signed: the checkpoint, and the last entry.
    """

    url: str
    offset: int
    blocks: int = 0
    cuts: dict[Log, AuditPoint] = field(default_factory=dict)
    last: AuditPoint = GENESIS
    proofs: list[tuple[int, int]] = field(default_factory=list)

    def after(self, kind: int, site: str | None) -> AuditPoint:
        """After this point it has each row of a kind: of one site, or with None of all."""
        cuts = (at for log, at in self.cuts.items() if log[0] == kind and site in (None, log[1]))
        return max(cuts, default=GENESIS)


class Audit:
    """The history of the cluster with the hash `genesis`. `spool` is an empty temporary file.

    `known` are the records that the auditor has from elsewhere. After an error, the object cannot
    be used.
    """

    records: RecordChain
    """The auditor's records, and those of all backups."""

    def __init__(self, genesis: bytes, known: RecordChain | None, spool: IO[bytes]) -> None:
        self._genesis, self._known, self._spool = genesis, known, spool
        self._parts: list[_Part] = []
        self._replay = Replay(genesis)
        self._done_bytes = self._all_bytes = 0
        self._warnings: list[str] = []

    def progress(self) -> str:
        """How far `read` is. Another thread may ask."""
        done_bytes = min(self._done_bytes + self._replay.importer.used_bytes, self._all_bytes)
        return f"verified {done_bytes / self._all_bytes:.0%}" if self._all_bytes else "downloading"

    def download(
        self, data_dir: Path, permit_file: Path | None, timeout_s: float, warn: Warn, run: Run
    ) -> None:
        """Read a temporary backup of the running cluster. Raises the errors of `Attempt.run`."""
        from dwcp_operator.backups.attempt import Attempt  # it imports most of a replica

        with TemporaryDirectory() as scratch:
            unused = Catalog(open_storage(scratch), None)
            attempt = Attempt(data_dir, permit_file, unused, Path(scratch), "", warn, run)
            attempt.download(timeout_s)
            if not attempt.has_quorum:
                self._warnings.append("recent changes may be missing: too few members answered")
            self.read([str(attempt.file)], None)

    def read(self, sources: Sequence[str], key: bytes | None) -> None:
        """Verify all chains in these locations or files. Raises BackupError, OSError."""
        chains = [one for source in sources for one in self._find(source, key)]
        self._all_bytes = sum(chain.size_bytes for _, chain in chains)
        for catalog, chain in chains:
            self._parts.append(self._read_chain(catalog, chain))
            self._replay = Replay(self._genesis)
            self._done_bytes += chain.size_bytes
        for part in self._parts:
            for epoch, index in part.proofs:
                if any(one.record.start_index < index for one in self.records.after(epoch, 1)):
                    raise BackupError(f"{part.url}: epoch {epoch} had ended before entry {index}")
        if len(chains) > 1:
            for _ in self.rows():  # find contradictions before the first row is shown
                pass

    def rows(self) -> Iterator[Row]:
        """All changes and attempts in the order of their execution, each once."""
        return self._rows_of(self._parts[0]) if len(self._parts) == 1 else self._merged()

    def _merged(self) -> Iterator[Row]:
        merged = heapq.merge(*map(self._operations, self._parts), key=itemgetter(0))
        for (index, _, _, kind), same in groupby(merged, itemgetter(0)):
            versions = {url: rows for _, url, rows in same}
            # A trail may have only the end of its oldest operation.
            url, rows = max(versions.items(), key=lambda version: len(version[1]))
            for part in self._parts:
                is_covered = part.after(kind, rows[0][0].site).entry < index <= part.last.entry
                own = versions.get(part.url, [])
                if own != (rows if is_covered else rows[len(rows) - len(own) :]):
                    raise BackupError(f"{part.url} contradicts {url} in entry {index}")
            yield from rows

    def covered(self, kind: int, site: str | None = None) -> list[tuple[AuditPoint, AuditPoint]]:
        """The ranges in which no row of a kind is missing: after one point, up to the other."""
        ranges: list[tuple[AuditPoint, AuditPoint]] = []
        for after, last in sorted((part.after(kind, site), part.last) for part in self._parts):
            if ranges and after.entry <= ranges[-1][1].entry:
                ranges[-1] = ranges[-1][0], max(last, ranges[-1][1])
            else:
                ranges.append((after, last))
        return ranges

    def doubts(self) -> Iterator[str]:
        """What may be missing, and what the keys of former members could have forged."""
        for (_, last), (after, _) in pairwise(self.covered(CHANGES)):
            yield f"changes may be missing from revision {last.revision} to {after.revision}"
        yield from self._warnings
        if any(self.records.genesis.previous):
            yield "this cluster was restored: for earlier changes, audit the old cluster's backups"
        # A forged backup would not show that members were replaced.
        if self._known is None or self._is_former(self._known.current.epoch):
            yield (
                "if members were replaced, their old keys could have forged all of this: to rule "
                "that out, name a current directory of the cluster or of a client with --data"
            )
        for part in self._parts:
            if former := [epoch for epoch, _ in part.proofs if self._is_former(epoch)]:
                yield f"the former members of epoch {min(former)} could have forged {part.url}"

    def _is_former(self, epoch: int) -> bool:
        """True if a quorum of this epoch need not include an honest member of the newest one."""
        then, now = self.records.at(epoch), self.records.current
        assert then is not None, "its records were added"
        gone = sum(now.member_with(member.identity) is None for member in then.members)
        return gone + liars(len(now.members), now.trust) >= quorum(len(then.members), then.trust)

    def _find(self, source: str, key: bytes | None) -> Iterator[tuple[Catalog, Chain]]:
        """The chains to read. After a restore, a location also has those of another cluster."""
        catalog, chains, _ = Catalog.find(source, key)
        hashes = [record.hash() if record else None for record in map(catalog.genesis, chains)]
        for chain, genesis in zip(chains, hashes, strict=True):
            # A damaged chain, or a source without this cluster, must be read and refused.
            if genesis and genesis != self._genesis and self._genesis in hashes:
                self._warnings.append(f"skipped {chain.stem}: it has the genesis {genesis.hex()}")
            else:
                yield catalog, chain

    def _read_chain(self, catalog: Catalog, chain: Chain) -> _Part:
        part = _Part(catalog.storage.url(chain.last.name), self._spool.tell())
        importer = self._replay.importer
        importer.on_checkpoint = lambda store: self._begin(part, store)
        verified = self._replay.read(catalog, chain).finish()
        part.last = AuditPoint(verified.origin.index, verified.revision)
        held = importer.documents.chain
        newest = next(
            r for r in reversed(held.records) if importer.is_proven_since(r, verified.end)
        )
        part.proofs.append((newest.epoch, part.last.entry))
        if checkpoint := importer.checkpoint:
            part.proofs.append((checkpoint.header.epoch, checkpoint.header.index))
        self._add_records(part.url, held)
        return part

    def _add_records(self, url: str, held: RecordChain) -> None:
        if not self._parts:
            first = self._known or held
            self.records = RecordChain(first.genesis, Ed25519Verifier(), keeps_all=True)
            self.records.extend(first.certified)
        self.records.extend(held.certified)  # it stops at a record that does not fit
        for record in held.records:
            if self.records.record(record.epoch) != record:
                raise BackupError(
                    f"{url}: its record of epoch {record.epoch} contradicts those of the "
                    "directory or of another backup"
                )

    def _begin(self, part: _Part, store: Store) -> None:
        """Take the trail of a verified checkpoint, and listen to the entries after it."""

        def keep(rows: Iterable[Row]) -> None:
            rows = iter(rows)
            while block := list(islice(rows, BLOCK_ROWS)):
                if any(request.index > store.applied_index for request, _ in block):
                    raise BackupError("its audit trail goes beyond its state")
                data = msgspec.msgpack.encode(block)
                self._spool.write(len(data).to_bytes(4, "big") + data)
                part.blocks += 1

        try:
            keep(store.trail.rows())
        except msgspec.DecodeError:
            raise BackupError("its audit trail cannot be decoded") from None
        for log, lost in store.trail.complete_after().items():
            part.cuts[log] = AuditPoint(lost.index, lost.revision)
        store.on_rows = keep

    def _rows_of(self, part: _Part) -> Iterator[Row]:
        offset = part.offset
        for _ in range(part.blocks):
            self._spool.seek(offset)  # the other chains are read in between
            data = self._spool.read(int.from_bytes(self._spool.read(4), "big"))
            offset += 4 + len(data)
            yield from _decode_block(data)

    def _operations(self, part: _Part) -> Iterator[tuple[tuple[int, ...], str, list[Row]]]:
        for place, rows in groupby(self._rows_of(part), _place):
            yield place, part.url, list(rows)


def _place(row: Row) -> tuple[int, ...]:
    """Identifies a row's operation, and its kind."""
    request, change = row
    kind = CHANGES if change.outcome == OK else ATTEMPTS
    return request.index, request.place, change.position, kind
