"""Changes that commands such as `dwcp scale` make to the manifest of a running cluster.

The supervisor carries them out, as it does after `dwcp up -f`.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from pydantic import ValidationError

from dwcp_operator.local.errors import RefusedChangeError
from dwcp_operator.local.layout import (
    Layout,
    changing,
    open_layout,
    read_supervisor,
    replace_manifest,
)
from dwcp_operator.local.processes import find_supervisor
from dwcp_operator.resource.access import rotation_annotation
from dwcp_operator.resource.cluster import (
    REMOVE_MEMBERS_ANNOTATION,
    RESTART_ANNOTATION,
    ROTATE_ADMIN_KEY_ANNOTATION,
    ROTATE_KEYS_ANNOTATION,
    DWCPCluster,
)

Tree = dict[str, Any]
"""A manifest as parsed from YAML."""


def edit(layout: Layout, change: Callable[[Tree], None]) -> int:
    """Change the stored manifest, and return its generation. Raises RefusedChangeError."""
    if find_supervisor(read_supervisor(layout)) is None:
        raise RefusedChangeError(f"no supervisor runs: run `dwcp up {layout.flag}` first")
    with changing(layout):
        cluster = open_layout(layout.root)[2]
        tree = cluster.model_dump(mode="json", by_alias=True, exclude_none=True)
        change(tree)
        try:
            wanted = DWCPCluster.model_validate(tree)
        except ValidationError as error:
            raise RefusedChangeError("; ".join(map(_sentence, error.errors()))) from None
        return replace_manifest(layout, wanted)


def _sentence(error: Mapping[str, Any]) -> str:
    where = ".".join(str(part) for part in error["loc"])
    value = f"={error['input']}" if isinstance(error["input"], str | int) else ""
    message = str(error["msg"]).removeprefix("Value error, ")
    return f"{where}{message}" if message.startswith(".") else f"{where}{value} {message}"


def _annotate(tree: Tree, name: str, value: str) -> None:
    tree["metadata"].setdefault("annotations", {})[name] = value


def restart(tree: Tree) -> None:
    """Ask for a restart of all members."""
    _annotate(tree, RESTART_ANNOTATION, secrets.token_hex(8))


def scale(replicas: int) -> Callable[[Tree], None]:
    """Set the number of members."""

    def change(tree: Tree) -> None:
        tree["spec"]["replicas"] = replicas

    return change


def remove_members(names: Sequence[str], replicas: int) -> Callable[[Tree], None]:
    """Set the number of members, and remove the named ones."""

    def change(tree: Tree) -> None:
        tree["spec"]["replicas"] = replicas
        _annotate(tree, REMOVE_MEMBERS_ANNOTATION, ",".join(names))

    return change


def rotate_member_key(name: str) -> Callable[[Tree], None]:
    """Request a new identity key for a member."""
    return lambda tree: _annotate(tree, ROTATE_KEYS_ANNOTATION, f"{name}@{secrets.token_hex(8)}")


def rotate_admin_key(tree: Tree) -> None:
    """Request a new admin key."""
    _annotate(tree, ROTATE_ADMIN_KEY_ANNOTATION, secrets.token_hex(8))


def add_client(name: str, rights: Mapping[str, object] | None) -> Callable[[Tree], None]:
    """Add a client with these rights, as in spec.access; None for all."""

    def change(tree: Tree) -> None:
        spec = tree["spec"]
        if name in spec["clients"]:
            raise RefusedChangeError(f"{name} is a client already: see `dwcp admin client list`")
        spec["clients"].append(name)
        if rights is not None:
            spec.setdefault("access", []).append({"client": name, **rights})

    return change


def revoke_client(name: str) -> Callable[[Tree], None]:
    """Remove a client and its rights."""

    def change(tree: Tree) -> None:
        spec = tree["spec"]
        _check_client(spec, name)
        spec["clients"] = [client for client in spec["clients"] if client != name]
        if "access" in spec:
            spec["access"] = [entry for entry in spec["access"] if entry["client"] != name]

    return change


def rotate_client_key(name: str) -> Callable[[Tree], None]:
    """Request a new key for a client."""

    def change(tree: Tree) -> None:
        _check_client(tree["spec"], name)
        _annotate(tree, rotation_annotation(name), secrets.token_hex(8))

    return change


def _check_client(spec: Tree, name: str) -> None:
    if name not in spec["clients"]:
        raise unknown_client(name, spec["clients"])


def unknown_client(name: str, names: Sequence[str]) -> RefusedChangeError:
    """The error for a name that is not in spec.clients."""
    known = ", ".join(names)
    if "." in name:  # with sites, `dwcp admin client list` shows NAME.SITE
        return RefusedChangeError(f"name one of your own clients, without a site: {known}")
    return RefusedChangeError(f"{name} is not a client: the clients are {known}")
