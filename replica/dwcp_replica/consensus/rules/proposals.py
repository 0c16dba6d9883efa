"""Creates entries, and checks those of other leaders.

The same rules apply to both protocols: only requests that a client signed are executed, and the
agreed time never goes back. An entry is empty only if it is the first of a term, or if a compaction
needs it (empty_entries.py).
"""

from __future__ import annotations

import msgspec

from dwcp.wire.chain import EntryHeader
from dwcp.wire.constants import (
    ACCEPTED_INTERVALS,
    AHEAD_MS,
    BATCH_BYTES_MAX,
    BATCH_ENVELOPES_MAX,
    BODY_BYTES_MAX,
    INHERITED_MS,
    MAX_ENVELOPE_BYTES,
    MEMBER_REQUEST_BYTES_MAX,
    PROPOSED_INTERVALS,
)
from dwcp.wire.envelope import Envelope, envelope_signing_bytes
from dwcp_replica.consensus.core import Core
from dwcp_replica.consensus.log.chain import LogEntry, Point
from dwcp_replica.consensus.rules import empty_entries
from dwcp_replica.consensus.rules.triggers import switch_fault
from dwcp_runtime.wire.log import Batch, Entry, batch_digest, decode_batch
from dwcp_runtime.wire.switch import Switch, TimedSwitch


def may_have_batch(core: Core) -> bool:
    """False if `next_batch` would find nothing. A quick check, since it runs after each event."""
    return (
        core.execution.has_garbage
        or core.ending.switch_wanted is not None
        or core.pool.has_unproposed
    )


def next_batch(core: Core) -> Batch | None:
    """The next batch that the leader should propose: a SWITCH, or else the waiting requests.

    Nothing is proposed after a SWITCH, because it ends the epoch.
    """
    if core.log.switches or not core.has_room(PROPOSED_INTERVALS):
        return None
    # One batch keeps the links busy while the votes for the one before return. More would only
    # wait in queues, in front of every later request.
    if (
        core.log.bytes_after(max(core.certificates.prepared, core.certificates.final))
        > BATCH_BYTES_MAX
    ):
        return None
    if core.ending.switch_wanted is not None:
        return _switch_batch(core)
    if not (core.pool.has_unproposed or empty_entries.wants_entry(core)):
        return None
    if core.log.last > core.certificates.final and not core.pool.has_unproposed_of_clients:
        return None  # members' requests must not fill the pipeline in front of clients' requests
    return batch_of(core, tuple(core.pool.take(BATCH_BYTES_MAX, BATCH_ENVELOPES_MAX)))


def batch_of(
    core: Core, envelopes: tuple[Envelope, ...] = (), switch: Switch | None = None
) -> Batch:
    """A batch with the time of this leader."""
    return Batch(core.stamp_ms, envelopes, switch, core.clock.wall_ms)


def _switch_batch(core: Core) -> Batch | None:
    """The SWITCH, unless an overdue checkpoint must become stable first.

    Nobody votes for a checkpoint after the SWITCH. If one short epoch followed another, no
    checkpoint might ever become stable, and neither entries nor epoch records could be deleted.
    """
    if core.ending.is_checkpoint_overdue:
        interval = core.checkpoints.interval
        if core.log.last // interval > core.record.start_index // interval:
            return None
        if (core.log.last + 1) % interval == 0:
            return batch_of(core)
    batch = batch_of(core, (), core.ending.switch_wanted)
    return None if is_backdated(batch) else batch  # this step will look for the SWITCH again


def is_backdated(batch: Batch) -> bool:
    """True if a SWITCH names another time than its entry, which could revive expired signatures."""
    return isinstance(batch.switch, TimedSwitch) and batch.switch.stamp_ms != batch.stamp_ms


def sign_entry(core: Core, batch: Batch) -> Entry:
    """Create and sign the next entry of the current view."""
    tip = core.log.tip
    body = msgspec.msgpack.encode(batch)
    header = EntryHeader(
        epoch=core.record.epoch,
        term=core.view.number,
        index=tip.index + 1,
        batch=batch_digest(body),
        prev=tip.hash,
        sig=bytes(64),
    )
    sig = core.sign(header.signing_bytes(core.membership.scope))
    return Entry(msgspec.structs.replace(header, sig=sig), body)


def acceptable(core: Core, entry: Entry) -> LogEntry | str:
    """Check a proposed entry. Returns it ready for the log, or a word that says what is wrong."""
    # A vote for this entry is a vote for the log before it, so that must be this replica's log
    # (epochs.md, Chain).
    if entry.header.prev != core.log.tip.hash or entry.header.term < core.log.tip.term:
        return "prev"
    # A lying leader could otherwise fill the disk with large entries that never become final.
    if not core.has_room(ACCEPTED_INTERVALS):
        return "watermark"
    # A larger entry might not fit into the messages that pass it on in a catch-up or view change.
    if len(entry.body) > BODY_BYTES_MAX:
        return "body-size"
    # Signatures and votes cover only the digest. Otherwise a liar could send different bodies with
    # one header, and members would agree on it but execute different requests (Castro and Liskov
    # 1999, §4.2).
    if batch_digest(entry.body) != entry.header.batch:
        return "digest"
    try:
        batch = decode_batch(entry.body)
    except msgspec.DecodeError:
        return "body"
    # Sessions expire by the agreed time. A lying leader must not turn it back, nor move it far
    # ahead and end them all. So each backup compares it with its own clock (Castro and Liskov 1999,
    # §4.6).
    if batch.stamp_ms < core.log.stamp_ms:
        return "stamp"
    if is_skewed(core, batch.stamp_ms):
        return "skew"
    logged = LogEntry.decoded(entry, batch)
    # A client's signature stays valid. The store would not execute the request twice, but a lying
    # leader could fill its entries with old requests and seem to make progress.
    term = entry.header.epoch, entry.header.term
    if any(core.pool.stale(digest, term) for digest in logged.requests):
        return "executed"
    # One empty entry in each interval may take the place of a SWITCH, see `_switch_batch`.
    is_checkpoint = entry.header.index % core.checkpoints.interval == 0
    is_empty = not batch.envelopes and batch.switch is None
    if is_empty and (is_checkpoint or empty_entries.is_due(core, batch.stamp_ms)):
        return logged
    return check_envelopes(core, batch) or logged


