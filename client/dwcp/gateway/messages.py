"""Pure conversions from etcd's protobuf messages to operations, and from results to messages."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, Literal, TypeVar, get_args

from dwcp.gateway.json_mapping import BadMessageError
from dwcp.gateway.proto import rpc_pb2 as pb
from dwcp.gateway.proto.kv_pb2 import Event
from dwcp.gateway.proto.kv_pb2 import KeyValue as KeyValueMessage
from dwcp.wire.operations import (
    Compare,
    DeleteRangeRequest,
    DeleteRangeResponse,
    KeyValue,
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
    TxnOperation,
    TxnRequest,
    TxnResponse,
    TxnResult,
)
from dwcp.wire.watch import WatchEvent

_Order = Literal["NONE", "ASCEND", "DESCEND"]
_SortTarget = Literal["KEY", "VERSION", "CREATE", "MOD", "VALUE"]
_Result = Literal["EQUAL", "GREATER", "LESS", "NOT_EQUAL"]
_Target = Literal["VERSION", "CREATE", "MOD", "VALUE", "LEASE"]
_ORDERS: Final[tuple[_Order, ...]] = get_args(_Order)
_SORT_TARGETS: Final[tuple[_SortTarget, ...]] = get_args(_SortTarget)
_RESULTS: Final[tuple[_Result, ...]] = get_args(_Result)
_TARGETS: Final[tuple[_Target, ...]] = get_args(_Target)
_T = TypeVar("_T")


def named(names: tuple[_T, ...], number: int, where: str) -> _T:
    """The name of an enum value. Protobuf accepts unknown numbers; this raises BadMessageError."""
    if not 0 <= number < len(names):
        raise BadMessageError(f"{where} is not one of {', '.join(map(str, names))}")
    return names[number]


# --- in ----------------------------------------------------------------------------------------


def range_of(m: pb.RangeRequest) -> RangeRequest:
    """Convert a range request. Raises BadMessageError."""
    return RangeRequest(
        m.key,
        m.range_end,
        m.limit,
        m.revision,
        named(_ORDERS, m.sort_order, "sort_order"),
        named(_SORT_TARGETS, m.sort_target, "sort_target"),
        m.serializable,
        m.keys_only,
        m.count_only,
        m.min_mod_revision,
        m.max_mod_revision,
        m.min_create_revision,
        m.max_create_revision,
    )


def put_of(m: pb.PutRequest) -> PutRequest:
    """Convert a put request."""
    return PutRequest(m.key, m.value, m.lease, m.prev_kv, m.ignore_value, m.ignore_lease)


def delete_of(m: pb.DeleteRangeRequest) -> DeleteRangeRequest:
    """Convert a delete request."""
    return DeleteRangeRequest(m.key, m.range_end, m.prev_kv)


def txn_of(m: pb.TxnRequest) -> TxnRequest:
    """Convert a transaction. Raises BadMessageError."""
    return TxnRequest(
        tuple(_compare(one) for one in m.compare),
        tuple(_operation(one) for one in m.success),
        tuple(_operation(one) for one in m.failure),
    )


def _compare(m: pb.Compare) -> Compare:
    target = named(_TARGETS, m.target, "compare.target")
    result = named(_RESULTS, m.result, "compare.result")
    return Compare(
        m.key,
        target,
        result,
        m.version,
        m.create_revision,
        m.mod_revision,
        m.value,
        m.lease,
        m.range_end,
    )


def _operation(m: pb.RequestOp) -> TxnOperation:
    match m.WhichOneof("request"):
        case "request_range":
            return range_of(m.request_range)
        case "request_put":
            return put_of(m.request_put)
        case "request_delete_range":
            return delete_of(m.request_delete_range)
        case "request_txn":
            return txn_of(m.request_txn)
        case _:
            raise BadMessageError("etcdserver: key not found")  # an empty operation


# --- out ---------------------------------------------------------------------------------------


def key_value(kv: KeyValue) -> KeyValueMessage:
    """A key as stored."""
    return KeyValueMessage(
        key=kv.key,
        create_revision=kv.create_revision,
        mod_revision=kv.mod_revision,
        version=kv.version,
        value=kv.value,
        lease=kv.lease,
    )


def put_response(result: PutResponse, header: pb.ResponseHeader) -> pb.PutResponse:
    """etcd's answer to a put."""
    if result.prev_kv is None:
        return pb.PutResponse(header=header)
    return pb.PutResponse(header=header, prev_kv=key_value(result.prev_kv))


def range_response(result: RangeResponse, header: pb.ResponseHeader) -> pb.RangeResponse:
    """etcd's answer to a range."""
    return pb.RangeResponse(
        header=header, kvs=map(key_value, result.kvs), more=result.more, count=result.count
    )


def delete_response(
    result: DeleteRangeResponse, header: pb.ResponseHeader
) -> pb.DeleteRangeResponse:
    """etcd's answer to a deletion."""
    return pb.DeleteRangeResponse(
        header=header, deleted=result.deleted, prev_kvs=map(key_value, result.prev_kvs)
    )


def txn_response(result: TxnResponse, header: pb.ResponseHeader) -> pb.TxnResponse:
    """etcd's answer to a transaction. The inner answers' headers contain only a revision."""
    before = header.revision - 1 if _writes(result) else header.revision
    responses, _ = _response_ops(result, header.revision, before)
    return pb.TxnResponse(header=header, succeeded=result.succeeded, responses=responses)


def _writes(result: TxnResult) -> bool:
    match result:
        case PutResponse():
            return True
        case DeleteRangeResponse():
            return result.deleted > 0
        case TxnResponse():
            return any(map(_writes, result.responses))
        case _:
            return False


def _response_ops(
    result: TxnResponse, revision: int, reached: int
) -> tuple[list[pb.ResponseOp], int]:
    """The answers in a transaction, and the revision that they have reached.

    Before the first write, this is the previous transaction's revision. etcd reports none for a
    nested transaction.
    """
    made: list[pb.ResponseOp] = []
    for one in result.responses:
        if isinstance(one, TxnResponse):
            inner, reached = _response_ops(one, revision, reached)
            txn = pb.TxnResponse(
                header=pb.ResponseHeader(), succeeded=one.succeeded, responses=inner
            )
            made.append(pb.ResponseOp(response_txn=txn))
            continue
        reached = revision if _writes(one) else reached
        made.append(_response_op(one, pb.ResponseHeader(revision=reached)))
    return made, reached


def _response_op(
    result: PutResponse | RangeResponse | DeleteRangeResponse, header: pb.ResponseHeader
) -> pb.ResponseOp:
    match result:
        case PutResponse():
            return pb.ResponseOp(response_put=put_response(result, header))
        case RangeResponse():
            return pb.ResponseOp(response_range=range_response(result, header))
        case DeleteRangeResponse():
            return pb.ResponseOp(response_delete_range=delete_response(result, header))


def event_messages(events: Iterable[WatchEvent]) -> list[Event]:
    """Convert a watch's events."""
    return [
        Event(
            type=Event.PUT if event.type == "PUT" else Event.DELETE,
            kv=key_value(event.kv),
            prev_kv=None if event.prev_kv is None else key_value(event.prev_kv),
        )
        for event in events
    ]
