"""The client of DWCP, a key-value store that stays correct even if some servers are compromised.

    async with dwcp.Client.from_directory(".dwcp") as client:
        await client.put("colour", "blue")

Names are loaded when they are first used, so that the command line and the replicas, which
need only a part of this package, start quickly.
"""

from importlib import import_module as _import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from dwcp._session.operation_queue import Limits
    from dwcp.client import Client
    from dwcp.documents.doc import Change, Doc
    from dwcp.documents.errors import DocumentFileError
    from dwcp.errors import (
        BadCluster,
        BadReceipt,
        BrokenAnswer,
        Busy,
        ClientClosed,
        ClientFailed,
        Compacted,
        Conflict,
        DocumentDeleted,
        DWCPError,
        Indeterminate,
        LockLost,
        NotAcquired,
        NotEnoughReplies,
        NotExecuted,
        Refused,
        Stale,
        TimedOut,
        TooLarge,
    )
    from dwcp.identity import Ed25519Signer, KeyFileError
    from dwcp.keys import prefix_end
    from dwcp.lease import Lease
    from dwcp.receipts import VerifiedReceipt, verify_receipt
    from dwcp.recipes.lock import Election, Lock
    from dwcp.recipes.mirror import Mirror, Snapshot
    from dwcp.results import (
        DeleteResult,
        DocumentList,
        ExecuteResult,
        Header,
        LeaseResult,
        LeasesResult,
        LeaseTimeToLiveResult,
        PutResult,
        RangeResult,
        StatusResult,
        TxnResult,
        WatchResponse,
    )
    from dwcp.scan import Scan
    from dwcp.sync import SyncClient
    from dwcp.txn import Condition, Delete, Get, Key, Op, Put, Txn
    from dwcp.watch import Watch
    from dwcp.wire.codes import Code
    from dwcp.wire.documents.strategies import DocumentSettings, StrategyRule
    from dwcp.wire.operations import (
        Access,
        Compare,
        DeleteRangeRequest,
        Failure,
        Grant,
        KeyValue,
        PutRequest,
        RangeRequest,
        TxnRequest,
    )
    from dwcp.wire.records import EpochRecord, SignedGenesis
    from dwcp.wire.watch import WatchEvent

__all__ = [
    "Access",
    "BadCluster",
    "BadReceipt",
    "BrokenAnswer",
    "Busy",
    "Change",
    "Client",
    "ClientClosed",
    "ClientFailed",
    "Code",
    "Compacted",
    "Compare",
    "Condition",
    "Conflict",
    "DWCPError",
    "Delete",
    "DeleteRangeRequest",
    "DeleteResult",
    "Doc",
    "DocumentDeleted",
    "DocumentFileError",
    "DocumentList",
    "DocumentSettings",
    "Ed25519Signer",
    "Election",
    "EpochRecord",
    "ExecuteResult",
    "Failure",
    "Get",
    "Grant",
    "Header",
    "Indeterminate",
    "Key",
    "KeyFileError",
    "KeyValue",
    "Lease",
    "LeaseResult",
    "LeaseTimeToLiveResult",
    "LeasesResult",
    "Limits",
    "Lock",
    "LockLost",
    "Mirror",
    "NotAcquired",
    "NotEnoughReplies",
    "NotExecuted",
    "Op",
    "Put",
    "PutRequest",
    "PutResult",
    "RangeRequest",
    "RangeResult",
    "Refused",
    "Scan",
    "SignedGenesis",
    "Snapshot",
    "Stale",
    "StatusResult",
    "StrategyRule",
    "SyncClient",
    "TimedOut",
    "TooLarge",
    "Txn",
    "TxnRequest",
    "TxnResult",
    "VerifiedReceipt",
    "Watch",
    "WatchEvent",
    "WatchResponse",
    "prefix_end",
    "verify_receipt",
]

_HOMES = (
    "dwcp.wire.codes",
    "dwcp.errors",
    "dwcp.keys",
    "dwcp.results",
    "dwcp.wire.operations",
    "dwcp.wire.records",
    "dwcp.identity",
    "dwcp.scan",
    "dwcp.txn",
    "dwcp._session.operation_queue",
    "dwcp.client",
    "dwcp.lease",
    "dwcp.recipes.lock",
    "dwcp.recipes.mirror",
    "dwcp.watch",
    "dwcp.wire.watch",
    "dwcp.wire.documents.strategies",
    "dwcp.receipts",
    "dwcp.documents.errors",
    "dwcp.documents.doc",
    "dwcp.sync",
)


if not TYPE_CHECKING:  # type checkers would accept any name, even a misspelled one

    def __getattr__(name: str) -> object:
        if name in __all__:
            for home in map(_import_module, _HOMES):
                if hasattr(home, name):
                    return globals().setdefault(name, getattr(home, name))
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    return __all__
