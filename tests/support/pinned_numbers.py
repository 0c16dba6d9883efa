"""The numbers of a cluster version. shapes.py has the bounds in the types of its messages.

Recorded logs cannot reach every limit, so these values are also compared directly.
`support.freeze` records them.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Final

from dwcp.wire import constants
from dwcp.wire.quorum import SIZES

FILE: Final = Path(__file__).parents[1] / f"release/numbers/{constants.CLUSTER_VERSION}/all.json"


def current() -> dict[str, object]:
    """The numbers of this code, by name."""
    numbers = {name: value for name, value in vars(constants).items() if name.isupper()}
    numbers["SIZES"] = str(SIZES)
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


def record() -> None:
    FILE.parent.mkdir(exist_ok=True)
    FILE.write_text(json.dumps(current(), indent=2, sort_keys=True) + "\n")
