"""Replaces the end of the log by the start of a new view, after fetching and checking its entries.

`recover` works on headers. A liar can show the header of an entry that nobody has, or that contains
requests which no client signed. Honest replicas never store such an entry. So a new view starts
only after all its bodies have been fetched and checked. The new primary ignores a VIEW-CHANGE with
an invalid entry, and the other members refuse a NEW-VIEW that contains one.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from dwcp.wire.chain import EntryHeader
from dwcp_replica.consensus.budget import EARLY_MAX
from dwcp_replica.consensus.core import Core
from dwcp_replica.consensus.coverage import sometimes
from dwcp_replica.consensus.log.chain import LogBranch, LogEntry
from dwcp_replica.consensus.rules import proposals
from dwcp_runtime.wire.log import Entry
from dwcp_runtime.wire.peer import Bodies, FetchBodies

BODIES_BYTES_MAX = 8 * 1024 * 1024


@dataclass(frozen=True, slots=True)
class Adopted:
    """The view can start: `entries` replace those after `keep`. With None, the log stays."""

    keep: int | None = None
    entries: Sequence[LogEntry] = ()

    def apply(self, core: Core) -> None:
        """Change the log. The disk must already show that this replica has left its old view."""
        if self.keep is not None:
            core.replace_above(self.keep, list(self.entries))


@dataclass(frozen=True, slots=True)
class MissingEntries:
    """The bodies of these entries are missing, or entries before the start of the log."""

    headers: tuple[EntryHeader, ...]


@dataclass(frozen=True, slots=True)
class InvalidEntry:
    """The chain contains an entry that no honest replica can have stored."""

    header: EntryHeader


@dataclass(frozen=True, slots=True)
class InvalidTimestamp:
    """The timestamp of the view's first entry does not fit the entry before."""


Outcome = Adopted | MissingEntries | InvalidEntry | InvalidTimestamp


def adopt(core: Core, branch: LogBranch, view: int, first: LogEntry | None = None) -> Outcome:
    """Check that `branch` can replace the end of the log, or return why it cannot (yet).

    The log does not change here. The caller applies an Adopted, and enters the view in the same
    step. `first` is the view's first entry if another member created it. If catch-up has already
    fetched entries of this view, the log stays as it is. If the branch lacks a final entry, this
    replica halts.
    """
    if core.log.base.term == view and core.log.base.index > branch.tip.index:
        return Adopted()  # the log begins at a checkpoint of this view, which a quorum has executed
    following = core.log.at(branch.tip.index + 1)
    final = core.log.point(core.certificates.final)
    # Entries of this view are already in the log, and may be final. A NEW-VIEW may confirm them,
    # but never replace them: in one view the log only grows (epochs.md, ACK).
    if following is not None and following.header.term == view:
        same = first is not None and following.hash == first.hash
        if same and following.header.prev == branch.tip.hash:
            sometimes("catch-up brought a view's first entry before its NEW-VIEW")
            return Adopted()
        return InvalidEntry(following.header)  # the primary has started this view twice
    # Execution cannot be undone. With at most f liars, every view starts with all entries that
    # became final in earlier views. If this one does not, stopping is better than serving a second
    # history (epochs.md, Execution).
    if not branch.contains(final):
        if final.term >= view:  # the entry became final after another start of this view
            return InvalidEntry(branch.headers[-1] if branch.headers else own_header(core))
        core.halt(
            f"the start of a new view lacks entry {core.certificates.final}, which is final here"
        )
        return MissingEntries(())
    # Nothing is replaced until all bodies are here and valid. If the log were cut first, a liar
    # could make this replica drop entries that it has voted for, in exchange for a view that never
    # starts.
    collected = collect(core, branch)
    if not isinstance(collected, Collected):
        return collected
    if first is not None and not proposals.stamp_follows(core, collected.stamp_ms, first):
        return InvalidTimestamp()
    entries = collected.entries
    return Adopted(entries[0].header.index - 1 if entries else branch.tip.index, entries)


def own_header(core: Core) -> EntryHeader:
    """The header of an entry in this log, or that of the stable checkpoint."""
    entries = core.log.after(core.log.base.index)
    if entries or core.checkpoints.stable is None:
        return entries[0].header
    return core.checkpoints.stable.header


