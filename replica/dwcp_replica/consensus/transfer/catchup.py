"""Catch-up: a replica that is behind fetches final entries from other members.

A final certificate or a stable checkpoint proves an entry and everything before it. One certificate
is therefore enough for many entries, and the sender need not be trusted. If an answer is not valid,
the replica asks another member. Members take turns, because each would send the same megabytes. If
a member did not answer its last request, the next member is asked at the same time.
"""

from __future__ import annotations

from typing import Final

import msgspec

from dwcp.wire.chain import Certificate, EntryHeader
from dwcp_replica.consensus.core import Core
from dwcp_replica.consensus.coverage import sometimes
from dwcp_replica.consensus.log.chain import LogEntry
from dwcp_replica.consensus.log.elections import size_bytes
from dwcp_replica.consensus.rules import election_store, evidence
from dwcp_replica.consensus.transfer import checkpoints, state_source, state_transfer
from dwcp_runtime.wire.log import Entry, batch_digest
from dwcp_runtime.wire.peer import AnyElection, Entries, Fetch, Status

ENTRIES_MAX: Final = 512
ENTRIES_BYTES_MAX: Final = 2 * 1024 * 1024
"""An answer must arrive within `Timers.transfer_ms_max`, or another member is asked too."""
LINKS_MAX: Final = 16_384
FETCH_AGAIN_MS: Final = 500
LAG_MS_MAX: Final = 10_000
"""A replica that lags by this much more than the longest transfer stops waiting for proposals."""


def fetch_missing_state(core: Core) -> None:
    """If this replica has no usable state, fetch one."""
    if core.execution.transfer is not None:
        state_transfer.fetch_missing(core)
    elif core.execution.stateless and core.checkpoints.stable is None:
        state_transfer.ask_checkpoint(core)
    elif core.execution.stateless:  # catch-up found a checkpoint before anybody sent one
        state_transfer.begin_at_stable(core)


def fetch_missing(core: Core, *, is_continued: bool = False) -> None:
    """Ask a member that is ahead for missing entries. If it does not answer, ask another one."""
    fetch_missing_state(core)
    # Statuses are unsigned, so they only decide whom to ask. A liar that claims to be ahead and
    # sends nothing costs one timeout, and then the next member has its turn.
    starts = {m: start for m, s in core.peers.statuses.items() if (start := wanted_from(core, s))}
    waited = core.catch_up.since_ms
    if not starts:
        core.catch_up.forget_failures()
        return
    if waited is not None and core.awaits(core.catch_up.source, waited, patience_ms(core)):
        return
    if not is_continued and are_proposals_arriving(core):
        return
    core.catch_up.begin_round(core.now_ms)
    for member in sorted(starts, key=lambda m: (m <= core.catch_up.source, m)):
        core.catch_up.ask(member)
        core.out.send(member, Fetch(core.record.epoch, starts[member]))
        if member not in core.catch_up.failed:
            break


def are_proposals_arriving(core: Core) -> bool:
    """True if the missing entries seem to be on their way, and statuses have overtaken them."""
    has_gap = not (core.phase.active or core.phase.sealed) or core.catch_up.proposed > core.log.last
    # Without this limit, a lying leader could keep a member behind by sending to it slowly.
    lag_ms = core.clock.ms - core.log.stamp_at(core.certificates.final)
    is_recent = lag_ms < core.timers.transfer_ms_max + LAG_MS_MAX
    is_leader_sending = core.peers.is_arriving(core.view.primary, core.now_ms)
    return is_leader_sending and is_recent and not has_gap


