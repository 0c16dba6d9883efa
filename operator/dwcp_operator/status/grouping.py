"""Joins messages about several members, without repeating what they have in common."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import Final

_MEMBER: Final = "\0"


def listed(names: Sequence[str]) -> str:
    """Names as in "a, b and c"."""
    return f"{', '.join(names[:-1])} and {names[-1]}" if len(names) > 1 else "".join(names)


def grouped(cluster: str, messages: Iterable[str]) -> str:
    """The messages in one text. Those that differ only in their member become "a and b: ...".

    If the rest names the member again, the first one serves as the example.
    """
    groups: dict[str, dict[str, str]] = {}
    for message in messages:
        first = re.search(rf"(?<![\w-]){re.escape(cluster)}-\d+\b", message)
        name = first[0] if first else ""
        common = re.sub(rf"(?<![\w-]){name}\b", _MEMBER, message) if name else message
        groups.setdefault(common, {})[name] = message
    parts: list[str] = []
    for common, by_member in groups.items():
        if len(by_member) == 1:
            parts += by_member.values()
        else:
            rest = re.sub(rf"^{_MEMBER}:? |^(\w+) {_MEMBER}(: )", r"\1\2", common)
            names = sorted(by_member, key=lambda name: (len(name), name))
            example = f"{by_member[names[0]]} (the same for {listed(names[1:])})"
            parts.append(example if _MEMBER in rest else f"{listed(names)}: {rest}")
    return "; ".join(parts)
