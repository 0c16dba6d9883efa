"""The normal case of PBFT: propose, prepare, commit. Castro and Liskov 1999, section 4.2."""

from __future__ import annotations

from dwcp.wire.chain import EntryHeader
from dwcp.wire.constants import IN_FLIGHT_MAX
from dwcp_replica.consensus.coverage import sometimes
from dwcp_replica.consensus.log.certificates import VoteSet
from dwcp_replica.consensus.log.chain import LogEntry
from dwcp_replica.consensus.pbft.state import PbftCore
from dwcp_replica.consensus.rules import evidence, proposals, tally
from dwcp_runtime.wire.log import Entry, batch_digest
from dwcp_runtime.wire.peer import Commit, PeerMessage, Prepare, PrePrepare


def propose(core: PbftCore) -> None:
    """As the primary, propose entries for waiting requests, a SWITCH or a compaction."""
    # Backups refuse entries above the high water mark, so the primary waits for the next stable
    # checkpoint (Castro and Liskov 1999, §4.2). Requests that arrive while the pipeline is full
    # share a later entry, and with it one round of signatures.
    while (
        proposals.may_have_batch(core)
        and core.leads
        and core.log.last - core.certificates.final < IN_FLIGHT_MAX
        and core.log.last < core.high
    ):
        batch = proposals.next_batch(core)
        if batch is None:
            return
        entry = proposals.sign_entry(core, batch)
        # On disk before it is sent. A primary that forgot the entry in a crash could sign another
        # one at this index, and the two signatures would convict it (epochs.md, On disk first).
        core.append(entry)
        core.out.broadcast(PrePrepare(entry))
        settle(core)


def on_pre_prepare(core: PbftCore, sender: int, message: PrePrepare) -> None:
    """Check a proposal, store it, and vote for it."""
    entry = message.entry
    header = entry.header
    # Views start at 1 in every epoch, so the view of another epoch says nothing here (epochs.md,
    # Chain).
    if header.epoch != core.record.epoch:
        return core.out.refuse(sender, message, "epoch")
    # A VIEW-CHANGE promises that this replica votes in no lower view. A later vote there could
    # complete a certificate for an entry that the new view starts without (Castro and Liskov 1999,
    # §4.4). A proposal of a higher view must wait until its NEW-VIEW has shown where that view
    # starts.
    if header.term != core.view.number or not core.phase.active:
        return keep_early(core, sender, message, header.term)
    if sender == core.view.primary:
        core.catch_up.note_proposal(header.index)
    # A final entry is never replaced. Without the upper limit, a lying primary could make the log
    # grow forever while no checkpoint becomes stable (Castro and Liskov 1999, §4.2).
    if header.index <= core.certificates.final or header.index > core.high:
        return core.out.refuse(sender, message, "watermark")
    # Otherwise any member could propose entries, and make the backups split their votes.
    if not core.membership.is_valid_header(header):
        return core.out.refuse(sender, message, "signature")
    # The first proposal for an index stays. If a second one could replace it, this replica would
    # vote for both, and two different entries could become final (Castro and Liskov 1999, §4.2).
    if evidence.check_header(core, header):
        return None
    if header.index <= core.log.last:
        return None  # a repetition
    # A vote covers the whole log up to its entry, so this replica cannot vote across a gap
    # (epochs.md, Chain). The next few proposals are kept in case they have only overtaken one
    # another. A larger gap is closed by catch-up and by the primary's repetitions.
    if header.index > core.log.last + 1:
        # Only the first copy is kept. Any backup can pass the signed header on with another body,
        # which would displace the genuine proposal and use up the primary's share of memory.
        if batch_digest(entry.body) != header.batch:
            return core.out.refuse(sender, message, "digest")
        if header.index <= core.log.last + 2 * IN_FLIGHT_MAX:
            core.pbft.backlog.keep_proposal(core.view.primary, entry)
        return None
    entry_or_reason = proposals.acceptable(core, entry)
    if isinstance(entry_or_reason, str):
        return core.out.refuse(sender, message, entry_or_reason)
    accept(core, entry, entry_or_reason)
    return process_next_proposal(core, sender)


def process_next_proposal(core: PbftCore, sender: int) -> None:
    """Process the next proposal if it arrived too early."""
    following = core.pbft.backlog.take_proposal(core.log.last + 1)
    if following is not None:
        sometimes("a proposal came before the one that it extends")
        on_pre_prepare(core, sender, PrePrepare(following))


