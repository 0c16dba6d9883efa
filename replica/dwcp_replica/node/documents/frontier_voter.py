"""Votes on deleting the old edits of documents, and deletes them once the members agree.

A shared document is a graph of *operations* (signed edits), which would grow forever. So the
members agree on a version of the document, the *frontier*. They replace all operations up to the
frontier with a snapshot, the *image*. A vote contains the digest of the image and the frontier's
*heads*, which are the hashes of its newest operations.

Every few seconds, a member runs a *round*:

1. It installs the image of each agreed frontier, fetching it from another member if necessary.
2. It asks documents/compaction.py which documents are due for compaction.
3. It computes images for those documents, and sends its votes through the replicated log.
   `FrontierTable` in the store counts the votes.

A member votes for every proposed frontier that it finds acceptable, not just for one. So a liar
cannot split the votes by proposing rival frontiers. The member makes its own proposal if no other
is acceptable, or if several rounds pass without a quorum.

To measure the age of operations, a member uses its own total running time as the clock. A wrong
wall clock therefore cannot cause edits to be deleted early.
"""

from __future__ import annotations

import asyncio
import logging
import random
import time
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import dataclass, field
from typing import Final

from dwcp.crdt import Document, OperationRefused
from dwcp.documents.fetch_image import ImageFetcher
from dwcp.documents.file import Marks
from dwcp.wire.constants import FRONTIER_VOTES_MAX
from dwcp.wire.documents.frontiers import Frontier, FrontierVote, image_digest
from dwcp.wire.envelope import Envelope
from dwcp_replica.api.metrics import ReplicaMetrics
from dwcp_replica.documents import compaction
from dwcp_replica.node.documents.member_documents import MemberDocuments
from dwcp_replica.store.kv.frontiers import Votes
from dwcp_replica.store.kv.keystore import KeyStore
from dwcp_replica.store.member_operations import member_envelope

MARKS_MAX: Final = 64
SAVE_CLOCK_S: Final = 60.0
VOTE_PAUSE_S: Final = 0.1
"""The pause after each vote. It keeps a burst of votes from filling the member's request queue."""
DOCUMENTS_AT_ONCE: Final = FRONTIER_VOTES_MAX // 4
"""How many documents a member votes on in a round. It picks the most urgent ones."""
_CLOCK: Final = ""
"""A fake document name. The member saves its running time under it, next to the documents' ages."""

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class FrontierVotes:
    """A copy of the agreed frontiers and the votes. `votes` is indexed by member public key."""

    frontiers: list[tuple[str, Frontier]]
    votes: dict[bytes, Votes]
    retention_s: int

    @classmethod
    def of(cls, keys: KeyStore) -> FrontierVotes:
        """Copy the frontiers and votes from the store."""
        retention_s = keys.strategies.settings.retention_s or compaction.RETENTION_S
        return cls(keys.frontiers.all(), keys.frontiers.votes(), retention_s)


@dataclass(slots=True)
class _Attempt:
    """The progress towards one document's next frontier."""

    rounds: int = 0
    proposed: tuple[bytes, ...] | None = None
    digests: dict[tuple[tuple[bytes, ...], bool], bytes] = field(default_factory=dict)
    """The digests of the images that we have computed, keyed by (heads, forgets).

    `forgets` says whether the image leaves out the bookkeeping about old editing sessions.
    """
    image: bytes = b""
    """The image that we computed last. If it wins the vote, we need not compute it again."""


