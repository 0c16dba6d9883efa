"""Builds the local conflict strategies from the agreed rules.

If a resolver is not installed here, or an expression does not compile, the conflict shows the last
write and counts as failed. The reason is in `problems`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from dwcp.crdt import (
    BadValue,
    Custom,
    LastWriteWins,
    Manual,
    MultiValue,
    Priority,
    Strategies,
    ThreeWayMerge,
)
from dwcp.crdt.conflicts import Strategy
from dwcp.crdt.values import Value
from dwcp.documents.resolvers import ResolverError, cel_resolver, load_resolvers
from dwcp.wire.documents.strategies import StrategyRule
from dwcp.wire.records import EpochRecord
from dwcp.wire.sites import sites_of

_SIMPLE: Mapping[str, Callable[[], Strategy]] = {
    "LastWriteWins": LastWriteWins,
    "MultiValue": MultiValue,
    "ThreeWayMerge": ThreeWayMerge,
    "Manual": Manual,
}


@dataclass(frozen=True, slots=True)
class ChosenStrategies:
    """Strategies by document and path, and an error message for each unusable rule."""

    strategies: Strategies
    problems: list[str] = field(default_factory=list)


def choose(rules: Iterable[StrategyRule], record: EpochRecord) -> ChosenStrategies:
    """Build the strategies for these rules. Priority looks up its authors in the record."""
    chosen = ChosenStrategies(Strategies())
    authors = {client.name: client.key for client in record.clients}
    # Rules are from before the first policy, when the founder's clients had no site in their names.
    if (sites := sites_of(record)) and (founder := sites.list_of(sites.policy.founder or "")):
        authors |= {client.name: client.key for client in founder.clients}
    for rule in rules:
        strategy = _strategy(rule, authors, chosen.problems)
        if rule.match == "Prefix":
            chosen.strategies.below[rule.document, rule.path] = strategy
        else:
            chosen.strategies.chosen[rule.document, rule.path] = strategy
    return chosen


def _strategy(rule: StrategyRule, authors: Mapping[str, bytes], problems: list[str]) -> Strategy:
    if rule.strategy == "Custom":
        return _custom(rule, problems)
    if rule.strategy == "Priority":
        known = {authors[r.client]: r.priority for r in rule.priorities if r.client in authors}
        problems += [
            f"Priority names {ranked.client!r}, which is not a client of this cluster"
            for ranked in rule.priorities
            if ranked.client not in authors
        ]
        return Priority(known)
    return _SIMPLE[rule.strategy]()


def _custom(rule: StrategyRule, problems: list[str]) -> Strategy:
    name = rule.resolver or "CEL"
    try:
        if rule.expression:
            return cel_resolver(name, rule.expression)
        resolvers = load_resolvers()
        if rule.resolver in resolvers:
            return resolvers[rule.resolver]
        problem = f"the resolver {rule.resolver!r} is not installed here"
    except ResolverError as error:
        problem = str(error)
    problems.append(problem)

    def missing(values: Sequence[Value]) -> Value:  # noqa: ARG001
        raise BadValue(problem)

    return Custom(name, missing)
