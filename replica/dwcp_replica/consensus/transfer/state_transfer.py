"""State transfer: fetches the state at a stable checkpoint, as in Castro and Liskov 2002.

A replica needs this if its own state is lost, or if the others have already deleted the entries
that it lacks. It starts with one certificate: a quorum signed the digest of the state at an index.
This digest is the root of a Merkle tree (consensus/state_ranges.py). Each part can be checked
against its parent, from any sender. Parts that equal the replica's own state are not fetched.

    begin (certificate) --> the shell stops executing: TransferBegun --> walk down from the root
      ask several members at once for pages and ranges; write records as they arrive
      the root is the certified one: `transferred` --> the shell: Restored --> execute again

A page gives this replica's ranges the certified bounds. With a request for a range, the replica
sends its own listing, and gets only the records that it lacks.

The state is changed in place. After a crash, the replica starts again at the root and skips
everything that it has already written. During the transfer, the state cannot be read, and no
entries are executed. The replica continues to order new entries. If a source no longer has the
checkpoint, it offers a newer one. The replica then continues with that, and fetches only what has
changed in between.

Parts of the state are not signed, so a wrong part is no proof against its sender. The sender is
reported, and not asked again in this transfer.
"""

from __future__ import annotations

from typing import Final

from dwcp.wire.chain import Certificate
from dwcp_replica.consensus.core import Core
from dwcp_replica.consensus.coverage import sometimes
from dwcp_replica.consensus.effects import (
    BaseRecord,
    CheckpointStable,
    SourceLied,
    TransferDone,
    TransferStarted,
)
from dwcp_replica.consensus.log.chain import Point
from dwcp_replica.consensus.rules import evidence
from dwcp_replica.consensus.state.transfer import StateTransfer
from dwcp_replica.consensus.state_ranges import (
    hashes_in,
    listing_hash,
    page_hash,
    range_hash,
    record_hash,
    state_digest,
)
from dwcp_replica.consensus.state_tree import RangeReader, StateTree
from dwcp_replica.consensus.transfer.state_source import PARTS_AT_ONCE, RANGE_BYTES
from dwcp_runtime.wire.state import (
    KNOWN_BYTES_MAX,
    FetchCheckpoint,
    FetchState,
    RangeRecords,
    StateChunk,
    StateRange,
    WantedRange,
)

ASK_AGAIN_MS: Final = 1000


# --- starting -------------------------------------------------------------------------------------


def ask_checkpoint(core: Core) -> None:
    """This replica has neither a usable state nor a checkpoint: ask a member for one."""
    ahead = [m for m, status in sorted(core.peers.statuses.items()) if status.stable > 0]
    last = core.catch_up.checkpoint_request
    if ahead and not (last and core.awaits(*last, core.timers.heartbeat_every_ms)):
        to = min(ahead, key=lambda m: (m <= core.catch_up.source, m))
        core.catch_up.ask_checkpoint(to, core.now_ms)
        core.out.send(to, FetchCheckpoint(core.record.epoch))


def begin_at_stable(core: Core) -> None:
    """Without a usable state, start a transfer to the stable checkpoint in this replica's log."""
    if core.checkpoints.stable is not None and core.execution.shows_state:
        stamp_ms = core.log.stamp_at(core.checkpoints.low)
        body = core.log.body_at(core.checkpoints.low)
        begin(core, core.checkpoints.stable, stamp_ms, body)


def begin(core: Core, certificate: Certificate, stamp_ms: int, body: bytes | None) -> None:
    """Fetch the state at this checkpoint.

    If the log doesn't contain the checkpoint, it restarts there.

    If this replica has voted in this view for entries that would be dropped, it first leaves the
    view and stores this decision. Otherwise it could vote twice for the same index. The checkpoint
    is then fetched again.
    """
    header = certificate.header
    if core.execution.transfer is not None:
        sometimes("a state transfer began again at a newer checkpoint")
    if core.log.hash_at(header.index) != header.hash():
        # The entry that is about to be dropped may prove that its leader signed two.
        evidence.check_header(core, header)
        if core.has_voted_from(header.index):
            core.view.note_contradiction()
            return
        point = Point(header.index, header.hash(), header.term)
        core.restart_log(point, stamp_ms, body)
        record = BaseRecord(point.index, point.hash, point.term, stamp_ms, certificate, body or b"")
        # The new base goes to disk before the state is changed. After a crash, the log would
        # otherwise not lead to the state.
        core.out.persist(record)
    is_newer = header.index > core.checkpoints.low
    core.execution.begin_transfer(certificate)
    core.set_stable(certificate)
    core.out.begin_transfer(certificate)
    reason = "state-lost" if core.execution.stateless else "behind"
    core.out.emit(TransferStarted(header.index, reason))
    if is_newer:
        core.out.emit(CheckpointStable(header.index, certificate.state))
    core.leave_view_behind_log()


