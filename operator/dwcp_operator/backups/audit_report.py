"""What `dwcp audit` shows: the rows of the trail, and between them changes of the configuration.

Those are the differences between epoch records. A chain has every record that changed something, so
they are complete since the genesis. The trail adds their time and revision, while it has them.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import pairwise
from typing import Any, Final

from msgspec.structs import replace

from dwcp.rights import rights_text
from dwcp.wire.audit import ATTEMPTS, CHANGES, OK, Request, TrailChange
from dwcp.wire.records import ClientIdentity, EpochRecord, Member
from dwcp.wire.sites import rights_in, sites_of
from dwcp_operator.backups.audit import Audit
from dwcp_operator.backups.catalog import time_text
from dwcp_operator.plan.differences import differences, setting_changes
from dwcp_runtime.wire.log import WALL_MS_MAX

Fields = dict[str, Any]
COLUMNS: Final = ("revision", "time", "site", "client", "user", "operation", "key", "outcome")
"""Every row has these fields, and `index`."""


@dataclass(frozen=True, slots=True)
class Filter:
    """Which rows to show. They must match all fields that are not None."""

    key: bytes | None = None
    prefix: bytes | None = None
    client: str | None = None
    from_revision: int | None = None
    to_revision: int | None = None

    def takes(self, client: str, change: TrailChange) -> bool:
        """True for a row to show. One about a range matches all keys in that range."""
        key, prefix = self.key, self.prefix
        return (
            self.client in (None, client)
            and (self.from_revision is None or change.revision >= self.from_revision)
            and (self.to_revision is None or 0 < change.revision <= self.to_revision)
            and (key is None or change.key == key or _spans(change, key))
            and (prefix is None or change.key.startswith(prefix) or _spans(change, prefix))
        )


def _spans(change: TrailChange, key: bytes) -> bool:
    return change.key <= key and (key < change.range_end or change.range_end == b"\0")


def summary(audit: Audit) -> Fields:
    """What the rows cover, and what is not proven."""

    def ranges(kind: int, site: str | None = None) -> list[Fields]:
        return [{"after": a.revision, "upTo": b.revision} for a, b in audit.covered(kind, site)]

    chain = audit.records
    names = {one.site for sites in map(sites_of, chain.records) if sites for one in sites.lists}
    fields: Fields = {"operation": "covered", "genesis": chain.genesis.hash().hex()}
    fields |= {"changes": ranges(CHANGES), "attempts": ranges(ATTEMPTS)}
    fields["changesBySite"] = {site: ranges(CHANGES, site) for site in sorted(names)}
    epoch, warnings = chain.current.epoch, list(audit.doubts())
    return fields | {"epoch": epoch, "claims": ["time", "user"], "warnings": warnings}


def rows(audit: Audit, wanted: Filter) -> Iterator[Fields]:
    """The wanted rows, oldest first."""
    records = audit.records.records
    # A rule that the cluster had from the start gets a row too: auditors ask since when it holds.
    no_rule = replace(records[0].settings, append_only=()).encoded()
    steps, revision = deque(pairwise((replace(records[0], encoded_settings=no_rule), *records))), 0
    switched_ms: dict[int, int] = {}

    def configuration(old: EpochRecord, new: EpochRecord) -> Iterator[Fields]:
        wall_ms = switched_ms.pop(new.epoch, None)
        at_revision = 0 if wall_ms is None else revision
        request = Request(new.start_index, 0, new.epoch, wall_ms or 0)
        for operation, phrases in _differences(old, new).items():
            change = TrailChange(at_revision, operation, detail="; ".join(phrases))
            if phrases and wanted.takes("", change):
                more = {"epoch": new.epoch, "approvers": tuple(_approvers(old, new))}
                yield _fields(request, change) | more

    for request, change in audit.rows():
        while steps and steps[0][1].epoch <= request.epoch:
            yield from configuration(*steps.popleft())
        revision = change.revision
        if change.operation == "switch":
            switched_ms = {request.epoch + 1: request.wall_ms}
        elif wanted.takes(request.client, change):
            yield _fields(request, change)
    for step in steps:
        yield from configuration(*step)


def _fields(request: Request, change: TrailChange) -> Fields:
    fields: Fields = {
        "revision": change.revision or None,
        "time": _time(request.wall_ms),
        "site": request.site or None,
        "client": request.client or None,
        "user": _text(change.user),
        "operation": change.operation,
        "key": _text(change.key),
        "outcome": change.outcome,
        "index": request.index,
    }
    if change.range_end:
        count = change.count if change.outcome == OK else 0
        fields |= {"rangeEnd": _text(change.range_end), "count": count}
    if change.lease:
        fields["lease"] = f"{change.lease % 2**64:016x}"
    if change.owner:
        fields["owner"] = _text(change.owner)
    if change.detail:
        fields["detail"] = change.detail
    return fields


@lru_cache(maxsize=1)
def _time(wall_ms: int) -> str | None:
    return time_text(wall_ms / 1000) if 0 < wall_ms <= WALL_MS_MAX else None


def _text(data: bytes) -> str | None:
    """Different bytes never get the same text."""
    return data.replace(b"\\", b"\\\\").decode(errors="backslashreplace") if data else None


def _differences(old: EpochRecord, new: EpochRecord) -> dict[str, list[str]]:
    """What has changed from one record to the next: phrases, by the operation to show."""
    before, after = sites_of(old), sites_of(new)
    policy = []
    if after and not (before and before.policy == after.policy):
        # The settings have their own row.
        base = before.policy if before else replace(after.policy, sites=(), prefixes=())
        base = replace(base, encoded_settings=after.policy.encoded_settings)
        policy = [f"version {after.policy.version}", *differences(base, after.policy)]
    old_rights = _rights(old)
    return {
        "policy": policy,
        "admin_key": [f"key {new.admin.hex()}"] if old.admin != new.admin and not after else [],
        "members": _changed(old.members, new.members),
        "clients": _changed(_names_and_keys(old), _names_and_keys(new)),
        "rights": [phrase for phrase in _rights(new) if phrase not in old_rights],
        "settings": list(setting_changes(old.settings, new.settings)),
    }


def _changed(
    old: Sequence[Member | ClientIdentity], new: Sequence[Member | ClientIdentity]
) -> list[str]:
    before, after = {one.name for one in old}, {one.name for one in new}
    added = (one.name for one in new if one not in old)
    phrases = [f"{'changed' if name in before else 'with'} {name}" for name in added]
    return phrases + [f"without {name}" for name in sorted(before - after)]


def _names_and_keys(record: EpochRecord) -> list[ClientIdentity]:
    """The clients without their rights, so that new rights don't look like a new key."""
    return [ClientIdentity(client.name, client.key) for client in record.clients]


def _rights(record: EpochRecord) -> list[str]:
    """What each client may do, one phrase each."""
    rights = rights_in(record)
    return [f"{client.name} may {rights_text(rights[client.key])}" for client in record.clients]


def _approvers(old: EpochRecord, new: EpochRecord) -> list[str]:
    """Who has signed the order. Honest members certify a record only after checking that."""
    before, after = sites_of(old), sites_of(new)
    if before is None or after is None:
        return ["the admin"]  # no site can have this name
    if before.policy != after.policy:
        return sorted({approval.site for approval in after.approvals})
    return [one.site for one in after.lists if one not in before.lists]
