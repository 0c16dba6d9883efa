"""The leader: proposes entries, sends each follower what it lacks, and counts the answers.

After each event, a follower gets at most one message, with all new entries and certificates. A busy
leader therefore sends certificates together with the next entries, and an idle one sends them at
once (epochs.md, Clients).

The cost of a write grows with the number of messages and signatures. The leader saves both
(docs/reference/latency.md has the numbers):

- Requests that arrive while an entry waits for its acks share the next entry.
- Acks that are no longer needed are not verified.
- A prepared certificate goes only to the followers whose acks it contains. Together with the leader
  they are a quorum, so their cert-acks are enough to make the entry final. The others get the final
  certificate, which includes the prepared certificate.
- Followers that have exchanged messages with the leader since the last heartbeat don't get one.
- An idle leader sends heartbeats only together with its status (`rests`).

The leader and its followers write an entry to their disks at the same time (`may_send_early`).
"""

from __future__ import annotations

import math
from operator import attrgetter
from typing import Final

from dwcp.wire.chain import Certificate
from dwcp.wire.constants import IN_FLIGHT_MAX
from dwcp_replica.consensus.budget import SMALL_BYTES
from dwcp_replica.consensus.coverage import sometimes
from dwcp_replica.consensus.effects import SteppedDown, ViewChangeReason
from dwcp_replica.consensus.raft import reads, role
from dwcp_replica.consensus.raft.progress import Progress
from dwcp_replica.consensus.raft.state import RaftCore
from dwcp_replica.consensus.rules import peers, proposals, suspicion, tally
from dwcp_runtime.wire.log import Entry
from dwcp_runtime.wire.peer import AnyElection, Append, Appended, Commit, Prepare, Transfer

ENTRIES_MAX: Final = 64
ENTRIES_BYTES_MAX: Final = 1024 * 1024
"""A follower acknowledges nothing until the whole message is there, however slow its link is."""
BEHIND_MAX: Final = 64
BEHIND_BYTES_MAX: Final = 256 * 1024
"""If a follower lacks more final entries than this, it fetches them itself (catch-up).

It may do so anyway, so this much can travel twice.
"""
QUORUM_ELECTIONS: Final = 2
"""A leader steps down if no quorum has answered for this many election timeouts (check-quorum)."""
TRANSFER_ELECTIONS: Final = 2
UNCERTIFIED_MAX: Final = 1
"""The number of entries that may wait for a quorum of acks at the same time."""
PIPELINED_BYTES_MIN: Final = 256 * 1024
"""Behind this many bytes, more may follow. The links would otherwise idle until the acks arrive."""
_NEXT: Final = attrgetter("next")


def begin(core: RaftCore) -> None:
    """Start to lead the current term."""
    followers = [member for member in range(core.n) if member != core.me]
    core.raft.leader.begin(core.view.number, followers, core.view.start, core.now_ms)
    core.raft.leader.expect_answers(core.n, core.now_ms)
    settle(core)


def propose(core: RaftCore) -> None:
    """Append entries while there are requests, or time must advance, within the limits."""
    # Why the leader waits: requests that arrive during a round share the next entry (Ongaro 2014,
    # section 10.2.2). During a hand-over, the successor could never catch up with a growing log
    # (Ongaro 2014, section 3.10). An entry after the SEAL would be missing from it (epochs.md,
    # Switching, step 2). And followers refuse entries above the high water mark (Castro and Liskov
    # 1999, section 4.2).
    while (
        (
            core.log.last - core.certificates.prepared < UNCERTIFIED_MAX
            or core.log.bytes_after(core.certificates.prepared) >= PIPELINED_BYTES_MIN
        )
        and proposals.may_have_batch(core)
        and role.leads(core)
        and core.raft.transfer.to is None
        and not core.phase.sealed
        and core.log.last - core.certificates.final < IN_FLIGHT_MAX
        and core.log.last < core.high
    ):
        batch = proposals.next_batch(core)
        if batch is None:
            return
        core.append(proposals.sign_entry(core, batch))
        settle(core)


# --- certificates ----------------------------------------------------------------------------


