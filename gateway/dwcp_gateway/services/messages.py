"""Pure conversions from etcd's protobuf messages to operations, and from results to messages."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final, Literal, TypeVar, get_args

from dwcp.wire.constants import MAX_TXN_OPERATIONS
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
    writes,
)
from dwcp.wire.watch import WatchEvent
from dwcp_gateway.json_mapping import TOO_MANY_OPERATIONS, BadMessageError
from dwcp_gateway.proto import rpc_pb2 as pb
from dwcp_gateway.proto.kv_pb2 import Event
from dwcp_gateway.proto.kv_pb2 import KeyValue as KeyValueMessage

_Order = Literal["NONE", "ASCEND", "DESCEND"]
_SortTarget = Literal["KEY", "VERSION", "CREATE", "MOD", "VALUE"]
_Result = Literal["EQUAL", "GREATER", "LESS", "NOT_EQUAL"]
_Target = Literal["VERSION", "CREATE", "MOD", "VALUE", "LEASE"]
_ORDERS: Final[tuple[_Order, ...]] = get_args(_Order)
_SORT_TARGETS: Final[tuple[_SortTarget, ...]] = get_args(_SortTarget)
_RESULTS: Final[tuple[_Result, ...]] = get_args(_Result)
_TARGETS: Final[tuple[_Target, ...]] = get_args(_Target)
_T = TypeVar("_T")
ITEMS_MAX: Final = 20_000
"""The comparisons and operations of one transaction, including nested ones."""


def enum_name(names: tuple[_T, ...], number: int, where: str) -> _T:
    """The name of an enum value. Protobuf accepts unknown numbers; this raises BadMessageError."""
    if not 0 <= number < len(names):
        raise BadMessageError(f"{where} is not one of {', '.join(map(str, names))}")
    return names[number]


# --- requests ----------------------------------------------------------------------------------


def range_of(m: pb.RangeRequest) -> RangeRequest:
    """Convert a range request. Raises BadMessageError."""
    order = m.sort_order
    target = m.sort_target
    if not (0 <= order < len(_ORDERS) and 0 <= target < len(_SORT_TARGETS)):
        raise BadMessageError("etcdserver: invalid sort option")
    return RangeRequest(
        m.key,
        m.range_end,
        m.limit,
        m.revision,
        _ORDERS[order],
        _SORT_TARGETS[target],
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


def txn_of(m: pb.TxnRequest, left: list[int] | None = None) -> TxnRequest:
    """Convert a transaction. Raises BadMessageError.

    `left` holds how many more items the outer transaction may have. A million items fit into one
    request, and converting them would stall all other callers.
    """
    compare = m.compare
    success = m.success
    failure = m.failure
    left = left or [ITEMS_MAX]
    left[0] -= len(compare) + len(success) + len(failure)
    if left[0] < 0 or max(len(compare), len(success), len(failure)) > MAX_TXN_OPERATIONS:
        raise BadMessageError(TOO_MANY_OPERATIONS)
    # slices are lists, which are faster to iterate over than protobuf's containers
    return TxnRequest(
        tuple(map(_compare, compare[:])),
        tuple([_operation(one, left) for one in success[:]]),
        tuple([_operation(one, left) for one in failure[:]]),
    )


def _compare(m: pb.Compare) -> Compare:
    target = enum_name(_TARGETS, m.target, "compare.target")
    result = enum_name(_RESULTS, m.result, "compare.result")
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


def _operation(m: pb.RequestOp, left: list[int]) -> TxnOperation:
    match m.WhichOneof("request"):
        case "request_range":
            return range_of(m.request_range)
        case "request_put":
            return put_of(m.request_put)
        case "request_delete_range":
            return delete_of(m.request_delete_range)
        case "request_txn":
            return txn_of(m.request_txn, left)
        case _:
            raise BadMessageError("etcdserver: key not found")  # an empty operation


# --- responses ---------------------------------------------------------------------------------


def key_value(
    kv: KeyValue, make: Callable[..., KeyValueMessage] = KeyValueMessage
) -> KeyValueMessage:
    """Convert a stored key. `make` can be a list's `add`, which saves a copy."""
    return make(
        key=kv.key,
        create_revision=kv.create_revision,
        mod_revision=kv.mod_revision,
        version=kv.version,
        value=kv.value,
        lease=kv.lease,
    )


def put_response(result: PutResponse, header: pb.ResponseHeader) -> pb.PutResponse:
    """etcd's answer to a put."""
    return _fill_put(pb.PutResponse(header=header), result)


def range_response(result: RangeResponse, header: pb.ResponseHeader) -> pb.RangeResponse:
    """etcd's answer to a range."""
    return _fill_range(pb.RangeResponse(header=header), result)


def delete_response(
    result: DeleteRangeResponse, header: pb.ResponseHeader
) -> pb.DeleteRangeResponse:
    """etcd's answer to a deletion."""
    return _fill_delete(pb.DeleteRangeResponse(header=header), result)


def txn_response(result: TxnResponse, header: pb.ResponseHeader) -> pb.TxnResponse:
    """etcd's answer to a transaction. The inner answers' headers contain only a revision."""
    answer = pb.TxnResponse(header=header)
    revision = header.revision
    _fill_txn(answer, result, revision, revision - writes(result))
    return answer


# Messages are filled in place: a message that is passed to another one is copied, at each level.


def _fill_put(answer: pb.PutResponse, result: PutResponse) -> pb.PutResponse:
    if result.prev_kv is not None:
        answer.prev_kv.CopyFrom(key_value(result.prev_kv))
    return answer


def _fill_range(answer: pb.RangeResponse, result: RangeResponse) -> pb.RangeResponse:
    answer.more, answer.count = result.more, result.count
    for kv in result.kvs:
        key_value(kv, answer.kvs.add)
    return answer


def _fill_delete(
    answer: pb.DeleteRangeResponse, result: DeleteRangeResponse
) -> pb.DeleteRangeResponse:
    answer.deleted = result.deleted
    for kv in result.prev_kvs:
        key_value(kv, answer.prev_kvs.add)
    return answer


def _fill_txn(answer: pb.TxnResponse, result: TxnResponse, revision: int, reached: int) -> int:
    """Add a transaction's answers, and return the revision that they have reached.

    Before the first write, this is the previous transaction's revision. etcd reports none for a
    nested transaction.
    """
    answer.succeeded = result.succeeded
    for one in result.responses:
        step = answer.responses.add()
        if isinstance(one, TxnResponse):
            step.response_txn.header.SetInParent()
            reached = _fill_txn(step.response_txn, one, revision, reached)
        elif isinstance(one, RangeResponse):
            _fill_range(step.response_range, one).header.revision = reached
        elif isinstance(one, PutResponse):
            _fill_put(step.response_put, one).header.revision = reached = revision
        else:
            reached = revision if one.deleted else reached
            _fill_delete(step.response_delete_range, one).header.revision = reached
    return reached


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
