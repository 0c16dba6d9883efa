"""Keeps a client's conflict strategies in sync with the cluster's settings.

The strategies decide which of several concurrent writes a document shows. A client with a file
saves them there, so that it shows the same values after an offline start.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from dwcp import errors
from dwcp.crdt import Resolutions
from dwcp.documents._sync.client_file import ClientFile
from dwcp.documents._sync.hooks import Hooks
from dwcp.documents.strategies import choose
from dwcp.wire.documents.strategies import StrategiesGetRequest, StrategiesResponse, StrategyRule

_log = logging.getLogger("dwcp.strategies")


class StrategyFollower:
    """Gives the strategies to `resolutions`, and calls `on_change` when it has fetched new ones."""

    def __init__(
        self,
        resolutions: Resolutions,
        hooks: Hooks,
        file: ClientFile | None,
        on_change: Callable[[], None],
    ) -> None:
        self._resolutions = resolutions
        self._hooks = hooks
        self._file = file
        self._on_change = on_change
        self._use(() if file is None else file.strategies())

    async def follow(self, timeout_ms: int) -> bool:
        """Fetch and apply the strategies. If that fails, keep the old ones and return False."""
        try:
            _, agreed = await self._hooks.ask(
                StrategiesGetRequest(), StrategiesResponse, timeout_ms
            )
        except errors.DWCPError:
            return False
        rules = agreed.settings.rules
        if self._file is not None:
            self._file.save_strategies(rules)
        if rules != self._rules or self._hooks.checker.records.current.clients != self._clients:
            self._use(rules)
            self._on_change()
        return True

    def _use(self, rules: tuple[StrategyRule, ...]) -> None:
        record = self._hooks.checker.records.current
        self._rules = rules
        self._clients = record.clients
        chosen = choose(rules, record)
        for problem in chosen.problems:
            _log.warning(
                "a conflict strategy cannot be used here, so values may differ: %s", problem
            )
        self._resolutions.follow(chosen.strategies)
