"""Evaluates a user's CEL expression with `cel-python`, and stops it after a number of steps.

Users write expressions in CEL (Common Expression Language) to resolve conflicts in documents: see
`resolvers`. `cel-python` has no step limit, so an expensive expression could block a process.

Visiting one node of the syntax tree costs one step. We charge extra steps for the size of the
input, of each node's result, and of each regular expression. The total depends only on the
expression and its input, so it is the same on every machine.

Some of the library's functions can use unlimited time or memory in a single call. This module
replaces them with safe versions. Importing this module is slow.
"""

from __future__ import annotations

import json
import operator
import re
from collections.abc import Callable, Sequence
from functools import cache, partial
from typing import Any, Final

import celpy
import re2  # comes with cel-python
from celpy import celtypes
from celpy.adapter import CELJSONEncoder, json_to_cel
from celpy.celparser import CELParseError
from celpy.evaluation import CELEvalError, Evaluator

from dwcp.crdt.values import BadValue, Value

CHARACTERS_PER_STEP: Final = 256
VALUE_CHARACTERS: Final = 128
"""Each item in a list or a map costs as much as this many characters."""
INPUT_FACTOR: Final = 4
"""The input's size is multiplied by this factor, because the input must be converted to CEL."""
MESSAGE_FACTOR: Final = 8
"""An error message's size is multiplied by this factor, because it can quote all input values."""
DEPTH_MAX: Final = 200
"""The maximum depth of the syntax tree. A pair of brackets adds about ten levels."""
PATTERN_BYTES_MAX: Final = 1 << 20
"""The memory limit for a compiled regular expression."""
PATTERN_STEPS_MAX: Final = 4096
"""The cost of trying to compile a regular expression that is invalid or too large."""
COMPILED_PER_STEP: Final = 16
MATCHED_PER_STEP: Final = 1024
"""A regular expression match costs `text length * pattern size / MATCHED_PER_STEP` steps."""
TIME_CHARACTERS_MAX: Final = 64
MESSAGE_CHARACTERS_MAX: Final = 200

_DURATION: Final = re.compile(r"[-+]?(?:[0-9]*+(?:\.[0-9]*+)?[a-z]++)++")


class Expression:
    """A parsed expression with one variable, `values`. Invalid text raises BadValue."""

    def __init__(self, text: str, steps_max: int) -> None:
        self._steps_max = steps_max
        self._environment = celpy.Environment()
        try:
            self._tree = self._environment.compile(text)
        except CELParseError as error:
            raise BadValue(str(error)) from None
        # Use a fixed depth limit. With only Python's recursion limit, the same expression could
        # work or fail, depending on how deep the caller's stack already is.
        level: list[Any] = [self._tree]
        for _ in range(DEPTH_MAX):
            level = [child for node in level for child in getattr(node, "children", ())]
        if level:
            raise BadValue("it is nested too deeply: use fewer brackets and operators")

    def evaluate(self, values: Sequence[Value]) -> Value:
        """Return the result as JSON. Raises BadValue for every failure."""
        steps = _Steps(self._steps_max)
        given = list(values)
        functions: dict[str, Any] = {
            "_*_": partial(_of_numbers, operator.mul),
            "_%_": partial(_of_numbers, operator.mod),
            "duration": _duration,
            "timestamp": _timestamp,
            "matches": partial(_matches, steps),
        }
        try:
            steps.take_for(given, INPUT_FACTOR)
            activation = self._environment.program(self._tree, functions).new_activation()
            result = _Metered(self._tree, activation, steps).evaluate(
                {"values": json_to_cel(given)}
            )
            return json.loads(json.dumps(result, cls=CELJSONEncoder))
        except _StepsExceeded:
            raise BadValue(f"the expression needs more than {self._steps_max} steps") from None
        except Exception as error:  # noqa: BLE001 - the library raises many kinds
            message = str(error)[:MESSAGE_CHARACTERS_MAX]
            raise BadValue(f"the expression failed: {message}") from None


class _StepsExceeded(BaseException):
    """Derives from BaseException, so that the library cannot catch it as an ordinary CEL error."""


