"""Checks that no edit of a number or a message changes the replicated state unnoticed.

    PYTHONPATH=tests python -m support.mutations [--seed SEED] [PATTERN]

Each number and message (literals.py) of the store, the constants and the sentences is changed in
turn. Either one of two checks must fail: the recorded logs or the pinned numbers. Or fresh
random logs must have the same results and digests as without the change.

No file is edited. A forked process changes a syntax tree, and imports our packages again. It
replays only the logs that use the literal, which a first run without changes has found out.

To save time, a single change meets only the quickest of those logs. The changes that pass them are
then made together, on all logs, and bisected if one differs. Constants skip that step, because each
must fail the pinned numbers anyway. So their split between the two checks can vary a little.
"""

from __future__ import annotations

import argparse
import ast
import builtins
import gc
import linecache
import multiprocessing
import re
import resource
import secrets
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from enum import StrEnum
from importlib import import_module
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import CodeType
from typing import Final, TypeVar
from unittest.mock import patch

from dwcp.wire import constants, reasons
from dwcp_replica import store
from support import pinned_numbers
from support.logs.log import Log, files_in, load
from support.logs.scenarios import SCENARIOS, random_log
from support.mutations.literals import Literal, Sources

T = TypeVar("T")
CHANGED_FILES: Final = (
    *sorted(map(str, Path(store.__file__).parent.rglob("*.py"))),
    reasons.__file__,
    constants.__file__,
)
PACKAGES: Final = ("dwcp", "support.logs", "support.pinned_numbers")
QUICK_S: Final = 0.5
CPU_S_MAX: Final = 60
"""A change can cause an endless loop."""


class Verdict(StrEnum):
    LOGS = "fails the recorded logs"
    PIN = "fails the pinned numbers"
    EQUAL = "equal"
    UNUSED = "equal, no log uses it"
    UNNOTICED = "UNNOTICED"


@dataclass(frozen=True)
class MeasuredLog:
    """`used` has the ids of the nodes that a replay evaluates."""

    log: Log
    used: set[int]
    cpu_s: float


def in_fork(function: Callable[[], T]) -> T | None:
    """The result of a function in a copy of this process, or None if that process fails."""
    receiver, sender = multiprocessing.Pipe(duplex=False)

    def run() -> None:
        gc.freeze()  # or the collector would scan and copy all the trees
        gc.set_threshold(100_000)
        resource.setrlimit(resource.RLIMIT_CPU, (CPU_S_MAX, CPU_S_MAX))
        sender.send(function())

    process = multiprocessing.get_context("fork").Process(target=run)
    process.start()
    sender.close()
    result: T | None = None
    with receiver, suppress(EOFError):
        result = receiver.recv()
    process.join()
    return result


def import_from_trees(trees: dict[str, ast.Module]) -> None:
    """Forget our modules. From now on, these trees are imported instead of their files."""
    from_file = SourceFileLoader.get_code

    def get_code(loader: SourceFileLoader, name: str) -> CodeType | None:
        if loader.path in trees:
            return compile(trees[loader.path], loader.path, "exec", dont_inherit=True)
        return from_file(loader, name)

    patch.object(SourceFileLoader, "get_code", get_code).start()
    for name in list(sys.modules):
        if name.startswith(PACKAGES):
            del sys.modules[name]


def first_difference(log: Log) -> object:
    """Replay a log with the modules that were imported last."""
    return import_module("support.logs.log").first_difference(log)


def pin_differences() -> object:
    return import_module(pinned_numbers.__name__).differences()


def measure(sources: Sources, uses: set[ast.expr], logs: list[Log]) -> list[MeasuredLog]:
    """Replay the logs without a change, and note what they evaluate. The quickest comes first."""
    used: set[int] = set()

    def note_use(node_id: int, value: T) -> T:
        used.add(node_id)
        return value

    def replay_all() -> list[tuple[set[int], float]]:
        vars(builtins)["note_use"] = note_use
        function = ast.Name("note_use", ast.Load())
        for node in uses:
            sources.replace(node, ast.Call(function, [ast.Constant(id(node)), node], []))
        import_from_trees(sources.trees)
        import_module("support.logs.log")
        while_importing = used.copy()
        rows = []
        for log in logs:
            started_s = time.process_time()
            assert first_difference(log) is None
            rows.append((used | while_importing, time.process_time() - started_s))
            used.clear()
        return rows

    rows = in_fork(replay_all)
    if rows is None:
        raise SystemExit("the logs fail even without a change")
    measured = [MeasuredLog(log, *row) for log, row in zip(logs, rows, strict=True)]
    return sorted(measured, key=lambda log: log.cpu_s)


