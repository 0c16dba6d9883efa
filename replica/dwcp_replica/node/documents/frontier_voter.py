"""Votes on deleting the old edits of documents, and deletes them once the members agree.

A document's graph of operations would grow forever. So the members agree on a frontier, and replace
all operations up to it with an image. A vote contains the digest of the image and the frontier's
heads.

Every few seconds, a member runs a *round*:

1. It installs the image of each agreed frontier, fetching it from another member if necessary.
2. It asks documents/compaction.py which documents are due for compaction. They are the *backlog*.
3. It computes images for the most urgent documents, and for those on which other members have
   voted. It sends its votes through the replicated log. `FrontierTable` in the store counts them.

Between rounds, the member works through the backlog in *steps*. A step installs the images that
have won, and votes on the next documents. It looks only at these few documents. Rounds remain the
clock for all limits: in one round, a member starts at most one compaction of a document, and
follows at most one proposal of each member for it.

A member votes for every proposed frontier that it finds acceptable, not just for one. So a liar
cannot split the votes by proposing rival frontiers. The member makes its own proposal if no other
is acceptable, or if several rounds pass without a quorum.

To measure the age of operations, a member uses its own total running time as the clock. A wrong
wall clock therefore cannot cause edits to be deleted early.
"""

import asyncio
import logging
import random
import time
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import dataclass, field
from itertools import chain, islice, zip_longest
from typing import Final

from dwcp_protocol.crdt import Document, OperationRefused
from dwcp_protocol.messages.constants import FRONTIER_BATCH_MAX, FRONTIER_VOTES_MAX
from dwcp_protocol.messages.documents.frontiers import Frontier, FrontierVoteBatch, image_digest
from dwcp_protocol.messages.envelope import Envelope
from dwcp_replica.api.metrics import ReplicaMetrics
from dwcp_replica.documents import compaction
from dwcp_replica.node.documents.job_queue import TURN_S
from dwcp_replica.node.documents.member_documents import MemberDocuments
from dwcp_replica.store.kv.frontiers import Votes
from dwcp_replica.store.kv.keystore import KeyStore
from dwcp_replica.store.member_operations import member_envelope
from dwcp_runtime.documents.fetch_image import ImageFetcher, compute_image
from dwcp_runtime.documents.file import Marks

MARKS_MAX: Final = 64
SAVE_CLOCK_S: Final = 60.0
REQUESTS_IN_FLIGHT: Final = 8
"""While this many of its requests wait for the log, a member votes on no further document.

A log entry holds only one request of each member. More would not be faster, and would delay
the member's other requests, such as its votes on expired leases.
"""
DOCUMENTS_AT_ONCE: Final = FRONTIER_VOTES_MAX // 4
"""How many documents a member chooses at a time. It joins the votes on as many others.

That leaves room in the store for two votes per document.
"""
STEPS_PER_ROUND_MAX: Final = 50
STEPS_PER_ROUND_MIN: Final = 5
"""Without progress, the pause between steps doubles until only this many fit into a round."""
INSTALLED_AT_ONCE_BYTES: Final = 4 * 1_048_576
"""Documents are rebuilt and saved in groups of about this size. Edits wait during a rebuild."""
IMPATIENT_ROUNDS: Final = 60
"""If a vote to forget sessions has stalled, this many rounds pass before we try another.

Such a vote needs every member. We don't try it while a member is disconnected, but a connected one
may be silent too. If we waited for it at each document, compaction could not keep up with a fleet.
"""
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
    def of(cls, keys: KeyStore, names: Collection[str] | None) -> FrontierVotes:
        """Copy all votes from the store, and the frontiers of `names`. None means all documents."""
        table = keys.frontiers
        if names is None:
            frontiers = table.all()
        else:
            found = {name: table.agreed(name) for name in names}
            frontiers = [(name, frontier) for name, frontier in found.items() if frontier]
        retention_s = keys.strategies.settings.retention_s or compaction.RETENTION_S
        return cls(frontiers, table.votes(), retention_s)