def settle(core: RaftCore) -> None:
    """Make certificates from acks and cert-acks, where there is a quorum."""
    # Only acks for an entry of this term make a certificate, which then covers the inherited
    # entries too. An inherited entry that a quorum holds can still be overwritten (Ongaro 2014,
    # section 3.6.2).
    first = tally.first_certificate(core)
    if first is not None:
        if core.certificates.prepared <= core.certificates.final:
            core.raft.leader.expect_cert_acks(core.now_ms)
        core.set_prepared(first)
        core.certificates.mark_prepared(first.header.index)
        core.raft.leader.announce(first)
        # If members may lie, a commit is not yet safe to execute: the next term or epoch must learn
        # of the certificate from an honest member. That takes a quorum of cert-acks (epochs.md,
        # CERT-ACK).
        if core.membership.decides("prepare"):
            core.set_final(first)
        else:
            core.vote_commit(first.header)
    second = tally.second_certificate(core)
    if second is not None:
        core.set_final(second)
        core.raft.leader.expect_cert_acks(core.now_ms)
        core.raft.leader.announce(second)


def on_ack(core: RaftCore, sender: int, message: Prepare) -> None:
    """Count an ack. The leader itself sends none, because its signature on the header counts."""
    # The leader's signature on the header already counts as its ack. A second vote from it would
    # let two members pass for a quorum of three.
    if message.header.term == core.view.number and message.member == core.view.primary:
        return core.out.refuse(sender, message, "primary-prepares")
    note_follower_progress(core, sender, message)
    if not leads_term_of(core, sender, message):
        return None
    # A late ack is not needed, but its header may prove that two entries were signed for one index.
    if message.header.index <= core.certificates.prepared:
        return tally.check_against_final(core, message.header)
    if tally.count(core, sender, message, core.certificates.prepares):
        settle(core)
    return None


def on_cert_ack(core: RaftCore, sender: int, message: Commit) -> None:
    """Count a cert-ack."""
    note_follower_progress(core, sender, message)
    commits = core.certificates.commits
    if leads_term_of(core, sender, message) and tally.count(core, sender, message, commits):
        settle(core)


def leads_term_of(core: RaftCore, sender: int, message: Prepare | Commit) -> bool:
    """True if this member leads the term of a vote. Otherwise it refuses the vote."""
    if message.header.epoch != core.record.epoch:
        core.out.refuse(sender, message, "epoch")
        return False
    # A vote is a promise about one term. Cert-acks of different terms, added up, would make an
    # entry final that an election in between was free to drop (epochs.md, What breaks without each
    # rule).
    if not role.leads(core) or message.header.term != core.view.number:
        core.out.refuse(sender, message, "term")
        return False
    return True


def note_follower_progress(core: RaftCore, sender: int, message: Prepare | Commit) -> None:
    """Use a vote as a report of how far the follower's log is."""
    header = message.header
    progress = core.raft.leader.progress.get(sender)
    if not role.leads(core) or progress is None or header.term != core.view.number:
        return
    # The vote is not verified yet. That is safe because progress only steers what is sent to this
    # follower and whether it counts as reachable. Entries are committed by signatures alone.
    if core.log.hash_at(header.index) == header.hash():
        core.raft.leader.note_answer(sender, core.now_ms)
        progress.accepted(header.index)


# --- sending ---------------------------------------------------------------------------------


def flush(core: RaftCore) -> None:
    """Send each follower what is new for it."""
    raft = core.raft
    is_sent = min(map(_NEXT, raft.leader.progress.values()), default=math.inf) > core.log.last
    if (is_sent and not raft.leader.unsent) or not role.leads(core):
        return
    newest = raft.leader.take_unsent()
    shared: dict[tuple[int, int], Append] = {}
    early = may_send_early(core)
    for member, progress in raft.leader.progress.items():
        unsent = tuple(
            [certificate for certificate in newest if needs_certificate(core, member, certificate)]
        )
        is_repeated = progress.next <= progress.sent_upto
        message = append_for(core, progress, unsent, shared)
        if message is not None:
            core.out.send(member, message, early=early)
            progress.note_message(core.now_ms)
            size_bytes = sum([len(entry.body) for entry in message.entries])
            if size_bytes > SMALL_BYTES:
                core.peers.note_leaving(member, core.now_ms + core.timers.heartbeat_every_ms)
            # A rejection costs a liar a few bytes, and makes the leader send megabytes again.
            if is_repeated and not core.afford(member, size_bytes):
                progress.pause()


def may_send_early(core: RaftCore) -> bool:
    """True if the leader may send entries before its own disk holds them (Ongaro 2014, 10.2.1).

    A crash can then lose an entry that the leader has signed. This is safe because a restarted
    leader never leads its term again. It knows the term from the term's first entry, which a quorum
    has acked by now, so it is on disk. A certificate that counts the leader's signature as an ack
    also contains followers' acks, and followers send them to the leader only. It therefore leaves
    after the leader's own write. With a quorum of one this would not hold.
    """
    return core.certificates.prepared >= core.view.start and core.q > 1


