"""How far the log is prepared and final, and the votes and certificates that prove it."""

from __future__ import annotations

from dwcp.wire.chain import Certificate
from dwcp_replica.consensus.log.certificates import VoteSet
from dwcp_replica.consensus.log.chain import LogEntry


class Certificates:
    """The certificates of the log, and the votes of the current view for further ones.

    Invariants:

    - `final` <= `prepared`, and `final` never goes down: an executed entry cannot be undone.
    - `highest_prepared` only grows, by term and then by index. It survives view changes, because
      this replica's COMMIT promised to show it to every later view (epochs.md, Recover).
    - The entries of `highest_prepared` are in the log or in `branch`, unless a stable checkpoint
      has replaced them.
    - `prepares` and `commits` are votes of the current view. They are dropped once their entry is
      final.
    """

    def __init__(self, start_index: int) -> None:
        self.prepared = start_index
        """Entries up to here are prepared in the current view, or final."""
        self.final = start_index
        self.highest_prepared: Certificate | None = None
        self.branch: tuple[LogEntry, ...] = ()
        """The chain of `highest_prepared`, if a later view has replaced it in the log."""
        self.latest_final: Certificate | None = None
        self._unsaved_final: Certificate | None = None
        self.prepares = VoteSet("prepare")
        self.commits = VoteSet("commit")

    @property
    def read_index(self) -> int:
        """What a linearizable read must see: each entry that our COMMIT may have made final.

        `prepared` would not do, because a new view resets it. A certificate of a later term
        extends every final entry of earlier ones.
        """
        return max(self.final, self.highest_prepared.header.index if self.highest_prepared else 0)

    # --- the first certificate -------------------------------------------------------------------

    def prepared_in(self, view: int) -> Certificate | None:
        """The highest prepared certificate if it is of this view, or else None."""
        highest = self.highest_prepared
        return highest if highest is not None and highest.header.term == view else None

    def is_higher(self, certificate: Certificate) -> bool:
        """True if a certificate is above the highest prepared one, by term and then by index."""
        if self.highest_prepared is None:
            return True
        # The term comes first, as in `recover`. A longer chain of an older term may have been
        # replaced.
        old = self.highest_prepared.header
        new = certificate.header
        return (new.term, new.index) > (old.term, old.index)

    def set_highest_prepared(self, certificate: Certificate) -> None:
        """Keep a higher prepared certificate. Its chain is in the log."""
        assert self.is_higher(certificate), "the prepared certificate went back"
        self.highest_prepared = certificate
        self.branch = ()

    def mark_prepared(self, index: int) -> None:
        """Note that a prepared certificate of the current view covers the entries up to `index`."""
        assert index > self.prepared, f"prepared went back: {self.prepared} -> {index}"
        self.prepared = index

    def keep_branch(self, entries: tuple[LogEntry, ...]) -> None:
        """Keep the chain of the highest prepared certificate beside the log."""
        self.branch = entries

    # --- the second certificate ------------------------------------------------------------------

    def set_latest_final(self, certificate: Certificate) -> bool:
        """Keep the certificate that makes more entries final. Call this before `mark_final`.

        Returns True if it must be written to disk now. It may wait for the next write only if it
        adds a single entry to those that the disk proves (see `Core.save_final`).
        """
        is_due = self._unsaved_final is not None or certificate.header.index > self.final + 1
        self.latest_final = certificate
        # Under Crash trust the prepared certificate decides, and it is already on disk.
        self._unsaved_final = certificate if certificate.kind != "prepare" else None
        return is_due

    def mark_final(self, index: int) -> None:
        """Make the entries up to `index` final, and drop the votes for them."""
        assert index > self.final, f"final went back: {self.final} -> {index}"
        self.final = index
        self.prepared = max(self.prepared, index)
        self.prepares.forget_upto(index)
        self.commits.forget_upto(index)

    def take_unsaved_final(self) -> Certificate | None:
        """Return the final certificate that is not on disk yet, if any. The caller writes it."""
        certificate, self._unsaved_final = self._unsaved_final, None
        return certificate

    # --- views and checkpoints -------------------------------------------------------------------

    def forget_votes(self) -> None:
        """Drop all votes, because votes of different views must never be added up."""
        self.prepares.clear()
        self.commits.clear()

    def enter_view(self) -> None:
        """Begin a view. Entries that an earlier view only prepared need the votes of this one."""
        self.prepared = self.final

    def restart_at(self, index: int) -> None:
        """Continue from a stable checkpoint that replaces the whole log."""
        assert index >= self.final, f"restart at {index} below final {self.final}"
        self.final = self.prepared = index
        self.branch = ()
        self.latest_final = self._unsaved_final = None

    # --- after a restart -------------------------------------------------------------------------

    def restore_highest_prepared(self, certificate: Certificate) -> None:
        """Restore a prepared certificate. A new log file repeats it, and then its branch stays."""
        if certificate != self.highest_prepared:
            self.highest_prepared = certificate
            self.branch = ()

    def restore_latest_final(self, certificate: Certificate) -> None:
        """Restore the certificate of the last executed entry, for members that are behind."""
        assert certificate.header.index == self.final, "it proves the last final entry"
        self.latest_final = certificate

    def restore_final(self, index: int) -> None:
        """Note that the saved state or the log's base shows the entries up to `index` as final."""
        self.final = max(self.final, index)
        self.prepared = max(self.prepared, index)

    def end_replay(self, prepared: int) -> None:
        """Note that all certificates came from disk, and how far they prepare the current view."""
        self._unsaved_final = None
        self.prepared = max(self.final, prepared)
