"""The limits and errors that the WebSockets of clients and members share.

The other end of a connection may be malicious. These limits keep it from holding a dead connection
open, or from occupying the event loop with a flood of frames.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from dwcp.limits import Allowance

CLOSE_S_MAX: Final = 0.5
SILENT_HEARTBEATS_MAX: Final = 3
FRAMES_PER_TURN: Final = 128
"""After this many frames, the reader yields to the event loop, so that other work can run."""
HEADER_BYTES_MAX: Final = 14


class FrameError(Exception):
    """The other side sent a frame that ends the connection; `reason` is a reason code.

    `code` is the close code (RFC 6455), by default "policy violation".
    """

    def __init__(self, reason: str, code: int = 1008) -> None:
        super().__init__(reason)
        self.reason = reason
        self.code = code


def ping_allowance() -> Allowance[None]:
    """How many pings and pongs one connection may receive."""
    return Allowance(per_s=10, burst=100)


@contextmanager
def connecting(expected: type[Exception] = OSError) -> Iterator[None]:
    """Turn unexpected errors while connecting into an OSError.

    Another party chooses the address and the answer, so it could provoke almost any exception.
    """
    try:
        yield
    except (OSError, expected):
        raise
    except Exception as error:
        raise ConnectionError(repr(error)) from error