class OperationAges:
    """Tracks the age of a document's operations, across restarts.

    A *mark* is a pair (time, hash of the document's newest operation at that time). If a mark is
    an hour old, then its operation and all earlier operations are at least an hour old.

    Installing an image rebuilds the document, which can reorder its operations. Every rebuild
    therefore clears the document's marks.

    `saved` holds the marks from before a restart.
    """

    def __init__(self, saved: Mapping[str, Marks]) -> None:
        self._saved = saved
        self._marks: dict[str, deque[tuple[float, bytes]]] = {}
        self._generations: dict[str, int] = {}
        self._changes: dict[str, tuple[bytes, float]] = {}

    def idle_s(self, document: Document, now_s: float) -> float:
        """How long the document has been unchanged, as observed by calls to this method."""
        version, since_s = self._changes.get(document.name, (b"", now_s))
        if version != document.graph.state():
            since_s = now_s
            self._changes[document.name] = (document.graph.state(), since_s)
        return now_s - since_s

    def keep(self, names: Collection[str]) -> None:
        """Forget all documents that are not in `names`."""
        for notes in (self._marks, self._generations, self._changes):
            for name in notes.keys() - names:
                del notes[name]

    def _of(self, name: str) -> deque[tuple[float, bytes]]:
        return self._marks.setdefault(name, deque(self._saved.get(name, ())))

    def count_old(self, document: Document, now_s: float, retention_s: float) -> int:
        """Count the document's operations that are known to be at least `retention_s` old."""
        marks = self._of(document.name)
        generation = self._generations.setdefault(document.name, document.generation)
        has_lost_clock = bool(marks) and _time_s(marks[-1]) > now_s
        if generation != document.generation or has_lost_clock:
            marks.clear()
            self._generations[document.name] = document.generation
        # Of the marks that are old enough, only the newest matters.
        while len(marks) > 1 and now_s - _time_s(marks[1]) >= retention_s:
            marks.popleft()
        if not marks or now_s - _time_s(marks[0]) < retention_s:
            return 0
        _, last_old = marks[0]
        return document.graph.numbers.get(last_old, -1) + 1

    def mark(self, document: Document, now_s: float, retention_s: float) -> Marks | None:
        """Add a mark if one is due. Returns all marks to save, or None if nothing has changed."""
        marks = self._of(document.name)
        graph = document.graph
        if not len(graph):
            return None
        newest = graph.hashes[len(graph) - 1]
        if marks:
            marked_s, marked_hash = marks[-1]
            if marked_hash == newest or now_s - marked_s < retention_s / MARKS_MAX:
                return None
        marks.append((now_s, newest))
        return tuple(marks)


def _time_s(mark: tuple[float, bytes]) -> float:
    time_s, _ = mark
    return time_s


