"""Builds the conflict strategies of a client or member from the rules in the cluster's settings.

If several authors write one value of a document at once, a strategy chooses the value to show. A
rule names the strategy for some documents and paths.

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
    """Build the strategies for these rules. Priority looks up its clients in the record."""
    chosen = ChosenStrategies(Strategies())
    for rule in rules:
        strategy = _strategy(rule, record, chosen.problems)
        if rule.match == "Prefix":
            chosen.strategies.below[rule.document, rule.path] = strategy
        else:
            chosen.strategies.chosen[rule.document, rule.path] = strategy
    return chosen


def _strategy(rule: StrategyRule, record: EpochRecord, problems: list[str]) -> Strategy:
    if rule.strategy == "Custom":
        return _custom(rule, problems)
    if rule.strategy == "Priority":
        return _priority(rule, record, problems)
    return _SIMPLE[rule.strategy]()


def _priority(rule: StrategyRule, record: EpochRecord, problems: list[str]) -> Strategy:
    sites = sites_of(record)
    founder = sites.policy.founder if sites else None
    current = {client.name for client in record.clients}
    priorities: dict[str, int] = {}
    for ranked in rule.priorities:
        names = [ranked.client]
        # When a cluster is shared between sites, its clients are renamed to NAME.SITE. The rules
        # are older than that, and mean the clients of the founding site.
        if founder:
            names.append(f"{ranked.client}.{founder}")
        priorities |= dict.fromkeys(names, ranked.priority)
        if current.isdisjoint(names):
            problems.append(
                f"Priority names {ranked.client!r}, which is not a client of this cluster"
            )
    return Priority(priorities)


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
