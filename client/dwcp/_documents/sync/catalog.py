"""Finds out what the log says about a document, and about the conflict strategies.

A client reads the log, as it does for keys. A device may not, and asks the members instead.
"""

import asyncio
import secrets
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

import msgspec

from dwcp import errors
from dwcp._documents.sync.hooks import Hooks
from dwcp._documents.sync.member_connections import MemberConnections
from dwcp._session.confirmations import Confirmations
from dwcp_protocol.messages.decoders import decoder_of
from dwcp_protocol.messages.documents.devices import (
    DEVICES_VERSION,
    QUERY_NONCE_BYTES,
    DeviceAnswer,
    DeviceQuery,
    DocumentGetRequest,
    DocumentInfo,
)
from dwcp_protocol.messages.documents.frontiers import FrontierGetRequest, FrontierResponse
from dwcp_protocol.messages.documents.gossip import encode_gossip
from dwcp_protocol.messages.documents.names import DocumentCreateRequest
from dwcp_protocol.messages.documents.strategies import (
    DocumentSettings,
    StrategiesGetRequest,
    StrategiesResponse,
    StrategyRule,
)
from dwcp_protocol.messages.quorum import agreed_values

_decode_info: Callable[[bytes], DocumentInfo] = decoder_of(DocumentInfo)
_decode_settings: Callable[[bytes], DocumentSettings] = decoder_of(DocumentSettings)


class Known(NamedTuple):
    """What we know of a document already. An answer must not be older."""

    incarnation: int = 0
    compactions: int = 0


class Catalog(Protocol):
    """Both methods raise DWCPError."""

    async def document(
        self, name: str, known: Known, timeout_ms: int, *, create: bool
    ) -> DocumentInfo:
        """Look up a document. With `create`, also ask for it to be created if it is missing."""
        ...

    async def rules(self, timeout_ms: int) -> tuple[StrategyRule, ...]:
        """Look up the rules of the conflict strategies."""
        ...


class LogCatalog:
    """A client's catalog. Reads of the log are never outdated."""

    def __init__(self, hooks: Hooks) -> None:
        self._hooks = hooks

    async def document(
        self, name: str, known: Known, timeout_ms: int, *, create: bool
    ) -> DocumentInfo:
        """See `Catalog`."""
        del known
        # Old stored data keeps its cluster version until every member has run for a while.
        has_devices = self._hooks.checker.records.current.version >= DEVICES_VERSION
        if create or not has_devices:
            request = DocumentCreateRequest(name) if create else FrontierGetRequest(name)
            _, response = await self._hooks.ask(request, FrontierResponse, timeout_ms)
            # If a device's operations arrive, we ask again. An image would not make us do that.
            has_image = response.frontier is not None and response.frontier.number > 0
            if not (has_devices and has_image):
                return DocumentInfo(response.frontier)
        _, info = await self._hooks.ask(DocumentGetRequest(name), DocumentInfo, timeout_ms)
        return info

    async def rules(self, timeout_ms: int) -> tuple[StrategyRule, ...]:
        """See `Catalog`."""
        _, agreed = await self._hooks.ask(StrategiesGetRequest(), StrategiesResponse, timeout_ms)
        return agreed.settings.rules


@dataclass(slots=True)
class _Question:
    known: Known
    agreed: asyncio.Future[bytes]
    contents: dict[int, bytes] = field(default_factory=dict)
    """The usable answers, by member."""


class DeviceCatalog:
    """A device's catalog. It believes d+1 equal answers, of which at least one is honest.

    That honest member may lag. So we ignore an answer that is older than what we know. Otherwise a
    new document could look deleted, and we would drop its edits. Like a client, we believe nobody
    until a quorum has confirmed that we know the current members.
    """

    def __init__(self, hooks: Hooks, members: MemberConnections) -> None:
        self._hooks = hooks
        self._members = members
        self._questions: dict[DeviceQuery, _Question] = {}
        self._confirmations = Confirmations(hooks.checker)

    async def document(
        self, name: str, known: Known, timeout_ms: int, *, create: bool
    ) -> DocumentInfo:
        """See `Catalog`. The members create a device's documents whenever it asks for something."""
        del create
        return _decode_info(await self._ask(name, known, timeout_ms))

    async def rules(self, timeout_ms: int) -> tuple[StrategyRule, ...]:
        """See `Catalog`."""
        return _decode_settings(await self._ask("", Known(), timeout_ms)).rules

    @property
    def is_confirmed(self) -> bool:
        """True if a quorum has confirmed that we know the current members."""
        return not self._confirmations.missing

    def disconnected(self, member: int) -> None:
        """Note that a member's connection has ended."""
        self._confirmations.disconnected(member)

    def connected(self, member: int) -> None:
        """Put the open questions to a member that has just connected."""
        self._confirmations.named_epoch(member, self._members.epoch_of(member))
        for query in self._questions:
            self._members.send(member, encode_gossip(query))

    def take(self, member: int, answer: DeviceAnswer) -> None:
        """Count a member's answer."""
        question = self._questions.get(answer.query)
        if question is None or question.agreed.done() or not _is_current(answer, question.known):
            return
        checker = self._hooks.checker
        signed = answer.signing_bytes(self._hooks.genesis.hash())
        if not self._hooks.verifier.verify(checker.peers[member].identity, signed, answer.sig):
            return
        question.contents[member] = answer.content
        self._decide(question)

    def recount(self) -> None:
        """Count the answers again, because a new record may have confirmed the members."""
        for question in self._questions.values():
            self._decide(question)

    def _decide(self, question: _Question) -> None:
        if question.agreed.done() or not self.is_confirmed:
            return
        checker = self._hooks.checker
        contents = checker.counted(question.contents).values()
        if agreed := agreed_values(contents, checker.faulty_max):
            question.agreed.set_result(agreed[0])

    async def _ask(self, document: str, known: Known, timeout_ms: int) -> bytes:
        query = DeviceQuery(secrets.token_bytes(QUERY_NONCE_BYTES), document)
        question = _Question(known, asyncio.get_running_loop().create_future())
        self._questions[query] = question
        try:
            for member in self._members.connected():
                self._members.send(member, encode_gossip(query))
            async with asyncio.timeout(timeout_ms / 1000):
                return await question.agreed
        except TimeoutError:
            raise errors.TimedOut("too few members have answered") from None
        finally:
            del self._questions[query]


def _is_current(answer: DeviceAnswer, known: Known) -> bool:
    if not answer.query.document:
        return True
    try:
        frontier = _decode_info(answer.content).frontier
    except msgspec.DecodeError:
        return False
    if frontier is None:
        return answer.incarnation >= known.incarnation
    return (frontier.incarnation, frontier.number) >= known
