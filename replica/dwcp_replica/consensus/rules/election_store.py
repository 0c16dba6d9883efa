"""Stores verified election certificates, and fetches missing ones."""

from __future__ import annotations

from dwcp_replica.consensus.core import Core
from dwcp_replica.consensus.effects import ElectionRecord
from dwcp_replica.consensus.log.chain import Point
from dwcp_replica.consensus.log.elections import (
    InvalidError,
    MissingElectionsError,
    size_bytes,
    start_of,
)
from dwcp_replica.consensus.log.recover_rule import UnsafeStartError
from dwcp_runtime.wire.peer import AnyElection, Elections, FetchElections, VoteCertificate

SHOWN_MAX = 64
"""The maximum number of certificates that are examined for one answer."""
SHOWN_BYTES_MAX = 4 * 1024 * 1024


def ask(core: Core, sender: int, missing: MissingElectionsError) -> None:
    """Ask a member for the certificates that its message refers to, and those that they need.

    The message is repeated until it can be checked. Separate questions would compete for the
    member's allowance, and the first one could win every time.
    """
    parts = [FetchElections(missing.digests, missing.starts)]
    parts += [part for member, part in core.elections.needed.items() if sender in (member, core.me)]
    digests = dict.fromkeys(digest for part in parts for digest in part.digests)
    starts = dict.fromkeys(start for part in parts for start in part.starts)
    question = FetchElections(tuple(digests), tuple(starts))
    core.elections.ask(sender, question)
    if sender == core.me:
        core.out.broadcast(question)
    else:
        core.out.send(sender, question)


def on_fetch_elections(core: Core, sender: int, message: FetchElections) -> None:
    """Send requested certificates, as many as fit into one message, the lowest view first."""
    named = set(message.digests[:SHOWN_MAX])
    starts = {(s.term, s.hash) for s in message.starts[:SHOWN_MAX]}
    elections: list[AnyElection] = []
    room = SHOWN_BYTES_MAX
    # A certificate can be verified only after those of the earlier views that it names. If the
    # answer has to be cut, the part that is sent is still of use.
    for digest, (election, start) in sorted(
        core.elections.verified.items(), key=lambda item: item[1][0].view
    ):
        if digest in named or (election.view, start.hash) in starts:
            room -= size_bytes(election)
            if elections and room < 0:
                break
            elections.append(election)
    if elections and core.afford(sender, SHOWN_BYTES_MAX - room):
        core.out.send(sender, Elections(tuple(elections)))


def on_elections(core: Core, sender: int, message: Elections) -> bool:
    """Process requested certificates, the lowest view first. Returns True if one was new."""
    # a question to all members is kept under this replica's own number
    wanted = {*core.elections.wanted.get(sender, ()), *core.elections.wanted.get(core.me, ())}
    # Verifying a certificate can take thousands of signature checks. A liar must not be able to
    # cause that work without being asked.
    if not wanted:
        core.out.refuse(sender, message, "not-asked")
        return False
    core.elections.begin_answer(sender)
    has_new = False
    for election in sorted(message.elections, key=lambda e: e.view)[:SHOWN_MAX]:
        if election.digest() in core.elections.verified:
            continue
        tip = verified(core, sender, election)
        if tip is None:
            continue
        # A liar can make many valid certificates by varying its own VIEW-CHANGE. If they were all
        # kept, they would push out the ones that this replica needs.
        if election.digest() in wanted or tip.hash in wanted:
            remember(core, election, tip)
            has_new = True
        else:
            core.out.refuse(sender, message, "not-asked")
    return has_new


def verified(core: Core, sender: int, election: AnyElection) -> Point | None:
    """Check a certificate. Returns where its view starts, or None if it is not valid (yet)."""
    try:
        return start_of(core.membership, election, core.elections.verified).tip
    except MissingElectionsError as missing:
        core.elections.need(sender, FetchElections(missing.digests, missing.starts))
        ask(core, sender, missing)
    except (InvalidError, UnsafeStartError) as invalid:
        core.out.refuse(sender, election, str(invalid))
    return None


def keep(core: Core, sender: int, election: AnyElection) -> bool:
    """Check and store a certificate. Returns True if it is valid."""
    if election.digest() in core.elections.verified:
        return True
    tip = verified(core, sender, election)
    if tip is not None:
        remember(core, election, tip)
    return tip is not None


def remember(core: Core, election: AnyElection, tip: Point) -> None:
    """Keep a checked certificate in memory. `save` writes those to disk that the log needs."""
    core.elections.add(election, tip, 2 * core.checkpoints.window + SHOWN_MAX)


def save(core: Core, digest: bytes) -> None:
    """Write a certificate to disk, and those that it refers to: others will ask for them."""
    if digest in core.elections.saved or digest not in core.elections.verified:
        return
    core.elections.mark_saved(digest)
    election, start = core.elections.verified[digest]
    changes = () if isinstance(election, VoteCertificate) else election.changes
    for change in changes:
        for ref in change.elections:
            save(core, ref.digest)
    core.out.persist(ElectionRecord(election, start.index, start.hash, start.term))
