"""Merges a manifest into a cluster's spec, and describes what that changes.

Commands such as `dwcp scale` and `dwcp admin client add` change the spec, but not the user's file.
So only what the user has changed in the file since it was last applied counts, as in a three-way
merge of text. All specs here are trees with their defaults filled in.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

from dwcp.rights import rights_text
from dwcp_operator.resource.access import ClientSpec

Tree = dict[str, Any]


def merged(applied: Tree, current: Tree, wanted: Tree) -> Tree:
    """The current spec, with the changes that lead from the last applied spec to the wanted one."""
    spec = _merged(_keyed(applied), _keyed(current), _keyed(wanted))
    clients = spec["clients"]
    # An edit of its rights must not bring back a client that a command has revoked.
    for name in _keyed(applied)["clients"].keys() - _keyed(current)["clients"].keys():
        clients.pop(name, None)
    # The first name has a meaning, so the file's order counts.
    names = dict.fromkeys([*_keyed(wanted)["clients"], *clients])
    spec["clients"] = [clients[name].manifest() for name in names if name in clients]
    return spec


def _merged(applied: Tree, current: Tree, wanted: Tree) -> Tree:
    tree = {}
    for key in {**wanted, **current}:
        was = applied.get(key)
        now = current.get(key)
        asked = wanted.get(key)
        if isinstance(now, dict) and isinstance(asked, dict):
            tree[key] = _merged(was or {}, now, asked)
        elif (value := now if asked == was else asked) is not None:
            tree[key] = value
    return tree


def _keyed(spec: Tree) -> Tree:
    """The spec with clients and their rights by name. Each client's rights stay in one piece."""
    clients = {entry["name"]: ClientSpec.model_validate(entry) for entry in spec["clients"]}
    return spec | {"clients": clients}


def describe_changes(before: Tree, after: Tree) -> list[str]:
    """The differences between two specs, one line each."""
    lines = list(_changed_clients(_keyed(before)["clients"], _keyed(after)["clients"]))
    for path, old, new in _differences("spec", before, after):
        if path in ("spec.policy.sites", "spec.policy.prefixes"):
            lines += [f"{path}: - {_shown(item)}" for item in old or () if item not in new]
            lines += [f"{path}: + {_shown(item)}" for item in new if item not in (old or ())]
        elif path != "spec.clients":
            lines.append(f"{path}: {_shown(old)} -> {_shown(new)}")
    return lines


def _changed_clients(before: dict[str, ClientSpec], after: dict[str, ClientSpec]) -> Iterator[str]:
    for name, client in after.items():
        rights = rights_text(client.rights)
        if name not in before:
            yield f"client {name} is added, and may {rights}"
        elif client.rights != before[name].rights:
            yield f"rights of {name}: {rights_text(before[name].rights)} -> {rights}"
    for name in before:
        if name not in after:
            yield f"client {name} is revoked, and its key is deleted"


def kept_clients(asked: Tree, spec: Tree) -> list[str]:
    """How the clients differ from those in the user's file, one line each."""
    in_file = _keyed(asked)["clients"]
    in_spec = _keyed(spec)["clients"]
    lines = []
    for name in in_file | in_spec:
        if name not in in_spec:
            lines.append(f"{name} stays revoked. See `dwcp admin client add --help`")
        elif name not in in_file or in_file[name].rights != in_spec[name].rights:
            rights = rights_text(in_spec[name].rights)
            lines.append(f"{name} may {rights}. To change that, edit its entry in the file")
    return lines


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


def _shown(value: object) -> str:
    return "absent" if value is None else value if isinstance(value, str) else json.dumps(value)
