"""Proofs that members lied, in a form that a browser can check by itself.

A proof consists of two contradicting statements of one member. The browser gets the signed bytes
and the member's key, and verifies the signatures itself.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import msgspec
from msgspec import Struct

from dwcp._net.http import open_session
from dwcp._net.member_client import MemberClient, ask_all, clients_of, is_quorum
from dwcp.identity import Ed25519Verifier
from dwcp.wire.chain import DoubleVote, Evidence, Fork, Header, vote_signing_bytes
from dwcp.wire.decoders import canonical_decoder_of
from dwcp.wire.epoch_chain import signer_name
from dwcp.wire.records import EpochRecord, scope_of
from dwcp.wire.status import EvidenceView
from dwcp_console.monitor import PATIENCE_S, Epochs


class Statement(Struct, frozen=True, rename="camel"):
    """What a member signed: the exact bytes, and its signature."""

    message: bytes
    signature: bytes


class Proof(Struct, frozen=True, rename="camel"):
    """A member and two of its statements. `key` is its public key in the epoch's record."""

    member: str
    key: bytes
    statements: tuple[Statement, Statement]


_decode_proof: Callable[[bytes], Any] = canonical_decoder_of(Evidence)


async def proofs(cluster: Epochs) -> list[Proof]:
    """One valid proof for each convicted member."""
    async with open_session() as http:
        clients, enough = (
            clients_of(http, cluster.record.members),
            partial(is_quorum, cluster.record),
        )
        published, _ = await ask_all(clients, MemberClient.evidence, enough, PATIENCE_S)
    by_key: dict[bytes, Proof] = {}
    for shown in {one for some in published.values() for one in some}:
        proof = _checked(cluster, shown)
        if proof is not None:
            by_key.setdefault(proof.key, proof)
    return sorted(by_key.values(), key=lambda proof: proof.member)


def _checked(cluster: Epochs, shown: EvidenceView) -> Proof | None:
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
