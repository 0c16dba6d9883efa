"""Collects who has signed each part of a backup, and decides whether that proves the backup.

Valid signatures are not enough, because a thief with former members' keys could forge any part. So
a restore compares the signers with the *trusted history*: the lists of members that the user
already trusts. A backup is proven only if all of these parts are:

- The log. Its last entry has a certificate, or leads to an entry that the trusted history names.
- The documents. *Witnesses*, the members that supplied them, sign their list. They also sign any
  snapshot (*image*) of a document whose digest is not in the state.
- The state. Its checkpoint has a certificate. Witnesses sign the checkpoint too, because in an idle
  cluster the newest certificate may still be from former members.
- The note that commands of a user's state machine were left out, if there is one.

A former client's key could forge an edit of a document, so a witness must confirm such edits.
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
        # The next two parts can only leave data out, and the backup warns of that. So one current
        # member's signature is enough, which lets users back up a failing cluster.
        if trusted.has_former_key(self.document_list):
            yield trusted.judge("the backup's list of documents", self.document_list)
        if trusted.has_former_key(self.skipped_commands):
            yield trusted.judge("the omission of commands", self.skipped_commands)
