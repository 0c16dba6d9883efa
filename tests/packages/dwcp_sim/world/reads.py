"""Answers requests, fast reads and watches for a simulated member. A liar can change all three."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import msgspec

from dwcp.wire.envelope import Reply, reply_signing_bytes
from dwcp.wire.operations import PageRequest, RangeRequest
from dwcp.wire.query import Query, QueryReply, Read, decode_query_body, query_reply_signing_bytes
from dwcp.wire.shared_replies import sign_together
from dwcp.wire.watch import LAST, Page, Pull, encode_events, hashed_events, page_signing_bytes
from dwcp_replica.consensus.coverage import sometimes
from dwcp_replica.store.kv.watch_events import needs_answer, read_page
from dwcp_replica.store.store import Outcome
from dwcp_sim.world.host import Host
from dwcp_sim.world.limits import SMALL_RESULTS_BYTES

PAGE_BYTES_MAX: Final = 1024
PAGE_EVENTS_MAX: Final = 8


def _honest_or_false_reply(host: Host, query: Query) -> QueryReply:
    operations = decode_query_body(query.body).operations
    reply = _read(host, query, operations)
    if host.liar is None:
        return reply
    lag_max = min(host.store.revision - 1, 3)
    old_revision = max(host.store.revision - host.world.now_ms % (lag_max + 1), 1)
    old_reads = tuple(
        msgspec.structs.replace(operation, revision=old_revision)
        for operation in operations
        if isinstance(operation, RangeRequest | PageRequest)
    )
    older = msgspec.structs.replace(_read(host, query, old_reads), revision=old_revision)
    return host.liar.query_reply(reply, older)


def _read(host: Host, query: Query, operations: tuple[Read, ...]) -> QueryReply:
    revision, results = host.store.read(query.client, operations)
    index = host.store.applied_index
    epoch = host.record.epoch
    number = host.number or 0
    basis = host.store.basis if query.wants_basis else b""
    return QueryReply(
        query.digest(), index, revision, results, epoch, host.view, number, bytes(64), basis=basis
    )


class MemberReads:
    """The answers to one member's clients. Only the latest pull of each client waits."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._waiting: dict[bytes, tuple[Pull, Callable[[bytes, Page], None]]] = {}
        self.on_signed: Callable[[Host, Reply | QueryReply], None] = lambda _host, _reply: None

    def reply_with(self, outcome: Outcome) -> Reply:
        """Create the signed answer to an executed request. A large one has no basis."""
        host = self._host
        reply = Reply(
            request=outcome.request,
            index=outcome.index,
            revision=outcome.revision,
            results=outcome.results,
            epoch=host.record.epoch,
            view=host.view,
            member=host.number or 0,
            sig=bytes(64),
        )
        if host.liar is not None:
            reply = host.liar.reply(reply)
        if outcome.basis and len(reply.results) <= SMALL_RESULTS_BYTES:
            (reply,) = sign_together(host.scope, host.signer, [reply], [b""], [outcome.basis])
        else:
            sig = host.signer.sign(reply_signing_bytes(host.scope, reply))
            reply = msgspec.structs.replace(reply, sig=sig)
        self.on_signed(host, reply)
        return reply

    def reply_to(self, query: Query) -> QueryReply:
        """Create a signed answer. A liar can also choose an older one."""
        host = self._host
        reply = _honest_or_false_reply(host, query)
        sig = host.signer.sign(query_reply_signing_bytes(host.scope, reply))
        if len(reply.results) > SMALL_RESULTS_BYTES and (query.hash_only or not host.sends_data):
            reply = reply.without_results()
        reply = msgspec.structs.replace(reply, sig=sig)
        self.on_signed(host, reply)
        return reply

    def ask(self, client: bytes, pull: Pull, answer: Callable[[bytes, Page], None]) -> None:
        """A client's pull arrives."""
        if self._host.up:
            self._waiting[client] = (pull, answer)
            self.answer_pulls()

    def clear(self) -> None:
        """All connections are lost."""
        self._waiting.clear()

    def answer_pulls(self) -> None:
        """Answer the pulls for which there are new events."""
        host = self._host
        if host.store.is_fetching_state or host.number is None:
            return
        for client, (pull, answer) in list(self._waiting.items()):
            keys = host.store.key_store.keys
            found = read_page(keys, pull, bytes_max=PAGE_BYTES_MAX, events_max=PAGE_EVENTS_MAX)
            if not needs_answer(pull, found) or not (pull.hash_only or host.sends_data):
                continue
            _, event_number = found.upto
            if event_number < LAST and not found.compact_revision:
                sometimes("a watch was answered in several pages")
            del self._waiting[client]
            events = found.events
            if pull.hash_only:
                events = hashed_events(events)
            elif host.liar is not None:
                events = host.liar.events(events)
            page = Page(
                pull.digest(),
                found.upto,
                encode_events(events),
                found.compact_revision,
                host.record.epoch,
                host.number,
                bytes(64),
            )
            sig = host.signer.sign(page_signing_bytes(host.scope, page))
            signed = msgspec.structs.replace(page, sig=sig)
            host.world.deliver((host.name, "client"), 200, answer, host.identity, signed)
