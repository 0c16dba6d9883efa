"""A site that has only its key recognizes its own cluster."""

from __future__ import annotations

from msgspec.structs import replace

from dwcp.identity import Ed25519Verifier
from dwcp.wire.epoch_chain import RecordChain
from dwcp.wire.records import EpochRecord
from dwcp.wire.signing import ZERO_HASH
from dwcp.wire.sites import founding_record, sites_of
from dwcp_operator.local.site_recovery import has_signed
from support.client.members import signer
from support.replica.site_keys import sites_genesis


def genesis_signed_by(name: str) -> EpochRecord:
    sites = sites_of(sites_genesis())
    assert sites is not None
    of_paris, *others = sites.lists
    return founding_record(
        "test", sites.policy, [of_paris.signed(ZERO_HASH, signer(name)), *others]
    )


def paris_accepts(genesis: EpochRecord) -> bool:
    return has_signed(RecordChain(genesis, Ed25519Verifier()), signer("paris").public_key)


def test_a_copied_line_proves_nothing() -> None:
    assert paris_accepts(genesis_signed_by("paris"))
    assert not paris_accepts(genesis_signed_by("ohio"))


def test_a_copied_list_proves_nothing_without_its_members() -> None:
    genuine = genesis_signed_by("paris")
    assert not paris_accepts(replace(genuine, members=genuine.members[1:]))