class Trial:
    """Changes literals, and finds out which check notices it."""

    def __init__(self, sources: Sources, literals: list[Literal], fresh: list[Log]) -> None:
        self._sources = sources
        self._uses = {literal: sources.uses(literal) for literal in literals}
        all_uses = set().union(*self._uses.values())
        self._recorded = measure(sources, all_uses, [load(path) for path in files_in()])
        self._fresh = measure(sources, all_uses, fresh)

    def verdicts(self) -> Iterator[tuple[Literal, Verdict]]:
        """One verdict for each literal."""
        undecided = []
        for literal in self._uses:
            if literal.path == constants.__file__:
                continue
            if not any(self._is_used(literal, log) for log in self._recorded + self._fresh):
                yield literal, Verdict.UNUSED
            elif self._differs([literal], self._quickest(literal, self._recorded)):
                yield literal, Verdict.LOGS
            else:
                undecided.append(literal)
        for logs, verdict in ((self._recorded, Verdict.LOGS), (self._fresh, Verdict.UNNOTICED)):
            for log in logs:
                used = [literal for literal in undecided if self._is_used(literal, log)]
                for literal in self._causes(used, log):
                    undecided.remove(literal)
                    yield literal, verdict
        for literal in undecided:
            differs = self._differs([literal], self._quickest(literal, self._fresh))
            yield literal, Verdict.UNNOTICED if differs else Verdict.EQUAL
        for literal in self._uses:
            if literal.path == constants.__file__:
                yield literal, self._verdict_on_constant(literal)

    def _verdict_on_constant(self, literal: Literal) -> Verdict:
        if not self._fails([literal], pin_differences):
            return Verdict.UNNOTICED
        differs = self._differs([literal], self._quickest(literal, self._recorded))
        return Verdict.LOGS if differs else Verdict.PIN

    def _is_used(self, literal: Literal, log: MeasuredLog) -> bool:
        return any(id(node) in log.used for node in self._uses[literal])

    def _quickest(self, literal: Literal, logs: list[MeasuredLog]) -> list[MeasuredLog]:
        """The first logs that use a literal, until they take QUICK_S together."""
        chosen = []
        total_s = 0.0
        for log in logs:
            if total_s < QUICK_S and self._is_used(literal, log):
                chosen.append(log)
                total_s += log.cpu_s
        return chosen

    def _causes(self, literals: list[Literal], log: MeasuredLog) -> list[Literal]:
        """Change the literals together. If the log differs, find those that cause it alone."""
        if not literals or not self._differs(literals, [log]):
            return []
        if len(literals) == 1:
            return literals
        half = len(literals) // 2
        return self._causes(literals[:half], log) + self._causes(literals[half:], log)

    def _differs(self, literals: list[Literal], logs: list[MeasuredLog]) -> bool:
        def replay() -> bool:
            return any(first_difference(measured.log) for measured in logs)

        return bool(logs) and self._fails(literals, replay)

    def _fails(self, literals: list[Literal], differences: Callable[[], object]) -> bool:
        """True if the changed code has differences, raises an error or hangs."""

        def passes() -> bool:
            for literal in literals:
                self._sources.replace(literal.node, literal.changed())
            paths = {literal.path for literal in literals}
            import_from_trees({path: self._sources.trees[path] for path in paths})
            with suppress(Exception):
                return not differences()
            return False

        return not in_fork(passes)


def describe(literal: Literal) -> str:
    node = literal.node
    line = linecache.getline(literal.path, node.lineno).strip()
    return f"{Path(literal.path).name}:{node.lineno}:{node.col_offset} {line}"


def main(seed: int, pattern: str) -> int:
    print(f"replay: python -m support.mutations --seed {seed}", flush=True)
    if pinned_numbers.differences():
        raise SystemExit("the pinned numbers differ even without a change")
    fresh_logs = [random_log(seed, name) for name in SCENARIOS]
    ours = [module for name, module in sys.modules.items() if name.startswith("dwcp")]
    sources = Sources({*CHANGED_FILES, *(str(module.__file__) for module in ours)})
    literals = [literal for path in CHANGED_FILES for literal in sources.literals(path)]
    chosen = [literal for literal in literals if re.search(pattern, describe(literal))]
    counts: Counter[tuple[str, Verdict]] = Counter()
    for literal, verdict in Trial(sources, chosen, fresh_logs).verdicts():
        counts["messages" if literal.number is None else "numbers", verdict] += 1
        print(f"{verdict:30} {describe(literal)}", flush=True)
    print(f"\n{'':30} numbers messages")
    for verdict in Verdict:
        print(f"{verdict:30} {counts['numbers', verdict]:7} {counts['messages', verdict]:8}")
    return int(any(verdict is Verdict.UNNOTICED for _, verdict in counts))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="Change each number and message of the store.")
    parser.add_argument("--seed", type=int, default=secrets.randbits(32), help="of the fresh logs")
    parser.add_argument("pattern", nargs="?", default="", help="only files or lines that match")
    arguments = parser.parse_args()
    sys.exit(main(arguments.seed, arguments.pattern))
