"""Turns the docstrings of the Python client into its reference page.

Docstrings have the sections of Google's style guide. tests/client/test_public_api.py checks that
they are complete, and tests/client/test_docstring_examples.py runs their examples.
"""

from __future__ import annotations

import inspect
import re
import textwrap
from collections.abc import Iterator
from typing import Any, Final

import dwcp
from dwcp.crdt import Transaction

CLASSES: Final[tuple[type, ...]] = (
    dwcp.Client,
    dwcp.Scan,
    dwcp.Key,
    dwcp.Watch,
    dwcp.Lease,
    dwcp.SyncClient,
    dwcp.Doc,
    Transaction,
    dwcp.Ed25519Signer,
)
"""The classes whose methods applications call."""
FUNCTIONS: Final = (dwcp.prefix_end,)
VALUES: Final[tuple[type, ...]] = (
    *(getattr(dwcp, name) for name in dwcp.__all__ if name.endswith("Result")),
    dwcp.WatchResponse,
    dwcp.Header,
    dwcp.Change,
    dwcp.DocumentList,
    dwcp.Limits,
)
"""Classes that describe each of their fields."""
MESSAGES: Final[tuple[type, ...]] = (
    dwcp.KeyValue,
    dwcp.WatchEvent,
    dwcp.Compare,
    dwcp.PutRequest,
    dwcp.RangeRequest,
    dwcp.DeleteRangeRequest,
    dwcp.TxnRequest,
    dwcp.Failure,
    dwcp.Access,
    dwcp.Grant,
    dwcp.DocumentSettings,
    dwcp.StrategyRule,
)
"""Messages of the wire format that applications create or read."""

_TITLES: Final = {"Args": "Parameters", "Attributes": "Attributes", "Raises": "Raises"}
_WIDTH: Final = 88


def members_of(cls: type) -> dict[str, Any]:
    """The public methods and properties of a class, in the order of their definition."""
    names = (name for base in cls.__mro__ for name in vars(base))
    return {name: getattr(cls, name) for name in names if not name.startswith("_")}


def sections_of(documented: object) -> dict[str, str]:
    """A docstring's sections by heading. The text before the first one has the heading ""."""
    headings = r"(?m)^(Args|Attributes|Returns|Raises|Example):$"
    text, *rest = re.split(headings, inspect.getdoc(documented) or "")
    bodies = (textwrap.dedent(body).strip() for body in rest[1::2])
    return {"": text.strip(), **dict(zip(rest[::2], bodies, strict=True))}


def entries_of(section: str) -> dict[str, str]:
    """The descriptions in a section such as `Args`, by name."""
    return dict(re.findall(r"(?m)^\*?([\w.]+): (.+)$", re.sub(r"\n +", " ", section)))


def client_page() -> Iterator[str]:
    """Yield the paragraphs of the page."""
    yield "# Python client"
    yield (
        "Use [`Client`](#client) with asyncio, and [`SyncClient`](#syncclient) without it. See\n"
        "also the [store](../concepts/store.md), [documents](../concepts/documents.md) and\n"
        "[errors](errors.md)."
    )
    yield (
        "The examples assume `import dwcp`, `from pathlib import Path`, a cluster in `.dwcp`, and\n"
        "a running `client`. Some use an `other_client` with another key. `python -m asyncio`\n"
        "gives you a prompt that accepts `await`."
    )
    for cls in CLASSES:
        yield f"## {cls.__name__}"
        yield from _described(cls)
        yield from _members(cls)
    yield "## Functions"
    for function in FUNCTIONS:
        yield from (f"### {function.__name__}", _signature(function), *_described(function))
    yield "## Results and settings"
    for cls in VALUES:
        yield from (f"### {cls.__name__}", *_described(cls), *_properties(cls))
    yield "## Requests and their parts"
    for cls in MESSAGES:
        fields = inspect.signature(cls).parameters.values()
        bare = [str(field.replace(annotation=field.empty)) for field in fields]
        yield from (f"### {cls.__name__}", _code(cls.__name__, bare, ""), *_described(cls))


def _members(cls: type) -> Iterator[str]:
    yield from _properties(cls)
    members = members_of(cls)
    shared = [name for name, member in members.items() if _is_from_client(member)]
    if shared:
        links = ", ".join(f"[`{name}`](#client{name})" for name in shared)
        yield f"These methods are those of `Client`, without `await`: {links}."
    for name, member in members.items():
        if callable(member) and name not in shared:
            yield from (f"### {cls.__name__}.{name}", _signature(member), *_described(member))


def _is_from_client(member: object) -> bool:
    return getattr(member, "__wrapped__", None) in members_of(dwcp.Client).values()


def _properties(cls: type) -> Iterator[str]:
    members = members_of(cls).items()
    texts = {name: inspect.getdoc(one) or "" for name, one in members if isinstance(one, property)}
    if texts:
        yield from ("**Properties**", _list(texts))


def _described(documented: object) -> Iterator[str]:
    for heading, body in sections_of(documented).items():
        if not heading:
            yield body
        elif heading == "Example":
            yield f"```pycon\n{body}\n```"
        elif heading == "Returns":
            yield f"**Returns:** {body}"
        elif entries := entries_of(body):
            yield from (f"**{_TITLES[heading]}**", _list(entries))


def _list(entries: dict[str, str]) -> str:
    return "\n".join(f"- `{name}`: {text}" for name, text in entries.items())


def _signature(function: Any) -> str:
    signature = inspect.signature(function)
    parameters: list[str] = []
    for one in signature.parameters.values():
        if one.kind is one.KEYWORD_ONLY and not any(text[0] == "*" for text in parameters):
            parameters.append("*")
        if one.name != "self":
            default = "" if one.default is one.empty else f" = {one.default!r}"
            star = "*" if one.kind is one.VAR_POSITIONAL else ""
            parameters.append(f"{star}{one.name}: {one.annotation}{default}")
    keyword = "async def" if inspect.iscoroutinefunction(function) else "def"
    return _code(f"{keyword} {function.__name__}", parameters, f" -> {signature.return_annotation}")


def _code(head: str, parameters: list[str], tail: str) -> str:
    parameters = [one.replace("'", '"') for one in parameters]  # as ruff formats code
    text = f"{head}({', '.join(parameters)}){tail}"
    if len(text) > _WIDTH:
        text = "\n".join([f"{head}(", *(f"    {one}," for one in parameters), f"){tail}"])
    return f"```python\n{text}\n```"