def patience_ms(core: Core) -> int:
    """The time after which another member is asked. Late answers are still accepted."""
    return max(FETCH_AGAIN_MS, core.record.settings.request_timeout_ms // 2)


def stalled_ms(core: Core) -> int:
    """The time without progress after which a replica fetches entries.

    It is shorter than the request timeout. Otherwise the replica would blame the primary for
    messages that only it has lost.
    """
    return min(FETCH_AGAIN_MS, core.record.settings.request_timeout_ms // 2)


def wanted_from(core: Core, status: Status) -> int | None:
    """The index from which this member could help, or None if no help is needed.

    Small gaps are usually closed by votes that are on their way, so entries are fetched only if
    there is no progress.
    """
    stalled = not core.phase.active or core.now_ms - core.timers.progress_ms >= stalled_ms(core)
    if status.final > core.certificates.final and (stalled or status.final > core.log.last):
        return core.certificates.final + 1
    if core.checkpoints.low < status.stable <= core.certificates.final and stalled:
        return status.stable
    return None


def on_fetch(core: Core, sender: int, message: Fetch) -> None:
    """Send final entries, with the certificate that proves them.

    If the entries begin below the stable checkpoint, they end at a checkpoint. Its certificate is
    enough, and the receiver needs no election certificates for these entries.
    """
    if message.epoch != core.record.epoch:
        return core.out.refuse(sender, message, "epoch")
    # Only final entries are sent, because the receiver executes them without a vote.
    if message.start > core.certificates.final:
        return None
    if message.start <= core.log.base.index:
        sometimes("a member asked for entries that were cut")
        return state_source.show_checkpoint(core, sender)
    entries, size = final_entries_from(core, message.start)
    last = entries[-1].header.index
    certificate = certificate_from(core, last)
    # A Fetch is a few bytes, and its answer megabytes. The allowance keeps a liar from using up
    # this member's bandwidth (engine.md, Limits).
    if certificate is None or not core.afford(sender, size):
        return None
    links = tuple(logged.header for logged in core.log.after(last, certificate.header.index))
    terms: set[int] = set()
    if certificate.kind != "checkpoint" or links:
        terms = {entry.header.term for entry in entries}
    elections = elections_of(core, terms)
    core.out.send(sender, Entries(tuple(entries), links, certificate, elections))
    return None


def final_entries_from(core: Core, start: int) -> tuple[list[Entry], int]:
    """Final entries from `start` on, and their size.

    They end at a stable checkpoint if possible.
    """
    upto = core.checkpoints.low if start <= core.checkpoints.low else core.certificates.final
    entries: list[Entry] = []
    size = 0
    for logged in core.log.after(start - 1, min(upto, start - 1 + ENTRIES_MAX)):
        size += len(logged.entry.body) + 256
        if entries and size > ENTRIES_BYTES_MAX:
            sometimes("catch-up took several answers")
            break
        entries.append(logged.entry)
    ends = [
        n for n, entry in enumerate(entries, 1) if entry.header.index in core.checkpoints.by_index
    ]
    return (entries[: ends[-1]] if ends and upto == core.checkpoints.low else entries), size


def certificate_from(core: Core, index: int) -> Certificate | None:
    """The first stable checkpoint that covers `index`, or else the latest final certificate."""
    by_index = core.checkpoints.by_index
    if index <= core.checkpoints.low and (later := [at for at in by_index if at >= index]):
        return by_index[min(later)]
    final = core.certificates.latest_final
    return final if final is not None and final.header.index >= index else None


def proof_of(core: Core, index: int) -> tuple[tuple[EntryHeader, ...], Certificate | None] | None:
    """The proof for clients that `index` is final: headers up to a certificate's entry.

    If the log begins above `index`, there are no headers, and the certificate is a stable
    checkpoint. If the epoch begins above `index`, there is no certificate either, because the
    epoch's record is the proof. Returns None if there is no certificate yet.
    """
    if index <= core.record.start_index:
        return (), None
    certificate = certificate_from(core, index)
    if certificate is None or index > core.certificates.final:
        return None
    entries = core.log.after(index - 1, certificate.header.index)
    if entries and entries[0].header.index == index:
        return tuple(logged.header for logged in entries), certificate
    return ((), certificate) if certificate.kind == "checkpoint" else None


def elections_of(core: Core, terms: set[int]) -> tuple[AnyElection, ...]:
    """The election certificates of these terms, oldest first.

    If they are too large, the oldest are left out.
    """
    elections: list[AnyElection] = []
    room = election_store.SHOWN_BYTES_MAX
    for election, start in sorted(
        core.elections.verified.values(), key=lambda verified: -verified[0].view
    ):
        if election.view in terms and core.log.hash_at(start.index) == start.hash:
            room -= size_bytes(election)
            if room < 0:
                break
            elections.append(election)
    return tuple(reversed(elections))


def on_entries(core: Core, sender: int, message: Entries) -> None:
    """Check an answer completely, and then accept its entries as final."""
    core.catch_up.note_answer(sender)
    # Checking an answer costs many signatures, so a peer cannot have it done at will.
    if sender not in core.catch_up.asked:
        return core.out.refuse(sender, message, "not-asked")
    reason = chain_fault(core, message)
    if reason is not None:
        return core.out.refuse(sender, message, reason)
    entries: list[LogEntry] = []
    for entry in message.entries:
        if core.log.hash_at(entry.header.index) != entry.header.hash():
            try:
                entries.append(LogEntry.of(entry))
            except msgspec.DecodeError:
                return core.out.refuse(sender, message, "body")
    # Execution cannot be undone. Two proven histories mean that more than f members lied, and going
    # on would spread the damage (epochs.md, Execution).
    if entries and (index := entries[0].header.index) <= core.certificates.final:
        return core.halt(f"a certified entry differs from entry {index}, which is final here")
    waited_since_ms = core.catch_up.since_ms
    core.catch_up.complete()  # only now, so that a bad answer doesn't end the request
    # A lying leader gave this member other entries than the quorum. If it replaced them and went on
    # voting in this view, it would sign two entries for one index and be convicted (engine.md,
    # Proofs that a member lied).
    if entries and core.has_voted_from(entries[0].header.index):
        sometimes("catch-up contradicted a vote of the present view")
        # Leave the view first, and store this decision. The entries will be fetched again.
        core.view.note_contradiction()
        return None
    before = (core.certificates.final, core.checkpoints.low)
    take(core, sender, message, entries)
    if (core.certificates.final, core.checkpoints.low) == before:
        # Keep the timer, or a liar that claims to be ahead would be asked again and again.
        core.catch_up.resume_round(waited_since_ms)
    # If the leader has answered, its large message was this one and no proposal.
    fetch_missing(core, is_continued=sender == core.view.primary)
    return None


def chain_fault(core: Core, message: Entries) -> str | None:
    """Check an answer. Returns None if all hashes, digests and signatures are valid."""
    # The limits bound the hashing that one answer of a liar can cause.
    if not message.entries or len(message.entries) > ENTRIES_MAX or len(message.links) > LINKS_MAX:
        return "size"
    certificate = message.certificate
    # Under Byzantine trust, a prepared certificate is not enough to execute an entry: if its leader
    # lied, a later view may drop it (epochs.md, Execution).
    is_final = core.membership.decides(certificate.kind)
    if not is_final or not core.membership.is_valid_certificate(certificate):
        return "certificate"
    first = message.entries[0].header
    # The entries must join the final part of this log. What lies above it may be a branch that the
    # quorum has abandoned.
    if first.index > core.certificates.final + 1:
        return "gap"
    if first.index <= core.log.base.index:
        return "cut"
    prev = core.log.hash_at(first.index - 1)
    index = first.index
    headers = (*(entry.header for entry in message.entries), *message.links)
    # The certificate covers earlier entries only through an unbroken chain of hashes. Without it, a
    # liar could put any entries in front of a genuine certificate (epochs.md, Chain).
    for header in headers:
        if header.prev != prev or header.index != index:
            return "link"
        prev = header.hash()
        index = index + 1
    if prev != certificate.header.hash():
        return "certificate-entry"
    # Signatures come last: a liar can sign thousands of headers that no certificate covers. They
    # are still needed, because this member shows the headers in its own VIEW-CHANGEs and SEALs.
    if not all(map(core.membership.is_valid_header, headers)):
        return "header-signature"
    # The chain covers only headers, so a liar could otherwise swap the batches.
    if any(batch_digest(e.body) != e.header.batch for e in message.entries):
        return "digest"
    return None


def take(core: Core, sender: int, message: Entries, entries: list[LogEntry]) -> None:
    """Replace entries that differ, and mark the new ones as final."""
    for logged in entries:
        # The entry that is about to be replaced may prove that its leader signed two.
        evidence.check_header(core, logged.header)
    if entries:
        core.replace_above(entries[0].header.index - 1, entries)
        core.leave_view_behind_log()
    for election in message.elections:
        if election_store.keep(core, sender, election):
            save_if_mine(core, election.digest())
    certificate = message.certificate
    last = message.entries[-1].header.index
    if last > core.certificates.final:
        core.set_final(certificate, last)
    if certificate.kind == "checkpoint":
        checkpoints.set_stable(core, certificate)
    postponed = core.checkpoints.take_postponed()
    if postponed is not None:
        checkpoints.set_stable(core, postponed)


def save_if_mine(core: Core, digest: bytes) -> None:
    """Store an election certificate if the log contains the term that began with it."""
    election, start = core.elections.verified[digest]
    following = core.log.at(start.index + 1)
    on_my_log = core.log.hash_at(start.index) == start.hash
    # After a restart, this member must still prove each term in its log (epochs.md, EC). Other
    # certificates need not be stored.
    if on_my_log and following is not None and following.header.term == election.view:
        election_store.save(core, digest)
