"""gRPC's status codes. The store, the client and the gateway use them as etcd does."""

from enum import IntEnum
from typing import Final


class Code(IntEnum):
    """A gRPC status code: why an operation was refused.

    A code is encoded as its number, and is decoded as a plain `int`. Compare codes with `==`:

        except dwcp.Refused as refused:
            if refused.code == dwcp.Code.NOT_FOUND: ...
    """

    OK = 0
    CANCELLED = 1
    UNKNOWN = 2
    INVALID_ARGUMENT = 3
    DEADLINE_EXCEEDED = 4
    NOT_FOUND = 5
    ALREADY_EXISTS = 6
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    ABORTED = 10
    OUT_OF_RANGE = 11
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    DATA_LOSS = 15
    UNAUTHENTICATED = 16

    @property
    def go_name(self) -> str:
        """The name as gRPC for Go prints it in an error, such as `InvalidArgument`."""
        special = {Code.OK: "OK", Code.CANCELLED: "Canceled"}
        return special.get(self) or self.name.title().replace("_", "")


ANSWER_DROPPED: Final = Code.DATA_LOSS
"""A repeated request was executed earlier, but its results are no longer stored."""
SESSION_EVICTED: Final = Code.ABORTED
"""A request was never executed, because the cluster has forgotten its session."""