def needs_certificate(core: RaftCore, member: int, certificate: Certificate) -> bool:
    """True if a follower needs a new certificate now.

    For a prepared certificate, these are the members whose votes it contains, or everybody if
    cert-acks were late.
    """
    if certificate.kind != "prepare" or core.membership.decides("prepare"):
        return True
    cautious = core.now_ms < core.raft.leader.cautious_until_ms
    return cautious or member in [vote.member for vote in certificate.votes]


def append_for(
    core: RaftCore,
    progress: Progress,
    unsent: tuple[Certificate, ...],
    shared: dict[tuple[int, int], Append],
) -> Append | None:
    """Build the next message for a follower, or None.

    Followers in the same state share a message.
    """
    keep_above_base(core, progress)
    entries = entries_for(core, progress)
    if not entries and not unsent:
        return None
    known = progress.match >= core.view.start and not progress.probing
    key = (progress.next if known else -progress.next, len(unsent))
    if key not in shared or len(shared[key].entries) != len(entries):
        shared[key] = append(core, progress, entries, unsent, beat=0)
    if entries:
        progress.sent(entries[-1].header.index)
    return shared[key]


def append(
    core: RaftCore,
    progress: Progress,
    entries: list[Entry],
    shown: tuple[Certificate, ...],
    beat: int,
) -> Append:
    """Build a message with these entries, continuing where the follower's log seems to end."""
    prev = core.log.point(progress.next - 1)
    return Append(
        epoch=core.record.epoch,
        term=core.view.number,
        prev_index=prev.index,
        prev_term=prev.term,
        prev_hash=prev.hash,
        entries=tuple(entries),
        certificates=shown,
        elections=elections_for(core, progress, entries),
        beat=beat,
    )


def keep_above_base(core: RaftCore, progress: Progress) -> None:
    """If a follower lacks entries that are deleted here, let it fetch the state itself."""
    lowest = core.log.base.index + 1
    if progress.next < lowest:
        sometimes("a follower lacked entries that its leader had cut")
        progress.rejected(lowest, behind=True)


def entries_for(core: RaftCore, progress: Progress) -> list[Entry]:
    """The next entries for a follower, as many as its flow control and the size limit allow."""
    entries: list[Entry] = []
    if progress.next > core.log.last:
        return entries
    size = 0
    upto = min(progress.upto, progress.next - 1 + ENTRIES_MAX, core.log.last)
    for logged in core.log.after(progress.next - 1, upto):
        size += len(logged.entry.body)
        # The first entry is sent whatever its size, or a large one would block the follower for
        # good.
        if entries and size > ENTRIES_BYTES_MAX:
            sometimes("a leader sent entries in several messages")
            break
        entries.append(logged.entry)
    return entries


def certificates(core: RaftCore) -> tuple[Certificate, ...]:
    """The latest prepared certificate of this term, and the latest final certificate."""
    prepared = core.certificates.prepared_in(core.view.number)
    final = core.certificates.latest_final
    if final is None or final is prepared or final.kind != "commit":
        return () if prepared is None else (prepared,)
    return (final,) if prepared is None or prepared.header == final.header else (prepared, final)


def elections_for(
    core: RaftCore, progress: Progress, entries: list[Entry]
) -> tuple[AnyElection, ...]:
    """Certificates of the terms that begin in these entries, and of this term until it is known."""
    # A follower refuses entries of a term whose start it cannot verify (epochs.md, ACK, rule 2).
    terms = {core.view.number} if progress.probing or progress.match < core.view.start else set()
    below = core.log.point(progress.next - 1).term
    for entry in entries:
        if entry.header.term != below:
            terms.add(entry.header.term)
        below = entry.header.term
    if not terms:
        return ()
    elections = [
        election
        for election, start in core.elections.verified.values()
        if election.view in terms
        and (election == core.view.election or core.log.hash_at(start.index) == start.hash)
    ]
    return tuple(sorted(elections, key=lambda election: election.view))


def rests(core: RaftCore) -> bool:
    """True if one heartbeat with each status is enough, because there is nothing to repeat.

    A follower with an open connection waits for a whole request timeout (`role.grace_ms`).
    """
    leader = core.raft.leader
    fresh_ms = core.now_ms - 3 * core.timers.heartbeat_every_ms // 2
    if not core.is_quiet or core.raft.reads.waiting or core.raft.transfer.to is not None:
        return False
    return core.peers.connected.issuperset(leader.progress) and all(
        progress.match == progress.final == core.log.last and leader.answered_ms[member] > fresh_ms
        for member, progress in leader.progress.items()
    )


