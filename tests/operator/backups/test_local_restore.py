"""Without a manifest, a restored cluster follows the backup's last epoch record."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from dwcp.wire.records import ModePolicy
from dwcp_operator.backups.local_restore import spec_of
from support.store.driver import GENESIS


@pytest.mark.parametrize("quota_mib", [64, 256, 8192])
@pytest.mark.parametrize(("trust", "count"), [("Byzantine", 4), ("Crash", 3)])
def test_the_spec_follows_the_record(trust: str, count: int, quota_mib: int) -> None:
    modes = ModePolicy(first="Internet" if trust == "Byzantine" else "Datacenter")
    parameters = replace(GENESIS.parameters, quota_bytes=quota_mib << 20, modes=modes)
    record = replace(GENESIS, trust=trust, members=GENESIS.members[:count], parameters=parameters)
    spec = spec_of(record)
    assert (spec.trust, spec.replicas, spec.quota_bytes) == (trust, count, quota_mib << 20)
    assert set(spec.clients) == {client.name for client in record.clients}
    assert trust == "Crash" or spec.mode == "Internet"