class _Steps:
    """The remaining steps of one evaluation. Raises _StepsExceeded."""

    def __init__(self, left: int) -> None:
        self._left = left
        self._last: Any = None

    def take(self, steps: int) -> None:
        """Spend steps."""
        self._left -= steps
        if self._left < 0:
            raise _StepsExceeded

    def take_for(self, value: Any, factor: int = 1) -> None:
        """Charge for a value's size, unless we have just charged for the same object.

        Many nodes just return their child's result, and we want to charge for that result once.
        """
        if value is self._last:
            return
        self._last = value
        size = 0
        parts = [value]
        while parts:
            part = parts.pop()
            if isinstance(part, CELEvalError):
                size += MESSAGE_FACTOR * len(repr(part.args))
            elif isinstance(part, str | bytes):
                size += len(part)
            elif isinstance(part, list | dict):
                inner = part if isinstance(part, list) else [*part, *part.values()]
                size += VALUE_CHARACTERS * len(inner)
                parts += inner
            self.take(factor * (size // CHARACTERS_PER_STEP))
            size %= CHARACTERS_PER_STEP

    def forget(self) -> None:
        """Make `take_for` charge for the next value, even if it is the same as the last."""
        self._last = None


class _Metered(Evaluator):  # type: ignore[misc, unused-ignore]
    """An evaluator that counts its steps. Nested evaluators share the same budget."""

    def __init__(self, ast: Any, activation: Any, steps: _Steps) -> None:
        super().__init__(ast, activation=activation)
        self._steps = steps

    def visit_children(self, tree: Any) -> Any:  # the library's method bypasses `visit`
        return [
            self.visit(child) if hasattr(child, "children") else child for child in tree.children
        ]

    def visit(self, tree: Any) -> Any:
        self._steps.take(1)
        self._steps.forget()
        result = super().visit(tree)
        self._steps.take_for(result)
        return result

    def sub_evaluator(self, ast: Any) -> Evaluator:
        return _Metered(ast, self.activation, self._steps)

    def build_ss_macro_eval(self, child: Any) -> Callable[[Any], Any]:
        """For `all` and `exists`: report only the first error.

        The library would quote each error in the next one, doubling the message's length each time.
        So later errors are replaced by a neutral value: true for `all`, false for `exists`.
        """
        condition = super().build_ss_macro_eval(child)
        neutral = celtypes.BoolType(child.children[1] == "all")
        has_failed = False

        def checked(value: Any) -> Any:
            nonlocal has_failed
            result = condition(value)
            if isinstance(result, celtypes.BoolType):
                return result
            if has_failed:
                return neutral
            has_failed = True
            return result if isinstance(result, CELEvalError) else CELEvalError("not a boolean")

        return checked


@cache
def is_metered() -> bool:
    """Test that the step limit works with the installed version of the library."""
    try:
        # If the nodes inside `all` are counted correctly, this expression exceeds its 300 steps.
        Expression("values.all(a, a == 0)", 300).evaluate([0] * 30)
    except BadValue as error:
        return "needs more" in str(error) and hasattr(Evaluator, "build_ss_macro_eval")
    return False


def _of_numbers(function: Callable[[Any, Any], Any], left: Any, right: Any) -> Any:
    """Apply `*` or `%` to numbers only, as CEL requires. Python would also accept strings."""
    if isinstance(left, str | bytes | list) or isinstance(right, str | bytes | list):
        raise TypeError("no such overload")
    return function(left, right)


def _duration(value: Any) -> Any:
    """Parse a duration. Check it first, as the library takes exponential time on invalid text."""
    if isinstance(value, str) and not _DURATION.fullmatch(_short(value)):
        raise ValueError("not a duration")
    return celtypes.DurationType(value)


def _timestamp(value: Any) -> Any:
    return celtypes.TimestampType(_short(value) if isinstance(value, str) else value)


def _short(text: str) -> str:
    if len(text) > TIME_CHARACTERS_MAX:
        raise ValueError("too long for a time")
    return text


def _matches(steps: _Steps, text: str, pattern: str) -> Any:
    options = re2.Options()
    options.max_mem = PATTERN_BYTES_MAX
    options.log_errors = False
    options.never_capture = True
    steps.take(2 * len(pattern))
    try:
        compiled = re2.compile(pattern, options)
    except re2.error:
        steps.take(PATTERN_STEPS_MAX)
        return CELEvalError("the regular expression is invalid or too large")
    size = compiled.programsize
    steps.take(size // COMPILED_PER_STEP + size * len(text.encode()) // MATCHED_PER_STEP)
    return celtypes.BoolType(compiled.search(text) is not None)