def beat(core: RaftCore) -> None:
    """Send heartbeats to the followers that need one, with the certificates that they may lack.

    Heartbeats contain no entries. The answer tells which ones the follower needs.
    """
    raft = core.raft
    every_ms = role.beat_every_ms(core)
    since_ms = core.now_ms - every_ms
    raft.leader.next_beat(
        core.now_ms, every_ms, awaits_cert_acks=core.certificates.prepared > core.certificates.final
    )
    raft.transfer.repeat()
    latest = certificates(core)
    for member, progress in raft.leader.progress.items():
        is_in_contact = min(progress.sent_ms, raft.leader.answered_ms.get(member, 0)) > since_ms
        # A waiting read needs answers to this very heartbeat, and a paused follower is resumed only
        # here.
        if is_in_contact and not raft.reads.waiting and not progress.paused:
            continue
        progress.resume()
        keep_above_base(core, progress)
        shown = tuple(c for c in latest if lacks(progress, c))
        number = raft.leader.beat if shown or wants_answer(core, member, progress) else 0
        core.out.send(member, append(core, progress, [], shown, number))


def wants_answer(core: RaftCore, member: int, progress: Progress) -> bool:
    """True if a follower should answer a heartbeat. One that has everything need not."""
    raft = core.raft
    fresh_ms = core.now_ms - role.election_ms(core) // 2
    has_all = progress.match == core.log.last and not progress.probing
    return (
        bool(raft.reads.waiting)
        or not has_all
        or raft.leader.answered_ms.get(member, 0) <= fresh_ms
    )


def lacks(progress: Progress, certificate: Certificate) -> bool:
    """True if the follower has not reported that it has this certificate."""
    known = progress.prepared if certificate.kind == "prepare" else progress.final
    return certificate.header.index > known


def on_appended(core: RaftCore, sender: int, message: Appended) -> None:
    """Process a follower's report of its log. It is used only for flow control."""
    if message.epoch != core.record.epoch:
        return core.out.refuse(sender, message, "epoch")
    # Raft's leader steps down when it sees a higher term (Ongaro 2014, section 3.3). This one only
    # takes note: the number is unsigned, so one liar could depose every leader. See `readmit` in
    # timers.py.
    if 0 <= sender < core.n:
        core.raft.terms.note_reported(sender, message.term)
    progress = core.raft.leader.progress.get(sender)
    # An answer from another term describes another log, and does not confirm this leadership.
    if not role.leads(core) or progress is None or message.term != core.view.number:
        return None
    # A number from the future would confirm reads that have not even arrived yet (Ongaro 2014,
    # section 6.4).
    if message.beat > core.raft.leader.beat:
        return core.out.refuse(sender, message, "beat")  # this member never sent such a heartbeat
    core.raft.leader.note_answer(sender, core.now_ms)
    progress.reported(message.prepared, message.final, message.beat)
    # A heartbeat overtakes large entries, so its answer does not show that they were lost.
    is_early = message.beat and progress.is_awaited and core.peers.is_leaving(sender, core.now_ms)
    if message.rejected and not is_early:
        back_up(core, progress, message)
    elif not is_early and message.index <= core.log.last:
        # The follower got entries and accepted none. Sending them again at once would only bring
        # the same answer, in a busy loop.
        if message.beat == 0 and message.index <= progress.match:
            progress.pause()
        progress.accepted(message.index)
    if reads.check(core):
        beat(core)
    return None


def back_up(core: RaftCore, progress: Progress, message: Appended) -> None:
    """Continue from where the follower's log may still equal ours.

    If that is far behind the final entries, the follower fetches them itself.
    """
    near = core.log.nearest(message.index, message.hint_term)
    # The hint is not trusted. A liar could name index 0 to have the whole log sent again. Older
    # entries go through catch-up, where each peer has an allowance.
    final = core.certificates.final
    lowest = max(core.log.reach_back(final, BEHIND_BYTES_MAX), final - BEHIND_MAX)
    progress.rejected(max(lowest, near.index) + 1, behind=message.index < lowest)


# --- staying leader --------------------------------------------------------------------------


def quorum_answers(core: RaftCore) -> bool:
    """True if a quorum, including this member, has answered recently in this term."""
    closed_ms = QUORUM_ELECTIONS * role.next_election_ms(core)
    # A follower whose connection is open may only be busy, like a leader (`role.grace_ms`).
    open_ms = max(closed_ms, core.timers.timeout_ms())
    answering = 0
    for member, at_ms in core.raft.leader.answered_ms.items():
        is_open = member in core.peers.connected
        patience_ms = open_ms if is_open else closed_ms + role.rested_ms(core, member, at_ms)
        answering += member == core.me or core.now_ms - at_ms <= patience_ms
    return answering >= core.q


