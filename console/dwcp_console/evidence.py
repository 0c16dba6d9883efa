"""Proofs that members lied, in a form that a browser can check by itself.

A proof consists of two contradicting statements of one member. The browser gets the signed bytes
and the member's key, and verifies the signatures itself.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, Final

import aiohttp
import msgspec
from msgspec import Struct

from dwcp._net.fetch_status import ANSWER_BYTES_MAX
from dwcp._net.http import open_session
from dwcp._net.http_body import read_body
from dwcp.identity import Ed25519Verifier
from dwcp.wire.chain import DoubleVote, Evidence, Fork, Header, vote_signing_bytes
from dwcp.wire.decoders import decoder_of, json_decoder_of
from dwcp.wire.epoch_chain import signer_name
from dwcp.wire.quorum import quorum
from dwcp.wire.records import EpochRecord, Member, scope_of
from dwcp_console.monitor import PATIENCE_S, Epochs

ASK_S_MAX: Final = 3.0
PROOFS_PER_MEMBER_MAX: Final = 64
"""Each proof takes time to check, and a liar can publish thousands of invalid ones."""


class Statement(Struct, frozen=True, rename="camel"):
    """What a member signed: the exact bytes, and its signature."""

    message: bytes
    signature: bytes


class Proof(Struct, frozen=True, rename="camel"):
    """A member and two of its statements. `key` is its public key in the epoch's record."""

    member: str
    key: bytes
    statements: tuple[Statement, Statement]


class _Published(Struct, frozen=True):
    proof: bytes
    record: bytes = b""


_decode_published: Callable[[bytes], list[_Published]] = json_decoder_of(list[_Published])
_decode_proof: Callable[[bytes], Any] = decoder_of(Evidence)


async def proofs(cluster: Epochs) -> list[Proof]:
    """One valid proof for each convicted member."""
    timeout = aiohttp.ClientTimeout(total=ASK_S_MAX)
    async with open_session(timeout=timeout) as http:
        published = await _ask_quorum(http, cluster.record)
    by_key: dict[bytes, Proof] = {}
    for shown in {one for some in published for one in some[:PROOFS_PER_MEMBER_MAX]}:
        proof = _checked(cluster, shown)
        if proof is not None:
            by_key.setdefault(proof.key, proof)
    return sorted(by_key.values(), key=lambda proof: proof.member)


async def _ask_quorum(http: aiohttp.ClientSession, record: EpochRecord) -> list[list[_Published]]:
    """The answers of a quorum, and of the members that follow soon. A frozen one is left out."""
    async with asyncio.TaskGroup() as tasks:
        asked = [tasks.create_task(_ask(http, member)) for member in record.filled]
        pending = set(asked)
        while len(asked) - len(pending) < quorum(len(asked), record.trust):
            _, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
        _, pending = await asyncio.wait(asked, timeout=PATIENCE_S)
        for task in pending:
            task.cancel()
    return [task.result() for task in asked if task not in pending]


async def _ask(http: aiohttp.ClientSession, member: Member) -> list[_Published]:
    try:
        # TLS is not verified: the signatures authenticate a proof
        async with http.get(f"{member.client}/dwcp/v1/evidence", ssl=False) as response:
            return _decode_published(await read_body(response, ANSWER_BYTES_MAX))
    except (aiohttp.ClientError, TimeoutError, msgspec.DecodeError):
        return []


def _checked(cluster: Epochs, shown: _Published) -> Proof | None:
    try:
        proof: Evidence = _decode_proof(shown.proof)
    except msgspec.DecodeError:
        return None
    record = cluster.chain.record_for_proof(proof.first.epoch, shown.record)
    if record is None:
        return None
    # A lying member can publish anything, and must not get an honest one accused.
    number = _liar_of(cluster.genesis, record, proof)
    if number is None:
        return None
    liar = record.members[number]
    name = signer_name(liar, cluster.record)
    return Proof(name, liar.identity, statements(cluster.genesis, record, proof))


def _liar_of(genesis: EpochRecord, record: EpochRecord, proof: Evidence) -> int | None:
    """The number of the member that a proof convicts, or None if the proof is invalid."""
    # Imported late: most gateways never see a proof, and need not load the engine.
    from dwcp_replica.consensus.log.certificates import Membership
    from dwcp_replica.consensus.rules.evidence import proven_liar

    return proven_liar(Membership(record, scope_of(genesis, record), Ed25519Verifier()), proof)


def statements(
    genesis: EpochRecord, record: EpochRecord, proof: Evidence
) -> tuple[Statement, Statement]:
    """The two contradicting statements of a proof."""
    scope = scope_of(genesis, record)

    def proposal(header: Header) -> Statement:
        return Statement(header.signing_bytes(scope), header.sig)

    match proof:
        case DoubleVote():
            first = vote_signing_bytes(scope, proof.kind, proof.first, proof.first_state)
            second = vote_signing_bytes(scope, proof.kind, proof.second, proof.second_state)
            return Statement(first, proof.first_sig), Statement(second, proof.second_sig)
        case Fork():
            return proposal(proof.first), proposal(proof.other[-1])
        case _:
            return proposal(proof.first), proposal(proof.second)
