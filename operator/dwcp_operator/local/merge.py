"""Merges a manifest into a cluster's spec, and describes what that changes.

Commands such as `dwcp scale` and `dwcp admin client add` change the spec, but not the user's file.
So only what the user has changed in the file since it was last applied counts, as in a three-way
merge of text. All specs here are trees with their defaults filled in.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

Tree = dict[str, Any]


def merged(applied: Tree, current: Tree, wanted: Tree) -> Tree:
    """The current spec, with the changes that lead from the last applied spec to the wanted one."""
    spec = _merged(_keyed(applied), _keyed(current), _keyed(wanted))
    clients = spec["clients"]
    # The first name has a meaning, so the file's order counts.
    spec["clients"] = [n for n in dict.fromkeys([*wanted["clients"], *clients]) if n in clients]
    if "access" in spec:
        spec["access"] = [entry[0] for name, entry in spec["access"].items() if name in clients]
    return spec


def _merged(applied: Tree, current: Tree, wanted: Tree) -> Tree:
    tree = {}
    for key in {**wanted, **current}:
        was, now, asked = applied.get(key), current.get(key), wanted.get(key)
        if isinstance(now, dict) and isinstance(asked, dict):
            tree[key] = _merged(was or {}, now, asked)
        elif (value := now if asked == was else asked) is not None:
            tree[key] = value
    return tree


def _keyed(spec: Tree) -> Tree:
    """The spec with clients and their rights by name. Each client's rights stay in one piece."""
    keyed = spec | {"clients": dict.fromkeys(spec["clients"], True)}
    if "access" in spec:
        keyed["access"] = {entry["client"]: [entry] for entry in spec["access"]}
    return keyed


def describe_changes(before: Tree, after: Tree) -> list[str]:
    """The differences between two specs, one line each."""
    added = [name for name in after["clients"] if name not in before["clients"]]
    revoked = [name for name in before["clients"] if name not in after["clients"]]
    lines = [f"client {name} is added" for name in added]
    lines += [f"client {name} is revoked, and its key is deleted" for name in revoked]
    lines += _changed_rights(_keyed(before), _keyed(after))
    for path, old, new in _differences("spec", before, after):
        if path in ("spec.policy.sites", "spec.policy.prefixes"):
            lines += [f"{path}: - {_shown(item)}" for item in old or () if item not in new]
            lines += [f"{path}: + {_shown(item)}" for item in new if item not in (old or ())]
        elif path not in ("spec.clients", "spec.access"):
            lines.append(f"{path}: {_shown(old)} -> {_shown(new)}")
    return lines


def _changed_rights(before: Tree, after: Tree) -> Iterator[str]:
    if "access" not in after:
        if "access" in before:
            yield "spec.access is removed: all rights stay"
        return
    for name in after["clients"]:
        if name not in before["clients"]:
            yield f"rights of {name}: {_rights(after, name)}"
        elif _rights(before, name) != _rights(after, name):
            yield f"rights of {name}: {_rights(before, name)} -> {_rights(after, name)}"


def differing_fields(one: Tree, other: Tree) -> list[str]:
    """The fields in which two specs differ, such as spec.replicas."""
    paths = (path for path, _, _ in _differences("spec", _keyed(one), _keyed(other)))
    return list(dict.fromkeys(".".join(path.split(".")[:2]) for path in paths))


def _differences(path: str, old: Any, new: Any) -> Iterator[tuple[str, Any, Any]]:
    if old != new and isinstance(new, dict) and (old is None or isinstance(old, dict)):
        for key in {**(old or {}), **new}:
            yield from _differences(f"{path}.{key}", (old or {}).get(key), new.get(key))
    elif old != new:
        yield path, old, new


def _rights(spec: Tree, name: str) -> str:
    if "access" not in spec:
        return "as set through the API"
    if (entry := spec["access"].get(name)) is None:
        return "everything"
    return _shown({key: value for key, value in entry[0].items() if value and key != "client"})


def _shown(value: object) -> str:
    return "absent" if value is None else value if isinstance(value, str) else json.dumps(value)
