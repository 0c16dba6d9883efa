"""The differences from etcd that the fuzzer allows. Each quotes docs/reference/etcd-api.md."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, Final

from google.protobuf.message import Message


@dataclass(frozen=True, slots=True)
class Error:
    """The gRPC status of a failed call."""

    code: int
    text: str

    def __str__(self) -> str:
        return f"{self.code} {self.text}"


@dataclass(frozen=True, slots=True)
class Refusal:
    """DWCP gives an error that etcd doesn't. The other fields are patterns for their beginnings.

    Without `theirs`, etcd might accept the request. It isn't sent there, so that both stay equal.
    """

    quote: str
    method: str
    ours: str
    theirs: str | None = None
    user: str = ""

    def covers(self, method: str, user: str, ours: object, theirs: object = None) -> bool:
        """True if this allows DWCP's answer. `theirs` is None until etcd was asked."""
        pairs = [(self.method, method), (self.user, user), (self.ours, ours)]
        if self.theirs is not None:
            pairs.append((self.theirs, theirs))
        return all(isinstance(v, str | Error) and re.match(rule, str(v)) for rule, v in pairs)


@dataclass(frozen=True, slots=True)
class Mask:
    """`hide` removes what may differ from each message of this type in an answer."""

    quote: str
    message: str
    hide: Callable[[Any], None]


def _cleared(*names: str) -> Callable[[Message], None]:
    def clear(message: Message) -> None:
        for name in names:
            message.ClearField(name)

    return clear


def _only_header(message: Message) -> None:
    _cleared(*(name for name in message.DESCRIPTOR.fields_by_name if name != "header"))(message)


def _round_ttl(message: Any) -> None:
    message.TTL = min(message.TTL, 1)


SEVERAL: Final = "If a request has several faults, the error may name another one than etcd's"
REFUSALS: Final = (
    Refusal("keys have at most 464 bytes", "KV|Lock|Election", "[23] a key has at most 464 bytes"),
    Refusal("change members in the", "Cluster.Member(Add|Remove|Update|Promote)", "12 members"),
    Refusal("replicas choose their leader", "Maintenance.MoveLeader", "12 replicas choose"),
    Refusal("there is only one version of the storage", "Maintenance.Downgrade", "12 there is"),
    Refusal("if its answer is larger than 8 MiB", "KV.(Txn|DeleteRange)", "8 the answer is larger"),
    Refusal("if it exceeds the [budget of an operation]", "KV.(Txn|Range)", "8 .*budget"),
    Refusal("passwords that they have hashed themselves", "Auth.User", "12 hashed passwords"),
    Refusal("Transactions can be nested 49 levels deep", "KV.Txn", "3 .*MaxDepth"),
    Refusal("A number that its enum doesn't define fails with code 3", "", r"3 \S+ is not one of"),
    Refusal(SEVERAL, "KV.Put", "3 etcdserver: key not found", "5 .*lease not found"),
    Refusal(SEVERAL, "KV", "3 etcdserver: (key not found|invalid sort option)", "3 "),
)
MASKS: Final = (
    Mask(
        "`header.raft_term` is always 1, and `header.member_id` names the first member",
        "ResponseHeader",
        _cleared("raft_term", "member_id", "cluster_id"),
    ),
    Mask("the remaining time is rounded up", "LeaseTimeToLiveResponse", _round_ttl),
    Mask("lists the replicas", "MemberListResponse", _only_header),
    Mask("always names the first member as the leader", "StatusResponse", _only_header),
    Mask("alarms apply to the whole cluster", "AlarmMember", _cleared("memberID")),
    Mask(
        "the hashes differ from etcd's, and so can the revisions beside them",
        "Hash(KV)?Response",
        _only_header,
    ),
    Mask(
        "the newest revision only",
        "SnapshotResponse",
        _cleared("header", "blob", "remaining_bytes", "version"),
    ),
)
JOINED: Final = "one response for each revision; etcd may join past revisions in one response"
PROGRESS: Final = "A progress request is also answered if the stream has no watch that has begun"
QUOTES: Final = (*(one.quote for one in (*REFUSALS, *MASKS)), JOINED, PROGRESS)


def parts(message: Message) -> Iterator[Message]:
    """A message and all messages in it."""
    stack = [message]
    while stack:
        yield (one := stack.pop())
        for field, value in one.ListFields():
            if field.message_type is not None:
                stack += value if field.is_repeated else [value]


def hide(mask: Mask, answer: Message) -> bool:
    """Apply a mask to an answer. Returns True if the answer has a message that it applies to."""
    found = [one for one in parts(answer) if re.fullmatch(mask.message, one.DESCRIPTOR.name)]
    for one in found:
        mask.hide(one)
    return bool(found)
