"""Looks up the names of members, so that one that hangs delays no other.

A lookup cannot be cancelled, and event loops have only a few threads for them. A site could keep
all of those busy with a name server that never answers. Here each name has a thread of its own.
"""

from __future__ import annotations

import asyncio
import ipaddress
import socket
import threading
from concurrent.futures import Future
from contextlib import suppress
from typing import Any

from dwcp import system

_Question = tuple[str, int, int]
_running: dict[_Question, Future[Any]] = {}
system.at_fork(after_in_child=_running.clear)  # a child process has none of the threads


async def resolve(host: str, port: int, flags: int = 0) -> list[tuple[str, int]]:
    """The IP addresses and ports to try. Raises OSError.

    If the event loop has the attribute `resolves_names`, its own `getaddrinfo` is used.
    """
    loop = asyncio.get_running_loop()
    with suppress(ValueError):
        return [(str(ipaddress.ip_address(host)), port)]
    found: Any
    if hasattr(loop, "resolves_names"):
        found = await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=flags)
    else:
        found = await asyncio.wrap_future(_lookup((host, port, flags)))
    return [address[:2] for *_, address in found]


def _lookup(question: _Question) -> Future[Any]:
    """Start a lookup, or join the one that is running."""
    new: Future[Any] = Future()
    new.set_running_or_notify_cancel()  # a caller that gives up must not cancel it for the others
    if (running := _running.setdefault(question, new)) is new:
        try:
            threading.Thread(target=_ask, args=question, name="dwcp-dns", daemon=True).start()
        except RuntimeError as error:  # too many threads
            _running.pop(question).set_exception(OSError(str(error)))
    return running


def _ask(host: str, port: int, flags: int) -> None:
    try:
        found = socket.getaddrinfo(host, port, 0, socket.SOCK_STREAM, 0, flags)
    except Exception as error:  # noqa: BLE001 - raised in the callers
        _running.pop((host, port, flags)).set_exception(error)
    else:
        _running.pop((host, port, flags)).set_result(found)
