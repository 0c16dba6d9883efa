"""Loads custom conflict resolvers for shared documents.

If several authors write the same field concurrently, a resolver chooses the value to show. It gets
a list of the conflicting values, with the last write at the end. There are two kinds of resolvers:

- A Python function that an installed package offers in the entry point group `dwcp.resolvers`.
- An expression in CEL (Common Expression Language), which reads the variable `values`.

The result is only shown and never stored, so replicas need not agree on it.
"""

from __future__ import annotations

from collections.abc import Sequence
from importlib.metadata import EntryPoint, entry_points
from typing import Final

from dwcp.crdt import BadValue, Custom
from dwcp.wire.constants import EXPRESSION_MAX

GROUP: Final = "dwcp.resolvers"
STEPS_MAX: Final = 40_000


class ResolverError(ValueError):
    """A resolver cannot be used; the message says what to do."""


def load_resolvers(installed: Sequence[EntryPoint] | None = None) -> dict[str, Custom]:
    """Return all installed resolvers by name. Raises ResolverError if one does not load."""
    points = list(entry_points(group=GROUP)) if installed is None else list(installed)
    resolvers: dict[str, Custom] = {}
    for point in sorted(points, key=lambda point: (point.name, point.value)):
        if point.name in resolvers:
            raise ResolverError(f"two distributions offer the resolver {point.name!r}: remove one")
        try:
            function = point.load()
        except (ImportError, AttributeError) as error:
            raise ResolverError(f"resolver {point.name!r} ({point.value}): {error}") from None
        if not callable(function):
            raise ResolverError(f"resolver {point.name!r} ({point.value}) is not a function")
        resolvers[point.name] = Custom(point.name, function)
    return resolvers


def cel_problem() -> str | None:
    """Say why this process cannot evaluate CEL, and what to install. Return None if it can."""
    try:
        import celpy  # noqa: F401

        from dwcp.documents._metered_cel import is_metered
    except ImportError:
        return (
            "CEL is not installed: run `pip install cel-python` in DWCP's environment, "
            "or `pipx inject dwcp cel-python`"
        )
    if not is_metered():
        return "this version of cel-python is not supported: install 0.5"
    return None


def cel_resolver(name: str, expression: str, steps_max: int = STEPS_MAX) -> Custom:
    """Build a resolver from a CEL expression.

    Each call of the resolver is limited to `steps_max` evaluation steps (see `_metered_cel.py`).

    Raises ResolverError if `cel-python` is not installed, or if the expression is invalid, too long
    or nested too deeply.
    """
    if problem := cel_problem():
        raise ResolverError(problem)
    from dwcp.documents._metered_cel import Expression

    if len(expression.encode()) > EXPRESSION_MAX:
        raise ResolverError(f"a CEL expression has at most {EXPRESSION_MAX} bytes")
    try:
        return Custom(name, Expression(expression, steps_max).evaluate)
    except BadValue as error:
        raise ResolverError(f"CEL expression {expression!r}: {error}") from None
