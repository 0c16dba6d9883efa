"""Gives the web console the proofs that members of the cluster have lied.

A proof consists of two contradicting statements of one member. The browser gets the signed bytes
and the member's public key, and verifies the signatures itself.
"""

from __future__ import annotations

from msgspec import Struct

from dwcp.wire.chain import EntryHeader, vote_signing_bytes
from dwcp.wire.epoch_chain import signer_name
from dwcp.wire.records import EpochRecord, scope_of
from dwcp_console.monitor import PATIENCE_S, Epochs
from dwcp_runtime.wire.log import DoubleVote, Evidence, Fork


class SignedStatement(Struct, frozen=True, rename="camel"):
    """The exact bytes that a member signed, and the signature."""

    message: bytes
    signature: bytes


class Proof(Struct, frozen=True, rename="camel"):
    """Two contradicting statements of one member. `key` is the public key that verifies them."""

    member: str
    key: bytes
    statements: tuple[SignedStatement, SignedStatement]


async def proofs(cluster: Epochs) -> list[Proof]:
    """Ask the cluster for one valid proof against each member that is known to have lied."""
    # Import this only when needed, because it loads the whole consensus engine.
    from dwcp_replica.diagnostics.evidence import ask_convictions

    genesis = cluster.genesis
    newest = cluster.record
    return [
        Proof(signer_name(liar, newest), liar.identity, statements(genesis, record, proof))
        for proof, record, liar in await ask_convictions(cluster.chain, PATIENCE_S)
    ]


def statements(
    genesis: EpochRecord, record: EpochRecord, proof: Evidence
) -> tuple[SignedStatement, SignedStatement]:
    """The two contradicting statements of a proof."""
    scope = scope_of(genesis, record)

    def proposal(header: EntryHeader) -> SignedStatement:
        return SignedStatement(header.signing_bytes(scope), header.sig)

    match proof:
        case DoubleVote():
            first = vote_signing_bytes(scope, proof.kind, proof.first, proof.first_state)
            second = vote_signing_bytes(scope, proof.kind, proof.second, proof.second_state)
            return (
                SignedStatement(first, proof.first_sig),
                SignedStatement(second, proof.second_sig),
            )
        case Fork():
            return proposal(proof.first), proposal(proof.other[-1])
        case _:
            return proposal(proof.first), proposal(proof.second)
