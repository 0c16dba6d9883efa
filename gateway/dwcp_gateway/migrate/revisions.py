"""Translates revisions after a migration has moved clients to another store, the new leader.

Each store counts its own revisions. But clients must never see the revision go back, and an old
revision must never match a key that has changed since. Two numbers are fixed at the change:

- `offset` is the last revision that clients have seen. It is added to the new leader's revisions.
- `floor` is the new leader's own revision. Its older history is compacted.

For example, if etcd is at 500 and DWCP at 40, clients see DWCP's next write as revision 541.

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
        if revision < self.offset:
            return 1  # this revision is compacted, so the leader refuses it
        return revision - self.offset

    def for_leader(self, request: Message) -> Message:
        """The request, with the leader's revisions. Raises errors.Refused."""
        if not self.offset:
            return request
        original = request
        request = type(original)()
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
        """Translate the revision in a comparison. `result` is the comparison's operator."""
        if asked <= 0:
            return asked
        if asked > self.offset:
            return asked - self.offset
        # The revision is from before the change, so every existing key must count as newer. In the
        # leader, a missing key has revision 0, and an existing key has at least 2.
        if result == pb.Compare.LESS:
            return 1  # true only if the key doesn't exist
        if result == pb.Compare.GREATER:
            return 0  # true if the key exists
        return -1  # equal to no key's revision


def _add(message: Message, offset: int) -> None:
    """Add the offset to every revision that is set in a message, or in its nested messages."""
    for field, value in message.ListFields():
        if field.message_type is not None:
            children = value if field.is_repeated else (value,)
            for child in children:
                _add(child, offset)
        elif field.name in _FIELDS:
            setattr(message, field.name, value + offset)
