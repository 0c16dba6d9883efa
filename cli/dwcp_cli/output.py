"""The option `-o table|json|yaml`, which is the same for all commands that have it."""

from __future__ import annotations

import json
from typing import Final

import click


class _Format(click.Choice[str]):
    """An output format. `simple`, as in etcdctl, and `text` are other names for `table`."""

    def convert(
        self, value: object, param: click.Parameter | None, ctx: click.Context | None
    ) -> str:
        """Return table, json or yaml."""
        return super().convert("table" if value in ("simple", "text") else value, param, ctx)


OUTPUT: Final = click.option(
    "-o",
    "--output",
    type=_Format(["table", "json", "yaml"]),
    default="table",
    show_default=True,
    help="Output format.",
)


def serialize(data: object, output: str, *, indent: int | None = None) -> str:
    """Return `data` as JSON or YAML. Both formats contain the same values.

    Each YAML document starts with `---`, so that a command can print a stream of them.
    """
    text = json.dumps(data, indent=indent)
    if output == "json":
        return text
    import yaml

    document = yaml.safe_dump(json.loads(text), sort_keys=False, explicit_start=True)
    return document.removesuffix("\n")
