"""Describes all types that are sent or stored: their tags, fields, bounds and defaults.

The description names no modules, so moving a type does not change it. It ends with the bytes
that are signed, and the words that releases share. Its first line is a fingerprint of all this
without the names that only Python sees. So a rename can be told from a change of a format.
"""

from __future__ import annotations

import difflib
import hashlib
import pkgutil
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from types import ModuleType, UnionType
from typing import Any, Final, get_args

from msgspec import NODEFAULT, Struct, inspect, structs, to_builtins

from dwcp.wire.codes import Code
from dwcp.wire.constants import CLUSTER_VERSION
from support import shared_words, signed_bytes

FILE: Final = Path(__file__).parents[1] / f"release/shapes/{CLUSTER_VERSION}.txt"
_PACKAGES: Final = (
    "dwcp.wire",
    "dwcp.crdt",
    "dwcp_runtime.wire",
    "dwcp_replica.store",
    "dwcp_replica.durable",
    "dwcp_replica.net",
)
"""Their structs and unions of structs are described, with all that these contain."""
_ONLY_IN_MEMORY: Final = frozenset({"Outcome", "Refusal"})
_ELSEWHERE: Final = (
    "dwcp.net.connection:Incoming",
    "dwcp_console.maintenance:Backup",
    "dwcp_gateway.auth.accounts:Accounts",
    "dwcp_gateway.migrate.follower:Position",
    "dwcp_gateway.migrate.roles:LeaderRecord",
    "dwcp_gateway.migrate.server:MigrationStatus",
    "dwcp_operator.backups.chain_tip:ChainTip",
    "dwcp_operator.kube.moves:_Move",
    "dwcp_operator.local.layout:ClusterFile",
    "dwcp_operator.local.layout:SupervisorFile",
    "dwcp_operator.plan.history:VerifiedHistory",
    "dwcp_operator.plan.placement:Place",
    "dwcp_replica.consensus.effects:Record",
    "dwcp_replica.diagnostics.evidence:_Exported",
)
_WITH_WORDS: Final = (
    "dwcp.net.connection",
    "dwcp.net.deltas",
    "dwcp_gateway.migrate.follower",
    "dwcp_gateway.migrate.roles",
    "dwcp_gateway.migrate.stores",
    "dwcp_operator.kube.objects.names",
    "dwcp_operator.local.processes",
    "dwcp_replica.api.connect",
    "dwcp_replica.api.envelopes",
    "dwcp_replica.api.reply_routes",
    "dwcp_replica.consensus.effects",
    "dwcp_replica.consensus.modes.decide",
    "dwcp_replica.diagnostics.evidence",
    "dwcp_replica.node.results_file",
    "dwcp_runtime.probe_settings",
)
"""Other releases rely on the constants of these modules, as on those of the packages."""
_OPTIONS: Final = ("array_like", "omit_defaults", "forbid_unknown_fields", "tag_field", "tag")


def _modules() -> Iterator[ModuleType]:
    for package in _PACKAGES:
        for module in pkgutil.walk_packages(import_module(package).__path__, f"{package}."):
            yield import_module(module.name)


def _is_struct(value: object) -> bool:
    return isinstance(value, type) and issubclass(value, Struct)


def _is_union_of_structs(value: object) -> bool:
    return isinstance(value, UnionType) and all(map(_is_struct, get_args(value)))


def _roots() -> Iterator[tuple[str, Any]]:
    for path in _ELSEWHERE:
        yield path.partition(":")[2], pkgutil.resolve_name(path)
    for module in _modules():
        for name, value in vars(module).items():
            if _is_struct(value):
                is_root = value.__module__ == module.__name__ and name not in _ONLY_IN_MEMORY
            else:
                is_public_wire = ".wire." in module.__name__ and not name.startswith("_")
                is_root = is_public_wire and _is_union_of_structs(value)
            if is_root:
                yield name, value