def stalls(core: RaftCore) -> bool:
    """True if proposed entries are not becoming final in time, or a quorum finds them too slow."""
    if suspicion.is_given_up(core, core.me):
        return True
    too_old_ms = core.now_ms - core.timers.timeout_ms()
    return (
        core.log.last > core.certificates.final
        and max(core.timers.progress_ms, core.timers.view_since_ms) < too_old_ms
    )


def check_quorum(core: RaftCore) -> None:
    """Step down if no quorum answers, or if nothing becomes final.

    The others may need a new leader.
    """
    # A leader whose messages arrive, but which hears no answers, commits nothing. Its heartbeats
    # would still keep the followers from electing another one (Ongaro 2014, section 6.2).
    if suspicion.is_given_up(core, core.me):
        reason = ViewChangeReason.SLOW
    elif not quorum_answers(core):
        reason = ViewChangeReason.QUORUM_LOST
    elif stalls(core):
        reason = ViewChangeReason.TIMEOUT
    else:
        return
    sometimes("a leader without a quorum's answers stepped down")
    role.stop_leading(core)
    core.leave_view()
    role.rearm(core)
    core.raft.timer.note_resignation()
    core.out.broadcast(peers.status(core))  # so that the followers don't wait for this member
    core.out.emit(SteppedDown(core.view.number, reason))


def hand_over(core: RaftCore, to: int | None = None) -> None:
    """Choose the next leader. Until it has taken over, or a timeout, no entries are proposed.

    `to` is accepted only if it can lead at once, so that the change causes no further delay.
    """
    if not role.leads(core):
        return
    raft = core.raft
    candidates = [m for m in range(core.n) if m in raft.leader.progress and _may_lead(core, m)]
    if not candidates or (to is not None and not _can_take_over(core, to)):
        return
    if to is not None:
        candidates = [to]
    successor = max(
        candidates, key=lambda m: (raft.leader.progress[m].match, raft.leader.answered_ms[m], -m)
    )
    raft.transfer.begin(successor, core.now_ms + TRANSFER_ELECTIONS * role.election_ms(core))
    check_transfer(core)


def _may_lead(core: RaftCore, member: int) -> bool:
    """False for a member that cannot be elected, so that a hand-over to it could only time out."""
    # A barred member owns no term, a convicted one gets no votes, and a mute one cannot vote for
    # itself.
    has_lied = member in core.record.barred or member in core.evidence.convicted
    return not has_lied and not is_mute(core, member)


def _can_take_over(core: RaftCore, member: int) -> bool:
    """True for a follower that answers, signs, and has almost all entries."""
    raft = core.raft
    behind = core.checkpoints.window // 2
    # A distant follower's answers can be more than an election timeout apart.
    fresh_ms = core.now_ms - QUORUM_ELECTIONS * role.election_ms(core)
    progress = raft.leader.progress.get(member)
    known = progress is not None and progress.match >= core.log.last - behind
    answers = raft.leader.answered_ms.get(member, -1) >= fresh_ms or rests(core)
    return known and answers and _may_lead(core, member)


def is_mute(core: RaftCore, member: int) -> bool:
    """True if the member reports that it signs nothing."""
    status = core.peers.statuses.get(member)
    return status is not None and status.mute


def check_transfer(core: RaftCore) -> None:
    """Once the chosen member has the whole log, tell it to take over. Give up after a timeout."""
    raft = core.raft
    target = raft.transfer.to
    if target is None or not role.leads(core):
        return
    # No entries are proposed during a hand-over, so a dead successor must not be awaited forever.
    # And the successor needs the whole log first, or voters would refuse it as behind (Ongaro 2014,
    # section 3.10).
    if core.now_ms > raft.transfer.until_ms:
        raft.transfer.end()
    elif raft.leader.progress[target].match == core.log.last and not raft.transfer.is_sent:
        sometimes("a Raft leader handed over")
        core.out.send(target, signed_transfer(core, target))
        raft.transfer.mark_sent()


def signed_transfer(core: RaftCore, to: int) -> Transfer:
    """Sign the permission for `to` to take over."""
    unsigned = Transfer(core.record.epoch, core.view.number, to, bytes(64))
    sig = core.sign(unsigned.signing_bytes(core.membership.scope))
    return Transfer(core.record.epoch, core.view.number, to, sig)