def accept(core: PbftCore, entry: Entry, logged: LogEntry) -> None:
    """Append a checked proposal to the log and vote for it."""
    # On disk before the PREPARE is sent. Otherwise this replica could vote for another entry at
    # this index after a restart, or send a VIEW-CHANGE without an entry that its vote has prepared
    # (epochs.md, On disk first).
    core.append(entry, logged)
    if core.mute is None:
        core.out.broadcast(core.vote_prepare(entry.header))
    settle(core)


def on_prepare(core: PbftCore, sender: int, message: Prepare) -> None:
    """Count a PREPARE. The primary sends none, because its signature on the header counts."""
    header = message.header
    # Otherwise a lying primary would count twice. With four members it could then prepare one entry
    # with one backup, and a different entry with another (Castro and Liskov 1999, §4.2).
    if message.member == core.record.primary(header.term):
        return core.out.refuse(sender, message, "primary-prepares")
    if is_redundant(core, header):
        return None
    if count_vote(core, sender, message, core.certificates.prepares):
        settle(core)
    return None


def is_redundant(core: PbftCore, header: EntryHeader) -> bool:
    """True for a vote that a prepared certificate has made unnecessary.

    Its signature need not be checked.
    """
    covered = header.epoch == core.record.epoch and header.index <= core.certificates.prepared
    # A vote for a different header is not redundant: the header may prove that the primary lied.
    return covered and core.phase.active and core.log.hash_at(header.index) == header.hash()


def on_commit(core: PbftCore, sender: int, message: Commit) -> None:
    """Count a COMMIT. It can make entries final."""
    if count_vote(core, sender, message, core.certificates.commits):
        check_final(core)


def count_vote(core: PbftCore, sender: int, message: Prepare | Commit, votes: VoteSet) -> bool:
    """Check and count a vote. Returns True if it is new."""
    header = message.header
    is_current = header.term == core.view.number and core.phase.active
    # Members enter a view at different times, so their votes can overtake the NEW-VIEW. Dropping
    # these would stall the new view until the votes are repeated.
    if header.epoch == core.record.epoch and not is_current:
        keep_early(core, sender, message, header.term)
        return False
    return tally.count(core, sender, message, votes)


def settle(core: PbftCore) -> None:
    """Make certificates from the votes, where there is a quorum."""
    check_prepared(core)
    check_final(core)


def check_prepared(core: PbftCore) -> None:
    """Certify the highest entry that has a quorum of PREPAREs, and vote COMMIT."""
    certificate = tally.first_certificate(core)
    if certificate is not None:
        # Prepared is not final yet. The certificate rules out another entry at this index in this
        # view, but perhaps only this replica has it, and the next view may never learn of it. The
        # COMMIT round makes sure that a quorum has it (Castro and Liskov 1999, §4.2 and §4.5.1).
        core.set_prepared(certificate)
        commit_upto(core, certificate.header.index)


def commit_upto(core: PbftCore, index: int) -> None:
    """Vote COMMIT for all entries of this view that the new prepared certificate covers."""
    # Entries of earlier views get no COMMIT of their own. They become final with this view's first
    # entry, because votes of different views must not be added up (epochs.md, CERT-ACK).
    first = max(core.certificates.prepared + 1, core.view.start)
    core.certificates.mark_prepared(index)
    if core.certificates.highest_prepared is not None and core.membership.decides("prepare"):
        # Under Crash trust no leader signs two logs, so the first round decides (epochs.md, Terms).
        core.set_final(core.certificates.highest_prepared)
        return
    if core.mute is not None:
        return
    for logged in core.log.after(first - 1, index):
        core.out.broadcast(core.vote_commit(logged.header))


def check_final(core: PbftCore) -> None:
    """Make the highest entry with a quorum of COMMITs final, and all entries before it."""
    # This replica need not have seen the prepared certificate itself. The COMMITs show that enough
    # honest members have it for every later quorum of VIEW-CHANGEs or SEALs to include one of them
    # (Castro and Liskov 1999, §4.5.1).
    certificate = tally.second_certificate(core)
    if certificate is not None:
        core.set_final(certificate)


def keep_early(core: PbftCore, sender: int, message: PeerMessage, term: int) -> None:
    """Store a message of a later view until that view begins here.

    Drop messages of earlier views.
    """
    if term < core.view.number:
        return
    # The message is not verified yet. Without a limit, a liar could fill this replica's memory with
    # messages of views that never begin (engine.md, Limits).
    if not core.pbft.backlog.keep_message(sender, message, term):
        core.out.refuse(sender, message, "early-overflow")