def is_skewed(core: Core, stamp_ms: int) -> bool:
    """True if an entry's timestamp is too far from this replica's clock (cluster_clock.py).

    A timestamp in the future may repeat that of the entry before, because the agreed time cannot go
    back. An old one may not, or a liar could stop the agreed time, and no session would expire.
    """
    latest_ms = max(core.clock.ms + AHEAD_MS, core.log.stamp_ms)
    return not core.clock.earliest_ms(core.timers.transfer_ms) <= stamp_ms <= latest_ms


def check_envelopes(core: Core, batch: Batch) -> str | None:
    """Check the requests of a batch. Returns None if known clients have signed all of them."""
    # A committed SWITCH ends the epoch. If it were not checked before the vote, a lying leader
    # could choose the protocol or the members alone (epochs.md, Switching, step 1).
    if batch.switch is not None:
        if batch.envelopes or is_backdated(batch):
            return "switch-mixed" if batch.envelopes else "switch-stamp"
        return switch_fault(core.membership, batch.switch)
    # Empty entries cost a lying leader nothing, and would fill the log (empty_entries.py).
    if not batch.envelopes:
        return "empty"
    # Each request costs every member a signature check, and copies of one would waste the entry.
    if len(batch.envelopes) > BATCH_ENVELOPES_MAX:
        return "batch-size"
    if len({envelope.digest() for envelope in batch.envelopes}) < len(batch.envelopes):
        return "twice"
    # Otherwise a lying leader could fill each entry with requests that it signs itself.
    of_members = [request for request in batch.envelopes if request.client in core.pool.members]
    if len({request.client for request in of_members}) < len(of_members) or any(
        len(request.body) > MEMBER_REQUEST_BYTES_MAX for request in of_members
    ):
        return "member-share"
    # Each backup checks the client's signature itself. Otherwise a lying leader could write
    # anything in any client's name (Castro and Liskov 1999, §4.2). The signature covers the
    # genesis, so a request for another cluster is not valid here.
    for envelope in batch.envelopes:
        if envelope.client not in core.pool.signers:
            return "client"
        if len(envelope.body) > MAX_ENVELOPE_BYTES:
            return "envelope-size"
        signed = envelope_signing_bytes(core.membership.scope.genesis, envelope.body)
        if not core.membership.verifier.verify(envelope.client, signed, envelope.sig):
            return "client-signature"
    return None


def first_entry(tip: Point, first: Entry) -> LogEntry | str:
    """Check the first, empty entry of a term. Returns it ready for the log, or what is wrong."""
    header = first.header
    # This binds the leader to its election certificate. Otherwise it could show a valid
    # certificate, and continue from a log without the final entries (epochs.md, EC).
    if (header.index, header.prev) != (tip.index + 1, tip.hash):
        return "start"
    if batch_digest(first.body) != header.batch:
        return "digest"
    try:
        batch = decode_batch(first.body)
    except msgspec.DecodeError:
        return "body"
    # This entry does not pass through `acceptable`, so requests in it would go unchecked.
    if batch.envelopes or batch.switch is not None:
        return "not-empty"
    return LogEntry.decoded(first, batch)


def stamp_follows(core: Core, before_ms: int, first: LogEntry) -> bool:
    """Check the timestamp of a term's first entry. It must not go back, nor be far in the future.

    It may be old, because a NEW-VIEW can arrive late.
    """
    limit_ms = core.clock.ms + AHEAD_MS
    return first.stamp_ms == before_ms or before_ms < first.stamp_ms <= limit_ms


def checked(core: Core, entry: Entry, stamp_ms: int) -> LogEntry | None:
    """Check an entry of another leader's log.

    Returns it ready for the log, or None if it is invalid.

    An honest member accepted the entry only with a timestamp near its own clock. A timestamp far in
    the future thus shows that no honest member did.
    """
    if len(entry.body) > BODY_BYTES_MAX:
        return None
    try:
        batch = decode_batch(entry.body)
    except msgspec.DecodeError:
        return None
    # There is no check against an old time, because the entry may be old and final.
    latest_ms = core.clock.ms + INHERITED_MS
    if not stamp_ms <= batch.stamp_ms <= max(latest_ms, stamp_ms):
        return None
    # A lying leader can sign an entry with forged requests and show it in its own VIEW-CHANGE or
    # SEAL. It would become final with the next view without any backup having checked it. An empty
    # batch is allowed, since each view begins with one.
    has_content = batch.envelopes or batch.switch is not None
    if has_content and check_envelopes(core, batch):
        return None
    return LogEntry.decoded(entry, batch)
