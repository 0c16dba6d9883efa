"""Notes who has signed each part of a backup, so that the user's trusted history can judge it.

A backup is proven if all its parts are. Former members' keys could forge any one of them alone:

- The log: its last entry has a certificate, or it leads to the start of a trusted record.
- The state: its checkpoint has a certificate. Witnesses confirm their checkpoint too, because an
  idle cluster still has the one of its former members.
- The documents: witnesses sign their list, and images that the state does not name.
- The note that commands were left out.

A former client's key could add an edit to a document, so a witness must have such edits.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field

from dwcp.trusted_history import Finding, TrustedHistory, Verdict, weakest
from dwcp.wire.chain import Certificate
from dwcp.wire.records import EpochRecord


def signers_of(certificate: Certificate, record: EpochRecord) -> set[bytes]:
    """The keys behind a verified certificate of this record's epoch."""
    numbers = {vote.member for vote in certificate.votes}
    if certificate.kind == "prepare":  # the leader votes by signing the header
        numbers.add(record.primary(certificate.header.term))
    return {record.members[number].identity for number in numbers}


@dataclass(slots=True)
class BackupSigners:
    """The keys whose signatures were verified. A set is empty if its part needs none."""

    log: set[bytes] = field(default_factory=set)
    state: set[bytes] = field(default_factory=set)
    document_list: set[bytes] = field(default_factory=set)
    images: set[frozenset[bytes]] = field(default_factory=set)
    skipped_commands: set[bytes] = field(default_factory=set)
    unwitnessed_edits: set[bytes] = field(default_factory=set)

    def judge(self, trusted: TrustedHistory) -> Finding:
        """The finding for the whole backup."""
        finding = self.judge_members(trusted)
        if trusted.newest is None:
            return finding
        if self.unwitnessed_edits <= {client.key for client in trusted.newest.clients}:
            return finding
        reason = (
            "an edit of a document in the backup rests on a former client's key. No member has "
            "signed that it had this edit"
        )
        return weakest([finding, Finding(Verdict.UNPROVEN, reason, needs_consent=True)])

    def judge_members(self, trusted: TrustedHistory) -> Finding:
        """The finding for the parts that members sign."""
        if trusted.newest is None:
            return trusted.judge("the backup", ())
        return weakest([trusted.proven("the backup"), *self._findings(trusted)])

    def _findings(self, trusted: TrustedHistory) -> Iterator[Finding]:
        if self.log:
            yield trusted.judge("the backup's log", self.log)
        if self.state:
            yield trusted.judge("the backup's state", self.state)
        for keys in self.images:
            yield trusted.judge("a document in the backup", keys)
        # These two can only leave data out, and the backup warns of that. So one member is enough,
        # and a failing cluster can still be backed up.
        if trusted.has_former_key(self.document_list):
            yield trusted.judge("the backup's list of documents", self.document_list)
        if trusted.has_former_key(self.skipped_commands):
            yield trusted.judge("the omission of commands", self.skipped_commands)
