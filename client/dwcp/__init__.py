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
    from dwcp.api.lease import Lease as Lease
    from dwcp.api.watch import Watch as Watch
    from dwcp.client import Client as Client
    from dwcp.documents.doc import Change as Change
    from dwcp.documents.doc import Doc as Doc
    from dwcp.documents.prefix_watch import DocumentChange as DocumentChange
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
    from dwcp.kv.results import DeleteResult as DeleteResult
    from dwcp.kv.results import DocumentList as DocumentList
    from dwcp.kv.results import ExecuteResult as ExecuteResult
    from dwcp.kv.results import Header as Header
    from dwcp.kv.results import LeaseResult as LeaseResult
    from dwcp.kv.results import LeasesResult as LeasesResult
    from dwcp.kv.results import LeaseTimeToLiveResult as LeaseTimeToLiveResult
    from dwcp.kv.results import PutResult as PutResult
    from dwcp.kv.results import RangeResult as RangeResult
    from dwcp.kv.results import StatusResult as StatusResult
    from dwcp.kv.results import TxnResult as TxnResult
    from dwcp.kv.results import WatchResponse as WatchResponse
    from dwcp.kv.scan import Scan as Scan
    from dwcp.kv.txn import Condition as Condition
    from dwcp.kv.txn import Delete as Delete
    from dwcp.kv.txn import Get as Get
    from dwcp.kv.txn import Key as Key
    from dwcp.kv.txn import Op as Op
    from dwcp.kv.txn import Put as Put
    from dwcp.kv.txn import Txn as Txn
    from dwcp.proofs.receipts import VerifiedReceipt as VerifiedReceipt
    from dwcp.proofs.receipts import verify_receipt as verify_receipt
    from dwcp.recipes.lock import Election as Election
    from dwcp.recipes.lock import Lock as Lock
    from dwcp.recipes.mirror import Mirror as Mirror
    from dwcp.recipes.mirror import Snapshot as Snapshot
    from dwcp.sync import SyncClient as SyncClient
    from dwcp_protocol.keys import prefix_end as prefix_end
    from dwcp_protocol.messages.codes import Code as Code
    from dwcp_protocol.messages.documents.devices import Device as Device
    from dwcp_protocol.messages.documents.strategies import DocumentSettings as DocumentSettings
    from dwcp_protocol.messages.documents.strategies import StrategyRule as StrategyRule
    from dwcp_protocol.messages.operations import Compare as Compare
    from dwcp_protocol.messages.operations import DeleteRangeRequest as DeleteRangeRequest
    from dwcp_protocol.messages.operations import Failure as Failure
    from dwcp_protocol.messages.operations import KeyValue as KeyValue
    from dwcp_protocol.messages.operations import PutRequest as PutRequest
    from dwcp_protocol.messages.operations import RangeRequest as RangeRequest
    from dwcp_protocol.messages.operations import TxnRequest as TxnRequest
    from dwcp_protocol.messages.reasons import Reason as Reason
    from dwcp_protocol.messages.records import EpochRecord as EpochRecord
    from dwcp_protocol.messages.records import SignedGenesis as SignedGenesis
    from dwcp_protocol.messages.rights import ClientRights as ClientRights
    from dwcp_protocol.messages.watch import WatchEvent as WatchEvent
    from dwcp_runtime.documents.errors import DocumentFileError as DocumentFileError
    from dwcp_runtime.identity import Ed25519Signer as Ed25519Signer
    from dwcp_runtime.identity import KeyFileError as KeyFileError

_NAMES = {
    "dwcp._session.operation_queue": "Limits",
    "dwcp.client": "Client",
    "dwcp.documents.doc": "Change Doc",
    "dwcp.documents.prefix_watch": "DocumentChange",
    "dwcp_protocol.messages.documents.devices": "Device",
    "dwcp.documents.unsent": "UnsentEdit",
    "dwcp_runtime.documents.errors": "DocumentFileError",
    "dwcp.errors": "BadCluster BadReceipt BrokenAnswer Busy ClientClosed ClientFailed "
    "Compacted Conflict DocumentDeleted DWCPError HistoryWentBack Indeterminate LockLost "
    "NotAcquired NotEnoughReplies NotExecuted Refused Stale TimedOut "
    "TooLarge",
    "dwcp_runtime.identity": "Ed25519Signer KeyFileError",
    "dwcp_protocol.keys": "prefix_end",
    "dwcp.api.lease": "Lease",
    "dwcp.proofs.receipts": "VerifiedReceipt verify_receipt",
    "dwcp.recipes.lock": "Election Lock",
    "dwcp.recipes.mirror": "Mirror Snapshot",
    "dwcp.kv.results": "DeleteResult DocumentList ExecuteResult Header LeaseResult "
    "LeasesResult LeaseTimeToLiveResult PutResult RangeResult "
    "StatusResult TxnResult WatchResponse",
    "dwcp.kv.scan": "Scan",
    "dwcp.sync": "SyncClient",
    "dwcp.kv.txn": "Condition Delete Get Key Op Put Txn",
    "dwcp.api.watch": "Watch",
    "dwcp_protocol.messages.codes": "Code",
    "dwcp_protocol.messages.reasons": "Reason",
    "dwcp_protocol.messages.documents.strategies": "DocumentSettings StrategyRule",
    "dwcp_protocol.messages.rights": "ClientRights",
    "dwcp_protocol.messages.operations": "Compare DeleteRangeRequest Failure KeyValue PutRequest "
    "RangeRequest TxnRequest",
    "dwcp_protocol.messages.records": "EpochRecord SignedGenesis",
    "dwcp_protocol.messages.watch": "WatchEvent",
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