def on_begun(core: Core, index: int) -> None:
    """The shell no longer executes entries, so start with the root."""
    transfer = core.execution.transfer
    # A newer transfer may have begun since. Until the shell confirms that one, its writes could
    # still mix with the execution of entries.
    if transfer is None or transfer.index != index or transfer.walking:
        return
    if core.execution.state.own().table().digest == transfer.certificate.state:
        finish(core, transfer)
        return
    transfer.begin_walk()
    fetch_missing(core)


# --- asking -------------------------------------------------------------------------------------


def fetch_missing(core: Core) -> None:
    """Ask all suitable members that have no open request. Requests without an answer expire."""
    transfer = core.execution.transfer
    if transfer is None or not transfer.walking:
        return
    # Members whose requests expire now come last, so that others get their parts.
    members = sorted(sources(core, transfer), key=transfer.asked.__contains__)
    for member in sorted(transfer.asked):
        # A silent liar must not hold on to its parts, or the transfer would never end.
        if not core.awaits(member, transfer.asked[member].since_ms, ASK_AGAIN_MS):
            sometimes("a member did not answer in time with its part of the state")
            transfer.cancel(member)
    for member in members:
        if member not in transfer.asked:
            ask(core, transfer, member, min(PARTS_AT_ONCE, -(-transfer.left // len(members))))


def sources(core: Core, transfer: StateTransfer) -> list[int]:
    """The members that may have the state. Those that lied are used only if there are no others."""
    statuses = {**core.peers.statuses, **core.peers.outsiders}
    ahead = [m for m, status in sorted(statuses.items()) if status.final >= transfer.index]
    possible = ahead or [m for m in range(core.n) if m != core.me]
    honest = [m for m in possible if m not in transfer.liars] or possible
    first = (core.me + core.now_ms // ASK_AGAIN_MS) % max(1, len(honest))  # none if it is alone
    return [*honest[first:], *honest[:first]]


def ask(core: Core, transfer: StateTransfer, member: int, count: int) -> None:
    """Ask a member for up to `count` parts."""
    request = transfer.ask(member, count, core.now_ms)
    if request is None:
        return
    index = transfer.index
    state = transfer.certificate.state
    own = core.execution.state.own()
    ranges = tuple(WantedRange(n, known(own, transfer.ranges[n])) for n in request.ranges)
    core.out.send(member, FetchState(index, state, request.root, request.pages, ranges))


def known(own: RangeReader, range_: StateRange) -> bytes:
    """The hashes of this replica's records in a range, as many as fit into a request."""
    return own.listing(range_)[:KNOWN_BYTES_MAX]


# --- taking -------------------------------------------------------------------------------------


def on_state_chunk(core: Core, sender: int, message: StateChunk) -> None:
    """Check all parts of an answer against their expected hashes, and write those that differ."""
    transfer = core.execution.transfer
    # Late answers count, except those of a known liar: each could cost a warning in the log.
    if transfer is None or not transfer.walking or sender in transfer.liars - transfer.asked.keys():
        return core.out.refuse(sender, message, "not-asked")
    # A late answer for an earlier checkpoint would fail the hash checks, and an honest member would
    # be reported as a liar.
    if (message.index, message.state) != (transfer.index, transfer.certificate.state):
        return core.out.refuse(sender, message, "checkpoint")
    missing = transfer.missing_of(message)
    if missing != message and not (missing.root or missing.pages or missing.ranges):
        return core.out.refuse(sender, message, "not-asked")
    message = missing
    # The whole answer is checked before anything is written, because the state is changed in place.
    reason = fault(core.execution.state.own(), transfer, message)
    if reason is not None:
        transfer.cancel(sender)
        transfer.exclude(sender)
        sometimes("a member lied about the state that it showed")
        core.out.emit(SourceLied(sender, transfer.index))
        core.out.refuse(sender, message, reason)
        return fetch_missing(core)
    core.out.note_progress()
    size_bytes = take(core.execution.state, transfer, message)
    transfer.complete(sender, message)
    if transfer.count_received(size_bytes):
        core.execution.state.save()
    if transfer.left:
        sometimes("a state was fetched in several answers")
        return fetch_missing(core)
    return finish(core, transfer)


def fault(own: RangeReader, transfer: StateTransfer, message: StateChunk) -> str | None:
    """Check an answer. Returns None if all parts are valid."""
    # An empty answer would end the request without progress, and its sender be asked again at once.
    if not (message.root or message.pages or message.ranges):
        return "empty"
    pages = [sent_page.number for sent_page in message.pages]
    ranges = [sent_range.number for sent_range in message.ranges]
    # Each part is crossed off once, so it may appear only once.
    if any(len(set(some)) != len(some) for some in (pages, ranges)):
        return "twice"
    # The root must match the certified digest, and every other part the hash in its parent. This
    # chain is all that keeps a lying source from changing the state.
    if message.root and state_digest(message.root) != transfer.certificate.state:
        return "node-hash"
    for page in message.pages:
        if page_hash(map(range_hash, page.ranges)) != transfer.pages[page.number]:
            return "node-hash"
    for part in message.ranges:
        range_ = transfer.ranges[part.number]
        if listing_hash(part.listing) != range_.listing:
            return "node-hash"
        if not has_missing_records(part, known(own, range_)):
            return "value-hash"
    return None


def has_missing_records(part: RangeRecords, known_hashes: bytes) -> bool:
    """True if the records are exactly those of the listing that this replica does not know.

    A record's hash covers its key, so no record can be outside the range or appear twice.
    """
    mine = set(hashes_in(known_hashes))
    missing = [hash_ for hash_ in hashes_in(part.listing) if hash_ not in mine]
    return [record_hash(key, value) for key, value in part.records] == missing


def take(state: StateTree, transfer: StateTransfer, message: StateChunk) -> int:
    """Write the records of a checked answer, and note further missing parts. Returns its size."""
    size = len(message.root)
    if message.root:
        mine = dict(enumerate(hashes_in(state.own().table().root)))
        for number, hash_ in reversed(list(enumerate(hashes_in(message.root)))):
            if mine.get(number) != hash_:  # the first page is asked for first
                transfer.want_page(number, hash_)
    for page in message.pages:
        transfer.want_ranges(page, state.align(page.ranges))
        size += sum(RANGE_BYTES + len(key_range.low) for key_range in page.ranges)
    for part in message.ranges:
        state.write(dict(part.records))
        remove_deleted(state, transfer.ranges[part.number], part.listing)
        size += len(part.listing) + sum(len(key) + len(value) for key, value in part.records)
    return size


def remove_deleted(state: StateTree, range_: StateRange, listing: bytes) -> None:
    """Remove the records that the listing lacks: they were deleted while this replica was away."""
    own = state.own()
    if own.listing(range_) != listing:
        sometimes("a state transfer removed records")
        listed = set(hashes_in(listing))
        records = own.records_in(range_)
        state.write({key: None for key, value in records if record_hash(key, value) not in listed})


def finish(core: Core, transfer: StateTransfer) -> None:
    """Nothing is missing, so the state must be the certified one."""
    digest = core.execution.state.own().table().digest
    assert digest == transfer.certificate.state, "all parts are here, the state is not"
    transfer.end_walk()
    core.out.end_transfer()


def on_restored(core: Core, index: int) -> None:
    """The state is complete: execute the final entries after `index`."""
    transfer = core.execution.transfer
    if transfer is None or transfer.index != index:
        return  # a newer transfer has started in the meantime, and the shell knows about it
    core.out.emit(TransferDone(index, transfer.received_bytes))
    core.execution.regain_state()
    core.execution.resume_at(index)
    core.emit_final()
