"""Puts changes of the settings and of the policy into words, for the status and the audit."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import msgspec

from dwcp.wire.records import Settings, decode_settings, settings_problem
from dwcp.wire.sites import Policy
from dwcp_runtime.wire.volume import MIB


def setting_changes(before: Settings, after: Settings) -> Iterator[str]:
    """What differs between the settings of two epochs, one phrase each."""
    for name, value in msgspec.structs.asdict(after).items():
        if name not in ("modes", "append_only") and value != getattr(before, name):
            yield _phrase(name, value)
    for prefix in sorted({*before.append_only} ^ {*after.append_only}):
        yield f"{'with' if prefix in after.append_only else 'without'} append-only {prefix!r}"
    old = before.modes
    new = after.modes
    if (old.detect, old.first) != (new.detect, new.first):
        yield f"mode {'Auto' if new.detect else new.first}"
    elif old != new:
        yield "other thresholds for mode Auto"


def _phrase(name: str, value: Any) -> str:
    """Such as "request timeout 700 ms". The name of a setting ends with its unit."""
    if name == "machine":
        return f"machine {value.name} version {value.version}" if value else "no machine"
    if name == "keep_all":
        return "compaction only by clients" if value else "automatic compaction"
    if name in ("keep_ms", "keep_revisions") and not value:
        return f"no compaction by {'age' if name == 'keep_ms' else 'revisions'}"
    words = name.replace("keep_", "history_").replace("_", " ")
    what, _, unit = words.rpartition(" ")
    if unit == "bytes":
        return f"{what} {value / MIB:g} MiB"
    return f"{what} {value} {unit}" if unit in ("ms", "revisions") else f"{words} {value}"


def differences(old: Policy, new: Policy) -> Iterator[str]:
    """What `new` has instead of `old`, one phrase each."""
    for site in new.sites:
        if (before := old.site(site.name)) is None:
            yield f"with {site.name}"
            continue
        if site.key != before.key:
            yield f"key of {site.name} {site.key.hex()}"
        if site.address != before.address:
            yield f"{site.name} at {site.address}"
        if site.members != before.members:
            yield f"{site.members} members at {site.name}"
    yield from (f"without {site.name}" for site in old.sites if new.site(site.name) is None)
    for one in new.prefixes:
        if one not in old.prefixes:
            writers = ", ".join(one.write) or "nobody"
            yield f"prefix {one.prefix!r} with {one.quota_bytes / 1024**2:g} MiB for {writers}"
    kept = {one.prefix for one in new.prefixes}
    yield from (f"without prefix {one.prefix!r}" for one in old.prefixes if one.prefix not in kept)
    yield from (phrase for phrase in _settings(new) if phrase not in _settings(old))
    # Another site can send any bytes, or have newer code.
    both = old.encoded_settings, new.encoded_settings
    if any(map(settings_problem, both)):
        yield "settings that this version of DWCP does not know"
    else:
        yield from setting_changes(*map(decode_settings, both))


def _settings(policy: Policy) -> tuple[str, ...]:
    return (
        f"allowVeto {str(policy.allow_veto).lower()}",
        f"allowDominantSite {str(policy.allow_dominant_site).lower()}",
        f"founder {policy.founder or 'absent'}",
        f"origin {policy.origin.hex() if policy.origin else 'absent'}",
    )
