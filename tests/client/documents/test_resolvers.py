# ruff: noqa: SLF001
"""User-defined resolvers from entry points, and resource limits for CEL expressions."""

from __future__ import annotations

from collections.abc import Sequence
from importlib.metadata import EntryPoint
from typing import Any

import pytest

from dwcp.crdt import Custom, check_resolver
from dwcp.crdt.conflicts import Candidate, Conflict
from dwcp.documents.resolvers import GROUP, ResolverError, cel_resolver, load_resolvers

NOT_A_FUNCTION = 3


def largest(values: Sequence[Any]) -> Any:
    return max(values)


def point(name: str, value: str) -> EntryPoint:
    return EntryPoint(name, f"{__name__}:{value}", GROUP)


def resolve(custom: Custom, *values: Any) -> Any:
    candidates = tuple(Candidate(value, b"", b"", 1) for value in values)
    return custom.resolve(Conflict("notes", ("key",), candidates))


class TestEntryPoints:
    def test_a_resolver_is_loaded_from_its_entry_point(self) -> None:
        resolvers = load_resolvers([point("largest", "largest")])
        assert resolve(resolvers["largest"], 1, 5, 3) == 5

    def test_no_installed_resolver_is_not_an_error(self) -> None:
        assert load_resolvers() == {}

    @pytest.mark.parametrize(
        ("points", "message"),
        [
            ([point("a", "missing")], "missing"),
            ([EntryPoint("a", "no.such.module:f", GROUP)], "no.such|No module"),
            ([point("a", "NOT_A_FUNCTION")], "not a function"),
            ([point("a", "largest"), point("a", "resolve")], "two distributions"),
        ],
    )
    def test_an_unusable_entry_point_is_an_error_that_says_why(
        self, points: list[EntryPoint], message: str
    ) -> None:
        with pytest.raises(ResolverError, match=message):
            load_resolvers(points)


