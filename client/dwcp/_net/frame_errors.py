"""Why a WebSocket was ended. These errors can be imported without aiohttp, which is slow."""


class FrameError(Exception):
    """The other side sent a frame that ends the connection; `reason` is a reason code.

    `code` is the close code (RFC 6455), by default "policy violation".
    """

    def __init__(self, reason: str, code: int = 1008) -> None:
        super().__init__(reason)
        self.reason, self.code = reason, code


class HelloError(FrameError):
    """The other side did not prove its key."""
