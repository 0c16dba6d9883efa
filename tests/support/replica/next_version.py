"""What a later release would change in `wire/records.py` to add a setting."""

from __future__ import annotations

from dwcp.wire.records import CLUSTER_VERSION


def with_new_setting(source: str) -> str:
    """The module's source with the next cluster version, which adds `lease_ms_max`."""
    version = CLUSTER_VERSION + 1
    for place, added in {
        f"CLUSTER_VERSION: Final = {CLUSTER_VERSION}": " + 1",
        "ADDED_IN: Final[dict[str, int]] = {": f'"lease_ms_max": {version}, ',
        "    keep_revisions: Count = 0\n": "    lease_ms_max: Count = 0\n",
    }.items():
        assert source.count(place) == 1, place
        source = source.replace(place, place + added)
    return source
