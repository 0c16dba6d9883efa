"""Finds the numbers and messages in source code, and the expressions that use them.

- A *number* is a numeric literal anywhere in the code. Arithmetic on literals, like `4 * 1024**2`,
  is one number. 0, 1 and -1 mostly count or index. So they are left out, unless they are the value
  of a named constant or a cost that is passed to `charge`.
- A *message* is a string or an f-string that contains a space, and is no docstring.
"""

from __future__ import annotations

import ast
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

_ARITHMETIC: Final = (ast.BinOp, ast.UnaryOp, ast.operator, ast.unaryop)
_FUNCTIONS: Final = (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda)


@dataclass(frozen=True)
class Literal:
    """`number` is None for a message."""

    path: str
    node: ast.expr
    number: float | None

    def changed(self) -> ast.expr:
        """Extend a message, or halve a number: logs cross a lower threshold more often."""
        if self.number is None:
            return ast.BinOp(self.node, ast.Add(), ast.Constant(" (reworded)"))
        if isinstance(self.number, float):
            return ast.Constant(self.number / 2)
        return ast.Constant(self.number // 2 if abs(self.number) > 1 else self.number + 1)


def _number_of(node: ast.expr) -> float | None:
    for part in ast.walk(node):
        is_number = isinstance(part, ast.Constant) and type(part.value) in (int, float)
        if not is_number and not isinstance(part, _ARITHMETIC):
            return None
    number: float = eval(ast.unparse(node))
    return number


def _is_message(node: ast.expr) -> bool:
    if isinstance(node, ast.JoinedStr):
        return any(map(_is_message, node.values))
    return isinstance(node, ast.Constant) and isinstance(node.value, str) and " " in node.value


def _name_of(node: ast.AST) -> str:
    if isinstance(node, ast.Attribute):
        return node.attr
    return node.id if isinstance(node, ast.Name) else ""


class Sources:
    """The syntax trees of some files, by path."""

    def __init__(self, paths: set[str]) -> None:
        self.trees = {path: ast.parse(Path(path).read_text()) for path in sorted(paths)}
        self._parents: dict[ast.AST, ast.AST] = {}
        self._reads: dict[str, list[ast.expr]] = defaultdict(list)
        for tree in self.trees.values():
            for node in ast.walk(tree):
                self._parents.update(dict.fromkeys(ast.iter_child_nodes(node), node))
                if isinstance(node, ast.Name | ast.Attribute) and isinstance(node.ctx, ast.Load):
                    self._reads[_name_of(node)].append(node)

    def literals(self, path: str, parent: ast.AST | None = None) -> Iterator[Literal]:
        """The numbers and messages of a file."""
        parent = parent or self.trees[path]
        for node in ast.iter_child_nodes(parent):
            if isinstance(node, ast.expr):
                number = _number_of(node)
                if number is not None:
                    if number not in (-1, 0, 1) or self._is_constant_or_cost(node):
                        yield Literal(path, node, number)
                    continue
                if _is_message(node) and not isinstance(parent, ast.Expr | ast.JoinedStr):
                    yield Literal(path, node, None)
            yield from self.literals(path, node)

    def uses(self, literal: Literal) -> set[ast.expr]:
        """The expressions in functions through which a literal can have an effect.

        Outside of functions, a literal becomes part of a definition. Whatever reads that name, in
        any module, then counts as a use.
        """
        uses = set()
        followed: set[str] = set()
        waiting = [literal.node]
        while waiting:
            node = waiting.pop()
            if self._is_in_function(node):
                uses.add(node)
                continue
            for name in self._defined_with(node) - followed:
                followed.add(name)
                waiting += self._reads[name]
        return uses

    def replace(self, node: ast.expr, new: ast.expr) -> None:
        """Put another expression in the place of a node."""
        parent = self._parents[node]
        ast.fix_missing_locations(ast.copy_location(new, node))
        for field, value in ast.iter_fields(parent):
            if value is node:
                setattr(parent, field, new)
            elif isinstance(value, list) and node in value:
                value[value.index(node)] = new

    def _upwards(self, node: ast.AST) -> Iterator[tuple[ast.AST, ast.AST]]:
        """A node and each of its ancestors, with its parent."""
        while parent := self._parents.get(node):
            yield node, parent
            node = parent

    def _is_constant_or_cost(self, node: ast.expr) -> bool:
        parent = self._parents[node]
        while isinstance(parent, ast.BinOp):
            parent = self._parents[parent]
        if isinstance(parent, ast.Call):
            return _name_of(parent.func) == "charge"
        return isinstance(parent, ast.AnnAssign) and _name_of(parent.target).isupper()

    def _is_in_function(self, node: ast.expr) -> bool:
        return any(
            isinstance(parent, _FUNCTIONS) and (isinstance(child, ast.stmt) or child is parent.body)
            for child, parent in self._upwards(node)
        )

    def _defined_with(self, node: ast.expr) -> set[str]:
        """The names of the constant, field or function whose definition contains a node."""
        for _, parent in self._upwards(node):
            if isinstance(parent, ast.AnnAssign):
                return {_name_of(parent.target)}
            if isinstance(parent, ast.Assign):
                return {_name_of(part) for part in ast.walk(parent.targets[0])}
            if isinstance(parent, ast.FunctionDef | ast.ClassDef) and parent.name != "__init__":
                return {parent.name}
        return set()
