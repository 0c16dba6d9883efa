"""The revisions that clients see after the two stores have changed roles.

Each store counts its own revisions. Clients must never see one go back, and an old one must never
match a key that has changed since. So when the roles change, `offset` becomes the last revision
that clients have seen, and is added to all revisions of the new leader. `floor` is the new leader's
own revision at that moment. Its history is compacted just before.

To a client it looks as if the store had been compacted at the moment of the change. etcd does the
same when it restores a snapshot with --bump-revision and --mark-compacted:

- a watch or a range from an old revision ends with etcd's "required revision has been compacted"
- a comparison with an old revision finds that the key has changed
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final

from google.protobuf.message import Message

from dwcp import errors
from dwcp.wire.codes import Code
from dwcp_gateway.proto import election_pb2
from dwcp_gateway.proto import rpc_pb2 as pb
from dwcp_gateway.services.watches import COMPACTED

_FIELDS: Final = {
    "revision",
    "create_revision",
    "mod_revision",
    "compact_revision",
    "hash_revision",
    "rev",
}


@dataclass(frozen=True, slots=True)
class Revisions:
    """Translates between the revisions that clients see and the leader's own."""

    offset: int = 0
    floor: int = 0

    def for_client(self, answer: Any) -> Any:
        """The answer, with the revisions that clients see."""
        if self.offset:
            _add(answer, self.offset)
        return answer

    def start(self, revision: int) -> int:
        """The leader's revision at which a client's watch starts."""
        return self.state(revision - 1) + 1 if revision > 0 else revision

    def state(self, revision: int) -> int:
        """The leader's revision that has the same state as a client's revision."""
        if revision <= 0 or not self.offset:
            return revision
        if revision == self.offset:
            return self.floor
        return max(revision - self.offset, 0) or 1  # compacted, so the leader refuses it

    def for_leader(self, request: Message) -> Message:
        """The request, with the leader's revisions. Raises errors.Refused."""
        if not self.offset:
            return request
        original, request = request, type(request)()
        request.CopyFrom(original)
        match request:
            case pb.RangeRequest():
                self._range(request)
            case pb.TxnRequest():
                self._txn(request)
            case pb.CompactionRequest() | pb.HashKVRequest():
                request.revision = self.state(request.revision)
            case election_pb2.ProclaimRequest() | election_pb2.ResignRequest():
                request.leader.rev = self.state(request.leader.rev)
        return request

    def _range(self, request: pb.RangeRequest) -> None:
        request.revision = self.state(request.revision)
        for name in ("min_mod_revision", "min_create_revision"):
            setattr(request, name, max(getattr(request, name) - self.offset, 0))
        for name in ("max_mod_revision", "max_create_revision"):
            asked = getattr(request, name)
            if 0 < asked <= self.offset:
                # Lock waiters use this to find older waiters. An empty answer would be wrong.
                raise errors.Refused(Code.OUT_OF_RANGE, COMPACTED)
            setattr(request, name, max(asked - self.offset, 0))

    def _txn(self, request: pb.TxnRequest) -> None:
        for compare in request.compare:
            field = compare.WhichOneof("target_union")
            if field in ("create_revision", "mod_revision"):
                asked = getattr(compare, field)
                setattr(compare, field, self._compared(asked, compare.result))
        for operation in (*request.success, *request.failure):
            match operation.WhichOneof("request"):
                case "request_range":
                    self._range(operation.request_range)
                case "request_txn":
                    self._txn(operation.request_txn)

    def _compared(self, asked: int, result: int) -> int:
        """The revision to compare with in the leader. A missing key has 0, others more than 1."""
        if asked <= 0 or asked > self.offset:
            return max(asked - self.offset, min(asked, 0))
        if result == pb.Compare.LESS:
            return 1  # true only if the key doesn't exist
        if result == pb.Compare.GREATER:
            return 0  # true if the key exists
        return -1  # not equal to any


def _add(message: Message, offset: int) -> None:
    for field, value in message.ListFields():
        if field.message_type is not None:
            for one in value if field.is_repeated else (value,):
                _add(one, offset)
        elif field.name in _FIELDS:
            setattr(message, field.name, value + offset)
