"""A custom resolver for the clients and members that run in the test's process."""

from importlib.metadata import EntryPoint

import pytest

from dwcp_runtime.documents import resolvers


def install_largest(monkeypatch: pytest.MonkeyPatch) -> None:
    """Offer `max` as the resolver "largest"."""
    point = EntryPoint("largest", "builtins:max", resolvers.GROUP)
    monkeypatch.setattr(resolvers, "entry_points", lambda group: [point])
