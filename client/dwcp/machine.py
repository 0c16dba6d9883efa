"""What you need to write your own state machine. See docs/how-to/state-machine.md."""

from dwcp_protocol.machine import CommandRefusedError, Machine, Moment, Records

__all__ = ["CommandRefusedError", "Machine", "Moment", "Records"]
