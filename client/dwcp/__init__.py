"""The client of DWCP, a key-value store that stays correct even if some servers are compromised.

    async with dwcp.Client.from_directory(".dwcp") as client:
        await client.put("colour", "blue")

This module exports the public names, but imports each name only when it is first used. Programs
that need only a part of this package, such as the `dwcp` command, therefore start faster.

docs/glossary.md defines the terms that this package uses.
"""

from importlib import import_module as _import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:  # `as` tells type checkers that a name is public
    from dwcp._session.operation_queue import Limits as Limits
    from dwcp.client import Client as Client
    from dwcp.documents.doc import Change as Change
    from dwcp.documents.doc import Doc as Doc
    from dwcp.documents.errors import DocumentFileError as DocumentFileError
    from dwcp.documents.unsent import UnsentEdit as UnsentEdit
    from dwcp.errors import BadCluster as BadCluster
    from dwcp.errors import BadReceipt as BadReceipt
    from dwcp.errors import BrokenAnswer as BrokenAnswer
    from dwcp.errors import Busy as Busy
    from dwcp.errors import ClientClosed as ClientClosed
    from dwcp.errors import ClientFailed as ClientFailed
    from dwcp.errors import Compacted as Compacted
    from dwcp.errors import Conflict as Conflict
    from dwcp.errors import DocumentDeleted as DocumentDeleted
    from dwcp.errors import DWCPError as DWCPError
    from dwcp.errors import HistoryWentBack as HistoryWentBack
    from dwcp.errors import Indeterminate as Indeterminate
    from dwcp.errors import LockLost as LockLost
    from dwcp.errors import NotAcquired as NotAcquired
    from dwcp.errors import NotEnoughReplies as NotEnoughReplies
    from dwcp.errors import NotExecuted as NotExecuted
    from dwcp.errors import Refused as Refused
    from dwcp.errors import Stale as Stale
    from dwcp.errors import TimedOut as TimedOut
    from dwcp.errors import TooLarge as TooLarge
    from dwcp.identity import Ed25519Signer as Ed25519Signer
    from dwcp.identity import KeyFileError as KeyFileError
    from dwcp.keys import prefix_end as prefix_end
    from dwcp.lease import Lease as Lease
    from dwcp.receipts import VerifiedReceipt as VerifiedReceipt
    from dwcp.receipts import verify_receipt as verify_receipt
    from dwcp.recipes.lock import Election as Election
    from dwcp.recipes.lock import Lock as Lock
    from dwcp.recipes.mirror import Mirror as Mirror
    from dwcp.recipes.mirror import Snapshot as Snapshot
    from dwcp.results import DeleteResult as DeleteResult
    from dwcp.results import DocumentList as DocumentList
    from dwcp.results import ExecuteResult as ExecuteResult
    from dwcp.results import Header as Header
    from dwcp.results import LeaseResult as LeaseResult
    from dwcp.results import LeasesResult as LeasesResult
    from dwcp.results import LeaseTimeToLiveResult as LeaseTimeToLiveResult
    from dwcp.results import PutResult as PutResult
    from dwcp.results import RangeResult as RangeResult
    from dwcp.results import StatusResult as StatusResult
    from dwcp.results import TxnResult as TxnResult
    from dwcp.results import WatchResponse as WatchResponse
    from dwcp.scan import Scan as Scan
    from dwcp.sync import SyncClient as SyncClient
    from dwcp.txn import Condition as Condition
    from dwcp.txn import Delete as Delete
    from dwcp.txn import Get as Get
    from dwcp.txn import Key as Key
    from dwcp.txn import Op as Op
    from dwcp.txn import Put as Put
    from dwcp.txn import Txn as Txn
    from dwcp.watch import Watch as Watch
    from dwcp.wire.codes import Code as Code
    from dwcp.wire.documents.strategies import DocumentSettings as DocumentSettings
    from dwcp.wire.documents.strategies import StrategyRule as StrategyRule
    from dwcp.wire.operations import Compare as Compare
    from dwcp.wire.operations import DeleteRangeRequest as DeleteRangeRequest
    from dwcp.wire.operations import Failure as Failure
    from dwcp.wire.operations import KeyValue as KeyValue
    from dwcp.wire.operations import PutRequest as PutRequest
    from dwcp.wire.operations import RangeRequest as RangeRequest
    from dwcp.wire.operations import TxnRequest as TxnRequest
    from dwcp.wire.reasons import Reason as Reason
    from dwcp.wire.records import EpochRecord as EpochRecord
    from dwcp.wire.records import SignedGenesis as SignedGenesis
    from dwcp.wire.rights import ClientRights as ClientRights
    from dwcp.wire.watch import WatchEvent as WatchEvent

_NAMES = {
    "dwcp._session.operation_queue": "Limits",
    "dwcp.client": "Client",
    "dwcp.documents.doc": "Change Doc",
    "dwcp.documents.unsent": "UnsentEdit",
    "dwcp.documents.errors": "DocumentFileError",
    "dwcp.errors": "BadCluster BadReceipt BrokenAnswer Busy ClientClosed ClientFailed "
    "Compacted Conflict DocumentDeleted DWCPError HistoryWentBack Indeterminate LockLost "
    "NotAcquired NotEnoughReplies NotExecuted Refused Stale TimedOut "
    "TooLarge",
    "dwcp.identity": "Ed25519Signer KeyFileError",
    "dwcp.keys": "prefix_end",
    "dwcp.lease": "Lease",
    "dwcp.receipts": "VerifiedReceipt verify_receipt",
    "dwcp.recipes.lock": "Election Lock",
    "dwcp.recipes.mirror": "Mirror Snapshot",
    "dwcp.results": "DeleteResult DocumentList ExecuteResult Header LeaseResult "
    "LeasesResult LeaseTimeToLiveResult PutResult RangeResult "
    "StatusResult TxnResult WatchResponse",
    "dwcp.scan": "Scan",
    "dwcp.sync": "SyncClient",
    "dwcp.txn": "Condition Delete Get Key Op Put Txn",
    "dwcp.watch": "Watch",
    "dwcp.wire.codes": "Code",
    "dwcp.wire.reasons": "Reason",
    "dwcp.wire.documents.strategies": "DocumentSettings StrategyRule",
    "dwcp.wire.rights": "ClientRights",
    "dwcp.wire.operations": "Compare DeleteRangeRequest Failure KeyValue PutRequest "
    "RangeRequest TxnRequest",
    "dwcp.wire.records": "EpochRecord SignedGenesis",
    "dwcp.wire.watch": "WatchEvent",
}
_MODULE_OF = {name: module for module, names in _NAMES.items() for name in names.split()}

# Hidden from type checkers. If they saw `__getattr__`, they would accept misspelled names.
if not TYPE_CHECKING:
    __all__ = sorted(_MODULE_OF)  # noqa: PLE0605

    def __getattr__(name: str) -> object:
        if name not in _MODULE_OF:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        value = getattr(_import_module(_MODULE_OF[name]), name)
        return globals().setdefault(name, value)  # later uses find the name without this function


def __dir__() -> list[str]:
    return sorted(_MODULE_OF)
