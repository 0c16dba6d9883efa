"""Copies the new rows of a running cluster's trail into an archive."""

from __future__ import annotations

from asyncio import to_thread

from dwcp.client import Client
from dwcp.driver import driver_of
from dwcp.trusted_history import RefutedError
from dwcp.wire import audit
from dwcp.wire.audit import Archive
from dwcp_operator.audit.location import ArchiveError, Location
from dwcp_runtime.trail import PAGES_MAX


async def find_archives(client: Client, archive_id: bytes | None = None) -> tuple[Archive, ...]:
    """What today's members know of one archive, or of all. Raises DWCPError."""
    _, found = await driver_of(client).ask(audit.ArchiveListRequest(archive_id), audit.ArchiveList)
    return found.archives


async def forget_archive(client: Client, archive_id: bytes) -> None:
    """Make the members forget an archive. Raises DWCPError."""
    await driver_of(client).ask(audit.ArchiveForgetRequest(archive_id), audit.ArchiveList)


class Archiver:
    """One run. It can be interrupted at any point, and the next run continues."""

    def __init__(self, location: Location) -> None:
        self._location = location
        self.added_rows = 0

    async def run(self, client: Client) -> Archive:
        """Archive all new rows. Raises ArchiveError, DWCPError, OSError."""
        driver = driver_of(client)
        genesis = client.genesis.hash()
        archive_id = await to_thread(self._location.archive_id, create=True)
        before = next(iter(await find_archives(client, archive_id)), None)
        await to_thread(self._check_location, genesis, before)
        for _ in range(PAGES_MAX):
            request = audit.ArchivePrepareRequest(archive_id)
            _, prepared = await driver.ask(request, audit.ArchivePrepared)
            archive = prepared.archive
            if prepared.part:
                await to_thread(self._location.write_part, archive.trees[-1], prepared.part)
            # Also without new rows, so that the receipt is always signed by today's members.
            commit = audit.ArchiveCommitRequest(archive_id, archive.hash())
            header, _ = await driver.ask(commit, audit.ArchiveCommitted, receipt=True)
            await to_thread(self._location.write_receipt, genesis, header.receipt)
            self.added_rows = archive.rows - (before.rows if before else 0)
            if prepared.is_last:
                break
        return archive

    def _check_location(self, genesis: bytes, archive: Archive | None) -> None:
        if archive is None and self._location.receipt(genesis) is not None:
            # A new receipt would replace the only proof of the old parts.
            raise ArchiveError(
                f"the members have forgotten the archive in {self._location.url}: name a new "
                "location. You can still read this one with --offline"
            )
        try:
            if archive is not None and archive.trees:
                self._location.part(archive.trees[-1])
        except RefutedError as error:
            # Adding to an outdated copy would leave both copies incomplete.
            raise ArchiveError(
                f"{error}. Put back that file, use the newest copy of this archive, or name a new "
                "location"
            ) from None