@dataclass(frozen=True, slots=True)
class Collected:
    """The checked entries of a branch that this log lacks, and the timestamp at its end."""

    entries: list[LogEntry]
    stamp_ms: int


def collect(core: Core, branch: LogBranch) -> Collected | MissingEntries | InvalidEntry:
    """Fetch the missing entries of a branch and check them. Changes nothing."""
    low = max(branch.base.index, core.log.base.index)
    # The branch's headers only say what follows its base. If this log does not reach that base,
    # appending them would leave a gap.
    if branch.hash_at(low) is None or core.log.hash_at(low) != branch.hash_at(low):
        return MissingEntries(())  # catch-up fetches the entries before the checkpoint
    entries: list[LogEntry] = []
    missing: list[EntryHeader] = []
    stamp_ms = core.log.stamp_at(low)
    for header, hash_ in zip(branch.headers, branch.hashes, strict=True):
        if header.index <= low:
            continue
        own = core.log.at(header.index)
        if own is not None and own.hash == hash_:
            stamp_ms = own.stamp_ms
            continue
        body = body_of(core, header)
        if body is None:
            missing.append(header)
            continue
        logged = proposals.checked(core, Entry(header, body), stamp_ms)
        if logged is None:
            return InvalidEntry(header)
        stamp_ms = logged.stamp_ms
        entries.append(logged)
    return MissingEntries(tuple(missing)) if missing else Collected(entries, stamp_ms)


def body_of(core: Core, header: EntryHeader) -> bytes | None:
    """Find a body among fetched and replaced entries, in the log, or in the prepared branch."""
    cached = core.bodies.get(header.batch)
    if cached is not None:
        return cached
    for logged in (*core.certificates.branch, *core.log.after(core.certificates.final)):
        if logged.header.batch == header.batch:
            return logged.entry.body
    return None


def ask_bodies(core: Core, to: int, headers: tuple[EntryHeader, ...]) -> None:
    """Ask a member for bodies, or all members if `to` is this replica."""
    if not headers:
        return
    batches = tuple(header.batch for header in headers)
    core.bodies.want(batches, core.now_ms)
    # On busy links, all members would send the same megabytes, so they take turns. A liar can cause
    # this state, and gains no more time than with any other large message.
    if core.timers.transfer_ms and core.now_ms - core.bodies.since_ms < core.timers.transfer_ms_max:
        holders = [
            m for m, status in core.peers.statuses.items() if status.last >= headers[0].index
        ]
        if any(core.peers.is_arriving(member, core.now_ms) for member in holders):
            return
        if to == core.me and holders:
            to = holders[core.now_ms // core.timers.heartbeat_every_ms % len(holders)]
    if to == core.me:
        core.out.broadcast(FetchBodies(batches))
    else:
        core.out.send(to, FetchBodies(batches))


def on_fetch_bodies(core: Core, sender: int, message: FetchBodies) -> None:
    """Send requested bodies, as many as fit into one message."""
    by_digest = {
        logged.header.batch: logged.entry.body for logged in core.log.after(core.checkpoints.low)
    }
    by_digest.update(
        {logged.header.batch: logged.entry.body for logged in core.certificates.branch}
    )
    bodies: list[bytes] = []
    size = 0
    for batch in message.batches[:EARLY_MAX]:
        body = by_digest.get(batch) or core.bodies.get(batch)
        if body is not None and size + len(body) <= BODIES_BYTES_MAX:
            bodies.append(body)
            size += len(body)
    # A question of a few bytes can cost megabytes, so each member has an allowance.
    if bodies and core.afford(sender, size):
        core.out.send(sender, Bodies(tuple(bodies)))


def take_bodies(core: Core, sender: int, message: Bodies) -> bool:
    """Store requested bodies. Returns True if there was at least one."""
    has_new = False
    for body in message.bodies:
        # A body needs no signature: its digest must be one that a verified header named. Anything
        # else would only take up memory.
        if core.bodies.receive(sender, body):
            has_new = True
        else:
            core.out.refuse(sender, message, "not-asked")
    return has_new
