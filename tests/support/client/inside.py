"""The parts of a running client that tests observe, but that no program needs."""

from __future__ import annotations

from dwcp import Client
from dwcp._session.session import SessionCore
from dwcp.driver import driver_of
from dwcp.subscription import Subscriptions


def session_core_of(client: Client) -> SessionCore:
    return driver_of(client)._core


def watches_of(client: Client) -> Subscriptions:
    return driver_of(client)._watches
