"""Limits and errors for WebSockets, shared by clients and cluster members.

The other end of a connection may be malicious. These limits keep it from holding a dead connection
open, or from occupying the event loop with a flood of frames.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from dwcp_protocol.limits import Allowance

CLOSE_S_MAX: Final = 0.5
SILENT_HEARTBEATS_MAX: Final = 3
FRAMES_PER_TURN: Final = 128
"""After this many frames, the reader yields to the event loop, so that other work can run."""
HEADER_BYTES_MAX: Final = 14


class FrameError(Exception):
    """The other side sent an unacceptable frame, so the connection must end.

    `reason` is a short label, such as "ping-flood". `code` is the WebSocket close code (RFC 6455).
    The default code means "policy violation".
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
    """Wrap an attempt to connect, and turn any unexpected exception into an OSError.

    A malicious member can publish a malformed address, or send a malformed response. Either can
    make the networking libraries raise almost any exception.
    """
    try:
        yield
    except OSError, expected:
        raise
    except Exception as error:
        raise ConnectionError(repr(error)) from error
