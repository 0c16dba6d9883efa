"""The event loop of our servers: uvloop, with three workarounds."""

from __future__ import annotations

import asyncio
import logging
from typing import Any, Final

import uvloop

from dwcp import system

_CANCEL_TIMEOUT_S: Final = 1.0

_log = logging.getLogger(__name__)


def on_loop_error(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """Log uncaught errors, except those of connections that closed during a write.

    uvloop can close a socket without telling the TLS layer, as when the loop ends. It calls a later
    write a fatal error of the SSL protocol.
    """
    error = context.get("exception")
    closed = isinstance(error, RuntimeError) and "the handler is closed" in str(error)
    if closed or isinstance(error, ConnectionError):
        _log.debug("connection-closed", extra={"detail": str(error)})
    else:
        loop.default_exception_handler(context)


class EventLoop(uvloop.Loop):
    """A uvloop loop that closes each file descriptor only once, and leaves no task behind."""

    def __init__(self) -> None:
        super().__init__()
        self.set_exception_handler(on_loop_error)

    async def create_connection(self, *args: Any, **kwargs: Any) -> Any:
        """Open a connection. The loop becomes the only owner of `sock`, if one is given.

        If the peer resets the connection before the TLS handshake, uvloop 0.23 closes the
        descriptor but leaves it in `sock`. The garbage collector then closes it again, when the
        number belongs to another connection or file.
        """
        try:
            made: Any = await super().create_connection(*args, **kwargs)
        finally:
            if (sock := kwargs.get("sock")) is not None:
                sock.detach()
        system.keep_alive(made[0])  # here it also reaches libraries, such as kopf's watches
        return made

    def close(self) -> None:
        """Cancel the remaining tasks, wait up to a second for them, and close the loop.

        asyncio.Runner cancels all tasks only once. But a server that has stopped listening still
        completes TLS handshakes, and starts a task for each. Such a task would end in a traceback
        when the interpreter exits.
        """
        due_s = self.time() + _CANCEL_TIMEOUT_S
        while not self.is_closed() and (tasks := asyncio.all_tasks(self)) and self.time() < due_s:
            for task in tasks:
                task.cancel()
            self.run_until_complete(asyncio.wait(tasks, timeout=due_s - self.time()))
        super().close()
