"""A restore without a manifest brings back each setting, or says that it cannot."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import asdict, replace

from dwcp.wire.records import Settings
from dwcp_operator.backups.restored_spec import NOT_IN_A_BACKUP, missing_settings, spec_of
from dwcp_operator.resource.applicability import FIELDS, KUBERNETES_ONLY
from dwcp_operator.resource.cluster import ClusterSpec
from support.store.driver import GENESIS
from support.store.sites import with_sites

EXAMPLES: list[dict[str, Any]] = [
    {},
    *({"compaction": {"age": age}} for age in ("0s", "90s", "999999m", "999999h")),
    {"compaction": {"revisions": 1000}},
    {"quota": "8Gi", "logRetention": "2Ti", "storage": {"size": "3Ti"}},
    {"logRetention": "256Mi"},
    {"mode": "Hybrid", "requestTimeout": "700ms"},
    {"modes": {"roundTripLowMs": 2, "roundTripHighMs": 30, "bandwidthMbps": 50}},
    {"trust": "Crash", "replicas": 3},
    {"trust": "Crash", "replicas": 3, "mode": "Hybrid"},
    {"machine": {"name": "bank:Bank", "version": 2}, "appendOnly": ["invoices/"]},
]


@pytest.mark.parametrize("fields", EXAMPLES, ids=str)
def test_the_settings_come_back(fields: dict[str, Any]) -> None:
    old = ClusterSpec.model_validate(fields)
    members = GENESIS.members[: old.replicas]
    encoded = old.settings.encoded()
    new = spec_of(replace(GENESIS, trust=old.trust, members=members, encoded_settings=encoded))
    assert (new.trust, new.replicas, new.settings) == (old.trust, old.replicas, old.settings)


def test_each_setting_has_an_example() -> None:
    settings = [asdict(ClusterSpec.model_validate(fields).settings) for fields in EXAMPLES]
    names = Settings.__struct_fields__
    unvaried = [name for name in names if len({values[name] for values in settings}) == 1]
    assert unvaried == ["checkpoint_interval"], "only this one is not in a manifest"


def test_each_field_comes_back_or_is_named() -> None:
    restored = {"clients", "documents"}.union(*EXAMPLES)  # documents' settings are in the state
    unwanted = {"bootstrap", "hibernate", "site", "policy"}
    for field in ClusterSpec.model_fields.values():
        if KUBERNETES_ONLY not in FIELDS[f"spec.{field.alias}"]:
            assert field.alias in {*restored, *unwanted, *NOT_IN_A_BACKUP}


def test_a_backup_of_sites_lacks_what_each_site_sets() -> None:
    assert "spec.logRetention" in missing_settings(with_sites(GENESIS))
    assert "spec.logRetention" not in missing_settings(GENESIS)
