"""The numbers of a cluster version: its constants, and the bounds in the types of its messages.

Recorded logs cannot reach every limit, so these values are also compared directly.
`support.freeze` records them.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from msgspec import inspect, structs

from dwcp.crdt.image import Image
from dwcp.wire import constants
from dwcp.wire.documents.operations import Operation, OperationBody
from dwcp.wire.envelope import EnvelopeBody
from dwcp.wire.quorum import SIZES
from dwcp.wire.records import Settings
from dwcp.wire.sites import Sites
from dwcp_runtime.wire.gossip import PeerFrame
from dwcp_runtime.wire.log import Batch

FILE: Final = Path(__file__).parents[1] / f"release/numbers/{constants.CLUSTER_VERSION}/all.json"
_DECODED: Final = (Batch, EnvelopeBody, Image, Operation, OperationBody, PeerFrame, Settings, Sites)
"""All members must accept the same values of these types."""
_BOUNDS: Final = ("gt", "ge", "lt", "le", "min_length", "max_length")


def _bounds_in(part: object, found: list[inspect.StructType]) -> Iterator[str]:
    """The bounds in a part of a type. Structs that it contains are added to `found` instead."""
    if isinstance(part, inspect.StructType):
        if all(part.cls is not known.cls for known in found):
            found.append(part)
    elif isinstance(part, tuple):
        for item in part:
            yield from _bounds_in(item, found)
    elif isinstance(part, inspect.Type):
        for name, value in structs.asdict(part).items():
            if name in _BOUNDS and value is not None:
                yield f"{name}={value}"
            else:
                yield from _bounds_in(value, found)


def current() -> dict[str, object]:
    """The numbers of this code, by name."""
    numbers = {name: value for name, value in vars(constants).items() if name.isupper()}
    numbers["SIZES"] = str(SIZES)
    found: list[inspect.StructType] = []
    assert not list(_bounds_in(inspect.multi_type_info(_DECODED), found))
    for struct in found:  # it grows meanwhile
        for field in struct.fields:
            if bounds := " ".join(_bounds_in(field.type, found)):
                name = f"{struct.cls.__name__}.{field.name}"
                assert numbers.setdefault(name, bounds) == bounds, f"two types have {name}"
    return numbers


def differences() -> list[str]:
    """How this code differs from the file of its cluster version."""
    pinned = json.loads(FILE.read_text())
    numbers = current()
    return [
        f"{name} was {pinned.get(name)}, and is now {numbers.get(name)}"
        for name in sorted(pinned | numbers)
        if pinned.get(name) != numbers.get(name)
    ]


def record(folder: Path) -> None:
    """Write the numbers of this code, unless the folder has them already."""
    path = folder / FILE.name
    if not path.exists():
        folder.mkdir(parents=True, exist_ok=True)
        path.write_text(json.dumps(current(), indent=2, sort_keys=True) + "\n")
