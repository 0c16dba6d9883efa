"""etcd's requests and responses, for `Client.execute` and `Client.txn`."""

from dwcp_protocol.messages.operations import (
    Compare,
    DeleteRangeRequest,
    DeleteRangeResponse,
    Failure,
    KeyValue,
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
    StatusResponse,
    TxnRequest,
    TxnResponse,
)

__all__ = [
    "Compare",
    "DeleteRangeRequest",
    "DeleteRangeResponse",
    "Failure",
    "KeyValue",
    "PutRequest",
    "PutResponse",
    "RangeRequest",
    "RangeResponse",
    "StatusResponse",
    "TxnRequest",
    "TxnResponse",
]