@pytest.mark.slow
class TestCel:
    def test_an_expression_chooses_among_the_values(self) -> None:
        expression = "values.filter(v, values.all(w, v.cpu >= w.cpu))[0]"
        widest = cel_resolver("widest", expression)
        assert resolve(widest, {"cpu": 1}, {"cpu": 8, "tags": ["x", None]}, {"cpu": 2}) == {
            "cpu": 8,
            "tags": ["x", None],
        }

    def test_results_are_json(self) -> None:
        resolver = cel_resolver(
            "one", "{'n': values.size(), 'first': values[0], 'f': 1.5, 'b': true}"
        )
        assert resolve(resolver, "x", "y") == {"n": 2, "first": "x", "f": 1.5, "b": True}

    @pytest.mark.slow
    def test_steps_are_bounded_and_the_same_everywhere(self) -> None:
        nested = "values.all(a, values.all(b, values.all(c, a + b + c >= 0)))"
        values = list(range(60))
        with pytest.raises(ValueError, match="steps"):
            resolve(cel_resolver("nested", nested), *values)
        with pytest.raises(ValueError, match="steps"):
            resolve(cel_resolver("hidden", f"true || {nested} || {nested}", 20), *values)

    @pytest.mark.slow
    @pytest.mark.parametrize("seed", ["['ab']", "[[1]]"])
    @pytest.mark.parametrize("doubled", ["a + a", "[a, a]", "{'l': a, 'r': a}"])
    def test_exponential_growth_hits_the_step_limit(self, seed: str, doubled: str) -> None:
        """40 doublings would create 10^12 items. Shared references hide this until rendering."""
        expression = seed + f".map(a, {doubled})" * 40
        with pytest.raises(ValueError, match="steps"):
            resolve(cel_resolver("doubles", expression), 1)

    @pytest.mark.parametrize(
        ("expression", "values"),
        [
            ("1", [list(range(40_000))]),
            ("values.map(v, [" + "1, " * 1000 + "1][0])", list(range(10))),
            ("size(list(values[0]))", ["a" * 100_000]),
            ("values[0].matches(values[1])", ["ab" * 15_000, "[ab]*a[ab]{999}" * 6 + "c"]),
            ("values.exists(v, 'a'.matches(v))", [f"\\pL{{{300 + at}}}" for at in range(30)]),
            ("values.exists(v, nothing) || true", [list(range(500))] * 30),
        ],
        ids=["input", "nodes", "result", "matching", "compiling", "error messages"],
    )
    @pytest.mark.slow
    def test_work_inside_one_node_counts_as_steps(self, expression: str, values: list[Any]) -> None:
        with pytest.raises(ValueError, match="steps"):
            resolve(cel_resolver("costly", expression), *values)

    @pytest.mark.parametrize(
        ("expression", "values"),
        [
            ("duration(values[0])", ["a" * 60 + "!"]),
            ("values.all(v, v)", list(range(60))),
            ("values.exists(v, v / 0 > 1)", list(range(60))),
            ("size('%0100000000s' % 'a')", [1]),
            ("size([1] * 100000000)", [1]),
            ("values.map(1, 2)", [1]),
        ],
    )
    def test_inputs_that_would_hang_the_library_fail_normally(
        self, expression: str, values: Any
    ) -> None:
        """Its pattern for durations backtracks, and each error quotes the one before it."""
        with pytest.raises(ValueError, match="failed") as caught:
            resolve(cel_resolver("trap", expression), *values)
        assert len(str(caught.value)) < 300

    def test_the_guarded_functions_work(self) -> None:
        expression = """[
            7 * 6 % 5, 1.5 * 2.0, duration('1h30m') == duration('90m'), 'abc'.matches('^a.c$'),
            timestamp('2020-01-01T00:00:00Z').getFullYear(), [0, 0, 1].exists(v, 1 / v == 1),
            [0, 0, 1].all(v, 1 / v == 2)
        ]"""
        assert resolve(cel_resolver("fine", expression), 1) == [
            2,
            3.0,
            True,
            True,
            2020,
            True,
            False,
        ]

    @pytest.mark.parametrize("expression", ["(" * 400 + "1" + ")" * 400, "1" + " + 1" * 1000])
    def test_deep_nesting_is_refused_whatever_the_stack_allows(self, expression: str) -> None:
        with pytest.raises(ResolverError, match="nested"):
            cel_resolver("deep", expression)

    def test_every_failure_of_an_expression_raises_bad_value(self) -> None:
        for expression in ("values[9]", "values[0] + 'x'", "nothing"):
            with pytest.raises(ValueError, match="failed"):
                resolve(cel_resolver("bad", expression), 1, 2)

    def test_bad_syntax_is_reported_before_any_evaluation(self) -> None:
        with pytest.raises(ResolverError, match="values\\["):
            cel_resolver("bad", "values[")
        with pytest.raises(ResolverError, match="at most"):
            cel_resolver("long", "1 + " * 2000 + "1")

    @pytest.mark.slow
    def test_check_resolver_accepts_an_expression(self) -> None:
        expression = "values.filter(v, values.all(w, v >= w))[0]"
        assert check_resolver(cel_resolver("max", expression).function, [1, 2, 3]) == []
        assert check_resolver(cel_resolver("first", "values[0]").function, [1, 2]) != []


def test_without_the_package_the_message_says_what_to_install(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setitem(__import__("sys").modules, "celpy", None)
    with pytest.raises(ResolverError, match="pip install cel-python"):
        cel_resolver("any", "values[0]")


@pytest.mark.slow
@pytest.mark.parametrize("hook", ["visit", "visit_children", "sub_evaluator"])
def test_a_library_that_bypasses_the_count_of_steps_is_refused(
    hook: str, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    from dwcp.documents import _metered_cel as cel

    monkeypatch.delattr(cel._Metered, hook)  # as if the library no longer called it
    cel.is_metered.cache_clear()
    request.addfinalizer(cel.is_metered.cache_clear)
    with pytest.raises(ResolverError, match="not supported"):
        cel_resolver("first", "values[0]")