class _Description:
    def __init__(self, *, has_names: bool) -> None:
        self._has_names = has_names
        self.paragraphs: set[str] = set()
        self._labels: dict[type, str] = {}
        self._open: list[type] = []

    def text_of(self, part: Any) -> str:
        """Describe a type, or a part of one. Each struct gets a paragraph of its own."""
        match part:
            case inspect.StructType() | inspect.DataclassType() | inspect.NamedTupleType():
                self._add(part)
                return self._labels.get(part.cls, "itself")
            case inspect.UnionType():
                return " | ".join(sorted(map(self.text_of, part.types)))
            case inspect.EnumType():
                return f"Enum{sorted(member.value for member in part.cls)}"
            case inspect.Type():
                kind = type(part).__name__.removesuffix("Type")
                given = [
                    f"{name}={self.text_of(value)}"
                    for name, value in structs.asdict(part).items()
                    if value is not None
                ]
                return f"{kind}({', '.join(given)})" if given else kind
            case tuple():
                return f"[{', '.join(map(self.text_of, part))}]"
        return repr(part)

    def _add(self, struct: Any) -> None:
        if struct.cls in self._labels or struct.cls in self._open[-1:]:
            return
        self._open.append(struct.cls)
        # Without names, a type is known by its tag, or else by its content.
        label = struct.cls.__name__ if self._has_names else getattr(struct, "tag", None)
        if label is not None:
            self._labels[struct.cls] = str(label)
        config = getattr(struct.cls, "__struct_config__", None)
        options = [f"{name}={value}" for name in _OPTIONS if (value := getattr(config, name, None))]
        lines = [f"{label}({', '.join(options)})"]
        shows_fields = self._has_names or not getattr(struct, "array_like", False)
        for field in struct.fields:
            name = field.encode_name if shows_fields else ""
            line = f"    {name}: {self.text_of(field.type)}"
            if field.default_factory is not NODEFAULT:
                line += f" = {self._default(field.default_factory())}"
            elif field.default is not NODEFAULT:
                line += f" = {self._default(field.default)}"
            lines.append(line)
        self._open.pop()
        paragraph = "\n".join(lines)
        self.paragraphs.add(paragraph)
        self._labels.setdefault(struct.cls, _hashed(paragraph))

    def _default(self, value: object) -> str:
        return repr(value if self._has_names else to_builtins(value))


def _hashed(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:16]


def _types(*, has_names: bool) -> str:
    """A paragraph for each type, sorted by name."""
    description = _Description(has_names=has_names)
    for name, root in set(_roots()):
        parts = map(inspect.type_info, get_args(root) or (root,))
        names = sorted(map(description.text_of, parts))
        if isinstance(root, UnionType):
            head = f"{name} =" if has_names else "="
            description.paragraphs.add("\n    | ".join([head, *names]))
    return "\n\n".join(sorted(description.paragraphs))


def _words() -> str:
    words = set(shared_words.in_sources())
    for module in (*_modules(), *map(import_module, _WITH_WORDS)):
        words.update(shared_words.in_constants(module))
    words.update(f"code {code.value} {code.name}" for code in Code)  # the audit trail has the names
    return "\n".join(sorted(words))


def _signed() -> list[tuple[str, str]]:
    modules = (module for module in _modules() if {"wire", "net"} & {*module.__name__.split(".")})
    return sorted(result for module in modules for result in signed_bytes.results(module))


def current() -> str:
    """The fingerprint, the types, the signed bytes and the words."""
    words = _words()
    signed = _signed()
    hashes = "".join(hashed for hashed, _ in signed)
    fingerprint = _hashed(_types(has_names=False) + hashes + words)
    functions = "\n".join(f"bytes {hashed} {name}" for hashed, name in signed)
    return f"fingerprint {fingerprint}\n\n{_types(has_names=True)}\n\n{functions}\n\n{words}\n"


def has_recorded_fingerprint() -> bool:
    """True if this code differs from the file at most in names that only Python sees."""
    return FILE.exists() and FILE.read_text().splitlines()[0] == current().splitlines()[0]


def differences() -> list[str]:
    """How this code differs from the file of its cluster version, as the lines of a diff."""
    recorded = FILE.read_text().splitlines()
    return list(difflib.unified_diff(recorded, current().splitlines(), str(FILE), lineterm=""))


def record() -> None:
    FILE.parent.mkdir(exist_ok=True)
    FILE.write_text(current())
