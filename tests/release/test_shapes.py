"""The types that are sent or stored keep their shape. A later cluster version only adds."""

import subprocess
from typing import get_args

import pytest

from dwcp_protocol.messages import operations, records
from dwcp_protocol.messages.constants import CLUSTER_VERSION
from support import compatibility, shapes
from support.compatibility import parse
from support.freeze import FROZEN

FIRST = shapes.file_of(2).read_text()
LAST_OF_PUT = "    ignore_lease: Bool = False\n"
LAST_OF_IDENTITY = "    version_proof: Bytes(min_length=64, max_length=64) | None = None\n"
SESSION = "    session: Int(ge=0, le=9223372036854775807)\n"
SEQUENCE = "    sequence: Int(ge=0, le=9223372036854775807)\n"
OPTIONAL_FIELD = "    is_urgent: Bool = False\n"
# Versions 1 and 2 recorded this path, but no client or member has ever called it.
NEVER_USED = "path /dwcp/v1/docs/operations\n"


def breaks_after(old: str, new: str, *, is_later_version: bool = True) -> str:
    assert old in FIRST
    changed = parse(FIRST.replace(old, new))
    return "\n".join(compatibility.breaks(parse(FIRST), changed, is_later_version=is_later_version))


def test_no_frozen_format_is_broken() -> None:
    found = "\n".join(shapes.breaks(FROZEN))
    assert not found, f"older code would fail: see docs/design/versions.md\n{found}"


def test_messages_and_records_have_their_recorded_shapes() -> None:
    assert shapes.file_of(CLUSTER_VERSION).exists(), "this version is new: run make record"
    differences = "\n".join(shapes.differences())
    assert not differences, f"run make record PARTS=shapes\n{differences}"


@pytest.mark.slow
@pytest.mark.parametrize("cluster_version", FROZEN)
def test_editing_a_frozen_file_hides_nothing(cluster_version: int) -> None:
    original = f"{FROZEN[cluster_version]}:./{shapes.file_of(cluster_version).name}"
    recorded = subprocess.check_output(["git", "show", original], cwd=shapes.FOLDER, text=True)
    assert shapes.breaks_in(cluster_version, recorded.replace(NEVER_USED, "")) == []


@pytest.mark.parametrize("cluster_version", range(1, CLUSTER_VERSION + 1))
def test_each_setting_names_the_version_that_added_it(cluster_version: int) -> None:
    recorded = parse(shapes.file_of(cluster_version).read_text()).structs["Settings"]
    names = records.Settings.__struct_fields__
    allowed = {name for name in names if records.ADDED_IN.get(name, 1) <= cluster_version}
    assert allowed == {field.name for field in recorded.fields}, "correct ADDED_IN in records.py"


@pytest.mark.parametrize("cluster_version", range(1, CLUSTER_VERSION + 1))
def test_each_operation_names_the_version_that_added_it(cluster_version: int) -> None:
    recorded = parse(shapes.file_of(cluster_version).read_text()).unions
    for union in ("Operation", "KeyOperation"):
        kinds = get_args(getattr(operations, union))
        allowed = [kind for kind in kinds if operations.ADDED_IN.get(kind, 1) <= cluster_version]
        names = {kind.__name__ for kind in allowed}
        assert names == recorded[union], "correct ADDED_IN in operations.py"


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        (LAST_OF_PUT, LAST_OF_PUT + OPTIONAL_FIELD, "PutRequest cannot get the field is_urgent"),
        (LAST_OF_PUT, "", "PutRequest has lost a field"),
        (LAST_OF_PUT, LAST_OF_PUT.replace("False", "True"), "ignore_lease has another default"),
        (LAST_OF_IDENTITY, LAST_OF_IDENTITY + "    age: Int\n", "Identity.age needs a default"),
        (LAST_OF_IDENTITY, "    version: Int(ge=1) = 1\n", "Identity has lost a field"),
        (SESSION + SEQUENCE, SEQUENCE + SESSION, "EnvelopeBody.sequence has moved"),
        ("max_length=4096", "max_length=8192", "encoded_settings was Bytes(max_length=4096)"),
        ("tag=put)", "tag=write)", "PutRequest had the options"),
        ("RangeRequest | TxnRequest)", "RangeRequest | TxnRequest | Zap)", "TxnRequest.success"),
        ("    | FetchState\n", "", "no longer includes FetchState"),
        ("FetchState", "GetState", "FetchState is gone"),
        ("f64bdf018c874fa0 SiteMember", "0 SiteMember", "SiteMember.claim gives other bytes"),
        ("file admin.key\n", "", "relies on the file admin.key"),
    ],
)
def test_a_later_version_cannot_change_an_old_format(old: str, new: str, expected: str) -> None:
    assert expected in breaks_after(old, new)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("    | FetchState\n", "    | FetchState\n    | FetchMore\n"),
        ("=AccountsGetRequest |", "=AbortRequest | AccountsGetRequest |"),
        ("\nSettings()\n", "\nSettings()\n" + OPTIONAL_FIELD),
    ],
)
def test_only_a_later_version_adds_messages_operations_and_settings(old: str, new: str) -> None:
    assert not breaks_after(old, new)
    assert breaks_after(old, new, is_later_version=False)


def test_renames_and_skipped_fields_need_no_new_version() -> None:
    changes = {
        "ignore_lease": "keeps_lease",
        "SiteMember.claim": "SiteMember.signing_bytes",
        LAST_OF_IDENTITY: LAST_OF_IDENTITY + OPTIONAL_FIELD,
    }
    for old, new in changes.items():
        assert not breaks_after(old, new, is_later_version=False)