class FrontierVoter:
    """Runs the rounds of one member."""

    def __init__(
        self,
        documents: MemberDocuments,
        agreed: Callable[[], Awaitable[FrontierVotes | None]],
        submit: Callable[[Envelope], None],
        metrics: ReplicaMetrics,
    ) -> None:
        self._documents = documents
        self._agreed = agreed
        self._genesis = documents.genesis.hash()
        self._submit = submit
        self._metrics = metrics
        self.check_every_s = documents.limits.frontier_check_s
        self._ages = OperationAges(documents.ages)
        self._attempts: dict[Document, _Attempt] = {}
        self._counter = 0
        self._fetcher = ImageFetcher(documents.gossip.send_control)
        documents.gossip.on_image(self._fetcher.take)

    async def run(self) -> None:
        """Run a round every few seconds, until cancelled."""
        ages = self._documents.ages
        saved_s = max((_time_s(marks[-1]) for marks in ages.values() if marks), default=0.0)
        began_s = time.monotonic() - saved_s
        while True:
            # The pause is random, so that the members don't all check at the same moment.
            await asyncio.sleep(self.check_every_s * random.uniform(0.5, 1.5))  # noqa: S311
            now_s = time.monotonic() - began_s
            if now_s - saved_s >= SAVE_CLOCK_S and len(self._documents.store):
                saved_s = now_s
                ages[_CLOCK] = ((now_s, b""),)
                await self._documents.writer.keep_ages(_CLOCK, ages[_CLOCK])
            agreed = await self._agreed()
            if agreed is not None:
                await self.round(agreed, now_s)

    async def round(self, agreed: FrontierVotes, now_s: float) -> None:
        """Apply the agreed frontiers, and then vote. `now_s` is this member's running time."""
        documents = self._documents
        retention_s = agreed.retention_s
        behind = set()
        for name, frontier in agreed.frontiers:
            if not await self._follow(name, frontier):
                behind.add(name)
        documents.make_room()
        self._ages.keep(documents.store.names())
        dues: dict[Document, compaction.Due] = {}
        for document in documents.store:
            old = self._ages.count_old(document, now_s, retention_s)
            durable = documents.writer.count_durable(document)
            rounds = self._attempts.get(document, _Attempt()).rounds
            idle_s = self._ages.idle_s(document, now_s)
            used = documents.quotas.fullness(document.name)
            due = compaction.due(document, old, durable, used, rounds, idle_s)
            if due is not None and document.name not in behind:
                dues[document] = due
            marks = self._ages.mark(document, now_s, retention_s)
            if marks is not None and document.name in documents.store:
                await documents.writer.keep_ages(document.name, marks)
            await asyncio.sleep(0)
        work = documents.quotas.by_urgency(list(dues))[:DOCUMENTS_AT_ONCE]
        self._attempts = {document: self._attempts.get(document, _Attempt()) for document in work}
        for document in work:
            try:
                await self._vote(agreed.votes, document, dues[document])
            except OperationRefused as error:
                _log.error(
                    "frontier-refused", extra={"document": document.name, "detail": str(error)}
                )

    # --- voting ---------------------------------------------------------------------------------

    async def _vote(
        self, votes: dict[bytes, Votes], document: Document, due: compaction.Due
    ) -> None:
        name = document.name
        attempt = self._attempts[document]
        own = votes.get(self._documents.signer.public_key, Votes(0, ()))
        self._counter = max(self._counter, own.stamp_ms)
        # Look only at each member's newest vote, so that a liar cannot make us compute many images.
        newest = (dict(member_votes.votes).get(name) for member_votes in votes.values())
        wanted = dict.fromkeys(frontier.heads for frontier in newest if frontier is not None)
        if attempt.proposed is not None:
            wanted[attempt.proposed] = None
        acceptable = [heads for heads in wanted if compaction.is_acceptable(document, due, heads)]
        attempt.rounds += 1
        is_stalled = attempt.rounds % compaction.STALLED_ROUNDS == 0
        if not acceptable or is_stalled:
            attempt.proposed = compaction.proposal(document, due)
            acceptable.append(attempt.proposed)
        attempt.digests = {
            (heads, forgets): digest
            for (heads, forgets), digest in attempt.digests.items()
            if heads in acceptable
        }
        for heads in dict.fromkeys(acceptable):
            # Always compute the image ourselves instead of trusting another member's digest. If a
            # liar's image won the vote, it would replace the document's content forever.
            forgets = compaction.may_forget(document, heads, attempt.rounds)
            if (heads, forgets) not in attempt.digests:
                compute = document.image_input(heads).image
                attempt.image = await asyncio.to_thread(compute, forgets=forgets)
                attempt.digests[heads, forgets] = image_digest(attempt.image)
            image = attempt.digests[heads, forgets]
            number = document.compactions + 1
            frontier = Frontier(heads, image, number, document.incarnation, forgets)
            if (name, frontier) not in own.votes:
                self.send_vote(name, frontier)
                await asyncio.sleep(VOTE_PAUSE_S)

    def send_vote(self, document: str, frontier: Frontier) -> None:
        """Send a vote to the log. If it gets lost, the next round repeats it."""
        self._counter += 1
        vote = FrontierVote(self._counter, document, frontier)
        self._submit(member_envelope(self._genesis, self._documents.signer, vote))

    # --- installing agreed images ---------------------------------------------------------------

    async def _follow(self, name: str, frontier: Frontier) -> bool:
        """Install the image of an agreed frontier. Returns False if the image is unavailable."""
        document = self._documents.store.find(name)
        if document.incarnation != frontier.incarnation or document.compactions >= frontier.number:
            return True
        image: bytes | None = self._attempts.pop(document, _Attempt()).image
        if image_digest(image or b"") != frontier.image:
            members = self._documents.gossip.sources()
            image = await self._fetcher.obtain(members, document, frontier)
        if image is None or self._documents.store.find(name) is not document:  # deleted meanwhile
            return False
        await self._documents.adopt(name, image)
        self._metrics.document_collected.inc()
        _log.debug("document-collected", extra={"document": name, "number": frontier.number})
        return True