_Heads = tuple[bytes, ...]
_Proposals = dict[bytes, _Heads]
"""The heads in each member's newest vote on a document, by the member's public key."""


@dataclass(slots=True)
class _Attempt:
    """The progress towards one document's next frontier."""

    is_joined: bool = False
    """True if we took up the document because of other members' votes."""
    rounds: int = 0
    forgets: bool = False
    """True if our last vote was for an image that forgets sessions."""
    proposed: _Heads | None = None
    considered: tuple[compaction.Due, _Proposals] | None = None
    """What we knew when we last voted in this round."""
    accepted: list[_Heads] = field(default_factory=list)
    """The frontiers that we have accepted in this round."""
    followed: set[bytes] = field(default_factory=set)
    """The members that have proposed these frontiers."""
    digests: dict[tuple[_Heads, bool], bytes] = field(default_factory=dict)
    """The digests of the images that we have computed, keyed by (heads, forgets).

    `forgets` says whether the image leaves out the bookkeeping about old editing sessions.
    """
    image: bytes = b""
    """The image that we computed last. If it wins the vote, we need not compute it again."""

    def start_round(self) -> None:
        """Count a round, and consider all proposals again."""
        self.rounds += 1
        self.digests = {
            (heads, forgets): digest
            for (heads, forgets), digest in self.digests.items()
            if heads in self.accepted
        }
        self.reconsider()

    def reconsider(self) -> None:
        """Let `accept` return the same frontiers again."""
        self.considered = None
        self.accepted.clear()
        self.followed.clear()

    def accept(
        self, document: Document, due: compaction.Due, proposals: _Proposals
    ) -> list[_Heads]:
        """Choose the frontiers to vote for, apart from those already accepted in this round."""
        if self.considered == (due, proposals):
            return []
        is_first = self.considered is None
        self.considered = (due, proposals)
        count_before = len(self.accepted)
        for member, heads in proposals.items():
            # Follow each member only once, so that a liar cannot make us compute many images.
            if member in self.followed or heads in self.accepted:
                continue
            if compaction.is_acceptable(document, due, heads):
                self.followed.add(member)
                self.accepted.append(heads)
        if is_first:
            self._propose(document, due)
        return list(dict.fromkeys(self.accepted[count_before:]))

    def _propose(self, document: Document, due: compaction.Due) -> None:
        if self.proposed is not None and compaction.is_acceptable(document, due, self.proposed):
            self.accepted.append(self.proposed)
        is_stalled = self.rounds > 0 and self.rounds % compaction.STALLED_ROUNDS == 0
        if not self.accepted or is_stalled:
            self.proposed = compaction.proposal(document, due)
            self.accepted.append(self.proposed)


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
    """Runs the rounds and steps of one member."""

    def __init__(
        self,
        documents: MemberDocuments,
        agreed: Callable[[Collection[str] | None], Awaitable[FrontierVotes | None]],
        submit: Callable[[Envelope], None],
        metrics: ReplicaMetrics,
    ) -> None:
        self.turn_s = TURN_S
        self._documents = documents
        self._agreed = agreed
        self._genesis = documents.genesis.hash()
        self._submit = submit
        self._metrics = metrics
        self.check_every_s = documents.limits.frontier_check_s
        self._ages = OperationAges(documents.ages)
        self._attempts: dict[Document, _Attempt] = {}
        self._backlog: deque[Document] = deque()
        self._proposals: dict[Document, _Proposals] = {}
        self._closed: set[str] = set()
        """The documents that must wait for the next round: just compacted, or without an image."""
        self._retention_s = compaction.RETENTION_S
        self._counter = 0
        self._own = Votes(0, ())
        """Our votes in the store."""
        self._in_flight: dict[int, tuple[tuple[str, Frontier], ...]] = {}
        """Our votes that wait for the log, by their request's stamp."""
        self._unsent: list[tuple[str, Frontier]] = []
        self._keeping: set[str] = set()
        """The documents on which a member has voted for an image that forgets no session."""
        self._impatient_rounds = 0
        self._stamp_at_round = 0
        self._turn_end_s = 0.0
        self._fetcher = ImageFetcher(documents.gossip.send_control)
        documents.gossip.on_image(self._fetcher.take)

    async def run(self) -> None:
        """Run a round every few seconds, until cancelled."""
        ages = self._documents.ages
        saved_s = max((_time_s(marks[-1]) for marks in ages.values() if marks), default=0.0)
        began_s = time.monotonic() - saved_s
        while True:
            # The pause is random, so that the members don't all check at the same moment.
            pause_s = self.check_every_s * random.uniform(0.5, 1.5)  # noqa: S311
            await self._step_until(time.monotonic() + pause_s, began_s)
            now_s = time.monotonic() - began_s
            if now_s - saved_s >= SAVE_CLOCK_S and len(self._documents.store):
                saved_s = now_s
                ages[_CLOCK] = ((now_s, b""),)
                await self._documents.writer.keep_ages({_CLOCK: ages[_CLOCK]})
            agreed = await self._agreed(None)
            if agreed is not None:
                await self.round(agreed, now_s)

    async def _step_until(self, round_at_s: float, began_s: float) -> None:
        """Run steps while there is work. Returns when it is time for the next round."""
        pause_s_min = self.check_every_s / STEPS_PER_ROUND_MAX
        pause_s_max = self.check_every_s / STEPS_PER_ROUND_MIN
        pause_s = pause_s_min
        while self._attempts and time.monotonic() + pause_s < round_at_s:
            await asyncio.sleep(pause_s)
            agreed = await self._agreed(self.watched())
            if agreed is not None and await self.step(agreed, time.monotonic() - began_s):
                pause_s = pause_s_min
            else:
                pause_s = min(2 * pause_s, pause_s_max)
        await asyncio.sleep(round_at_s - time.monotonic())

    def watched(self) -> list[str]:
        """The documents whose agreed frontiers the next step needs."""
        upcoming = islice(self._backlog, DOCUMENTS_AT_ONCE)
        names = {document.name for document in (*self._attempts, *self._proposals, *upcoming)}
        return sorted(names - self._closed)

    async def round(self, agreed: FrontierVotes, now_s: float) -> None:
        """Apply the agreed frontiers, and then vote. `now_s` is this member's running time."""
        await self._install(agreed.frontiers)
        self._closed = {name for name, frontier in agreed.frontiers if self._lacks(name, frontier)}
        self._documents.make_room()
        self._read_votes(agreed)
        if self._own.stamp_ms == self._stamp_at_round:
            self._in_flight.clear()  # no vote has arrived for a whole round, so they may be lost
        self._stamp_at_round = self._own.stamp_ms
        self._backlog = deque(await self._scan(now_s))
        earlier = self._attempts
        self._attempts = {}
        self._choose(earlier, now_s)
        self._join(earlier, now_s)
        self._impatient_rounds = max(0, self._impatient_rounds - 1)
        for attempt in self._attempts.values():
            attempt.start_round()
            if attempt.forgets and attempt.rounds > compaction.STALLED_ROUNDS:
                self._impatient_rounds = IMPATIENT_ROUNDS
        await self._vote_on_attempts(now_s)

    async def step(self, agreed: FrontierVotes, now_s: float) -> bool:
        """Go on with the backlog. Returns True if a frontier has won, or we have sent a vote."""
        won = {name for name, frontier in agreed.frontiers if self._lacks(name, frontier)}
        await self._install(agreed.frontiers)
        self._closed |= won
        self._read_votes(agreed)
        counter_before = self._counter
        self._attempts = {
            document: attempt
            for document, attempt in self._attempts.items()
            if self._due(document, now_s) is not None
        }
        self._join({}, now_s)
        self._choose({}, now_s)
        await self._vote_on_attempts(now_s)
        return bool(won) or self._counter > counter_before

    async def _end_turn_if_due(self) -> None:
        # Our turns are as long as those of the edits. If we paused after each image, a busy member
        # would accept edits faster than it compacts them.
        if time.monotonic() >= self._turn_end_s:
            await asyncio.sleep(0)
            self._turn_end_s = time.monotonic() + self.turn_s

    # --- choosing documents ---------------------------------------------------------------------

    async def _scan(self, now_s: float) -> list[Document]:
        """Record the ages of all documents. Returns those that are due, most urgent first."""
        store = self._documents.store
        self._ages.keep(store.names())
        backlog = []
        marked: dict[Document, Marks] = {}
        for document in store:
            if self._due(document, now_s) is not None:
                backlog.append(document)
            marks = self._ages.mark(document, now_s, self._retention_s)
            if marks is not None:
                marked[document] = marks
            await self._end_turn_if_due()
        ages = {document.name: marked[document] for document in marked if self._exists(document)}
        if ages:
            await self._documents.writer.keep_ages(ages)
        return self._documents.quotas.by_urgency(backlog)

    def _exists(self, document: Document) -> bool:
        return self._documents.store.find(document.name) is document

    def _due(self, document: Document, now_s: float, rounds: int = 0) -> compaction.Due | None:
        if not self._exists(document):
            return None
        old = self._ages.count_old(document, now_s, self._retention_s)
        idle_s = self._ages.idle_s(document, now_s)
        if document.name in self._closed:
            return None
        durable = self._documents.writer.count_durable(document)
        used = self._documents.quotas.fullness(document.name)
        return compaction.due(document, old, durable, used, rounds, idle_s)

    def _choose(self, earlier: Mapping[Document, _Attempt], now_s: float) -> None:
        """Take up the most urgent documents. No other member's votes can take their places."""
        count = sum(not attempt.is_joined for attempt in self._attempts.values())
        while self._backlog and count < DOCUMENTS_AT_ONCE:
            document = self._backlog.popleft()
            if document not in self._attempts and self._due(document, now_s) is not None:
                self._attempts[document] = earlier.get(document, _Attempt())
                self._attempts[document].is_joined = False
                count += 1

    def _join(self, earlier: Mapping[Document, _Attempt], now_s: float) -> None:
        """Take up the due documents that are closest to a quorum.

        Members sort their backlogs at different moments, so their own choices may not overlap.
        """
        count = sum(attempt.is_joined for attempt in self._attempts.values())
        voters = Counter({document: len(votes) for document, votes in self._proposals.items()})
        for document, _ in voters.most_common():
            if count >= DOCUMENTS_AT_ONCE:
                return
            if document not in self._attempts and self._due(document, now_s) is not None:
                self._attempts[document] = earlier.get(document, _Attempt())
                self._attempts[document].is_joined = True
                count += 1

    # --- voting ---------------------------------------------------------------------------------

    def _read_votes(self, agreed: FrontierVotes) -> None:
        store = self._documents.store
        self._retention_s = agreed.retention_s
        self._own = agreed.votes.get(self._documents.signer.public_key, Votes(0, ()))
        self._counter = max(self._counter, self._own.stamp_ms)
        self._in_flight = {
            stamp: vote for stamp, vote in self._in_flight.items() if stamp > self._own.stamp_ms
        }
        self._proposals = {}
        self._keeping = set()
        for member, stored in agreed.votes.items():
            for name, frontier in stored.votes:
                if name in store and self._lacks(name, frontier):
                    self._proposals.setdefault(store.find(name), {})[member] = frontier.heads
                    if not frontier.forgets:
                        self._keeping.add(name)

    async def _vote_on_attempts(self, now_s: float) -> None:
        # If the log is slow, only the first documents get a vote. Joining comes first, because it
        # completes quorums. Our own choices get every second turn, or a liar could set the order.
        attempts = self._attempts.items()
        joined = [(document, attempt) for document, attempt in attempts if attempt.is_joined]
        chosen = [(document, attempt) for document, attempt in attempts if not attempt.is_joined]
        turns = filter(None, chain.from_iterable(zip_longest(joined, chosen)))
        for document, attempt in turns:
            if len(self._in_flight) >= REQUESTS_IN_FLIGHT:
                break
            await self._end_turn_if_due()
            rounds_passed = max(0, attempt.rounds - 1)
            due = self._due(document, now_s, rounds_passed)
            if due is None:
                continue
            try:
                await self._vote(document, attempt, due)
            except OperationRefused as error:
                _log.error(
                    "frontier-refused", extra={"document": document.name, "detail": str(error)}
                )
        self._send_batch()

    async def _vote(self, document: Document, attempt: _Attempt, due: compaction.Due) -> None:
        lacks_a_voter = self._documents.misses_a_member or self._impatient_rounds > 0
        is_hopeless = lacks_a_voter or document.name in self._keeping
        if attempt.forgets and is_hopeless:
            attempt.reconsider()
        for heads in attempt.accept(document, due, self._proposals.get(document, {})):
            # Always compute the image ourselves instead of trusting another member's digest. If a
            # liar's image won the vote, it would replace the document's content forever.
            forgets = not is_hopeless and compaction.may_forget(document, heads, attempt.rounds)
            attempt.forgets = forgets
            if (heads, forgets) not in attempt.digests:
                attempt.image = await compute_image(document, heads, forgets=forgets)
                attempt.digests[heads, forgets] = image_digest(attempt.image)
            image = attempt.digests[heads, forgets]
            number = document.compactions + 1
            frontier = Frontier(heads, image, number, document.incarnation, forgets)
            vote = (document.name, frontier)
            if vote not in chain(self._own.votes, *self._in_flight.values()):
                self.send_vote(document.name, frontier)

    def send_vote(self, document: str, frontier: Frontier) -> None:
        """Send a vote to the log, with the next batch. If it is lost, a later round repeats it."""
        self._unsent.append((document, frontier))
        if len(self._unsent) == FRONTIER_BATCH_MAX:
            self._send_batch()

    def _send_batch(self) -> None:
        if not self._unsent:
            return
        votes = tuple(self._unsent)
        self._unsent.clear()
        self._counter += 1
        self._in_flight[self._counter] = votes
        request = FrontierVoteBatch(self._counter, votes)
        self._submit(member_envelope(self._genesis, self._documents.signer, request))

    # --- installing agreed images ---------------------------------------------------------------

    def _lacks(self, name: str, frontier: Frontier) -> bool:
        """True if the frontier is newer than our image of the document."""
        document = self._documents.store.find(name)
        is_same_document = document.incarnation == frontier.incarnation
        return is_same_document and document.compactions < frontier.number

    async def _install(self, frontiers: list[tuple[str, Frontier]]) -> None:
        """Install the images of agreed frontiers. Skips an image that is unavailable."""
        group: dict[Document, bytes] = {}
        size_bytes = 0
        for name, frontier in frontiers:
            await self._end_turn_if_due()
            if not self._lacks(name, frontier):
                continue
            document = self._documents.store.find(name)
            image = await self._obtain(document, frontier)
            if image is not None:
                group[document] = image
                size_bytes += document.size_bytes + len(image)
            is_full = len(group) >= DOCUMENTS_AT_ONCE or size_bytes >= INSTALLED_AT_ONCE_BYTES
            # A failed download takes seconds, and the next may fail too. Don't let the group wait.
            if is_full or image is None:
                await self._adopt(group)
                group = {}
                size_bytes = 0
        await self._adopt(group)

    async def _obtain(self, document: Document, frontier: Frontier) -> bytes | None:
        image = self._attempts.pop(document, _Attempt()).image
        if image_digest(image) == frontier.image:
            return image
        return await self._fetcher.obtain(self._documents.gossip.sources(), document, frontier)

    async def _adopt(self, group: Mapping[Document, bytes]) -> None:
        remaining = [document for document in group if self._exists(document)]
        if not remaining:
            return
        await self._documents.adopt({document.name: group[document] for document in remaining})
        self._metrics.document_collected.inc(len(remaining))
        for document in remaining:
            number = document.compactions
            _log.debug("document-collected", extra={"document": document.name, "number": number})
