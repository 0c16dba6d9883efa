"""The event loop of replicas and gateways: uvloop, with a workaround for one of its bugs."""

from __future__ import annotations

from typing import Any

import uvloop


class EventLoop(uvloop.Loop):
    """A uvloop loop that closes each file descriptor only once."""

    async def create_connection(self, *args: Any, **kwargs: Any) -> Any:
        """Open a connection. The loop becomes the only owner of `sock`, if one is given.

        If the peer resets the connection before the TLS handshake, uvloop 0.23 closes the
        descriptor but leaves it in `sock`. The garbage collector then closes it again, when the
        number belongs to another connection or file.
        """
        try:
            return await super().create_connection(*args, **kwargs)
        finally:
            if (sock := kwargs.get("sock")) is not None:
                sock.detach()
