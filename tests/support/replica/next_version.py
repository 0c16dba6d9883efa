"""What a later release would change to add a setting."""

from __future__ import annotations

from dwcp.wire.constants import CLUSTER_VERSION


def with_new_setting(source: str) -> str:
    """The source of `wire/records.py` in the next cluster version, which adds `lease_ms_max`."""
    version = CLUSTER_VERSION + 1
    for place, added in {
        "ADDED_IN: Final[dict[str, int]] = {": f'"lease_ms_max": {version}, ',
        "    keep_revisions: Count = 0\n": "    lease_ms_max: Count = 0\n",
    }.items():
        assert source.count(place) == 1, place
        source = source.replace(place, place + added)
    return source


def with_next_version(source: str) -> str:
    """The source of `wire/constants.py` with the next cluster version."""
    place = f"CLUSTER_VERSION: Final = {CLUSTER_VERSION}"
    assert source.count(place) == 1, place
    return source.replace(place, f"{place} + 1")
