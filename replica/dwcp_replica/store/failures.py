"""Error results. They have the wording of etcd where etcd has the same error."""

from __future__ import annotations

from typing import Final

from dwcp.limits import Limit
from dwcp.wire.codes import Code
from dwcp.wire.operations import MAX_KEY_BYTES, Failure

KEY_NOT_PROVIDED: Final = Failure(Code.INVALID_ARGUMENT, "etcdserver: key is not provided")
KEY_NOT_FOUND: Final = Failure(Code.INVALID_ARGUMENT, "etcdserver: key not found")
VALUE_PROVIDED: Final = Failure(Code.INVALID_ARGUMENT, "etcdserver: value is provided")
LEASE_PROVIDED: Final = Failure(Code.INVALID_ARGUMENT, "etcdserver: lease is provided")
TOO_MANY_OPERATIONS: Final = Failure(
    Code.INVALID_ARGUMENT, "etcdserver: too many operations in txn request"
)
DUPLICATE_KEY: Final = Failure(
    Code.INVALID_ARGUMENT, "etcdserver: duplicate key given in txn request"
)
PERMISSION_DENIED: Final = Failure(Code.PERMISSION_DENIED, "etcdserver: permission denied")
LEASE_NOT_FOUND: Final = Failure(Code.NOT_FOUND, "etcdserver: requested lease not found")
NO_SPACE: Final = Failure(Code.RESOURCE_EXHAUSTED, "etcdserver: mvcc: database space exceeded")
HISTORY_SHARE_USED: Final = Failure(
    Code.RESOURCE_EXHAUSTED,
    "this site has used its share of the history that the policy keeps: try again later, or "
    "shorten keepHistory or raise the quotas in the policy",
)
LEASE_EXISTS: Final = Failure(Code.FAILED_PRECONDITION, "etcdserver: lease already exists")
COMPACTED: Final = Failure(
    Code.OUT_OF_RANGE, "etcdserver: mvcc: required revision has been compacted"
)
FUTURE_REVISION: Final = Failure(
    Code.OUT_OF_RANGE, "etcdserver: mvcc: required revision is a future revision"
)
TTL_TOO_LARGE: Final = Failure(Code.OUT_OF_RANGE, "etcdserver: too large lease TTL")
CORRUPT: Final = Failure(Code.DATA_LOSS, "etcdserver: corrupt cluster")
OVER_BUDGET: Final = Failure(
    Code.RESOURCE_EXHAUSTED,
    "the operation reads or writes too many keys or bytes, and changed nothing: use a limit or a "
    "narrower range, or split the transaction",
)
INTERNAL: Final = Failure(
    Code.INTERNAL, "internal error: the operation failed because of a bug, and changed nothing"
)
KEY_TOO_LONG: Final = Failure(
    Code.INVALID_ARGUMENT, f"a key has at most {MAX_KEY_BYTES} bytes: use a shorter one"
)
ACCOUNTS_TOO_LARGE: Final = Failure(
    Code.RESOURCE_EXHAUSTED, "users and roles would take more than 1 MiB"
)
ACCOUNTS_CHANGED: Final = Failure(Code.ABORTED, "users or roles were changed at the same time")
NO_MACHINE: Final = Failure(
    Code.UNIMPLEMENTED,
    "this cluster runs no state machine of its own, only the key store: set spec.machine",
)
ANSWER_TOO_LARGE: Final = Failure(
    Code.RESOURCE_EXHAUSTED,
    "the answer is larger than the limit: use limit, keys_only or a narrower range, leave out "
    "prev_kv, or split the transaction",
)
COMMAND_ANSWER_TOO_LARGE: Final = Failure(
    Code.RESOURCE_EXHAUSTED,
    "the command's answer is larger than the limit, so it was undone: ask the machine for less",
)


def append_only(prefix: str) -> Failure:
    """The failure if an operation would change a key with an append-only prefix."""
    return Failure(
        Code.FAILED_PRECONDITION,
        f'the prefix "{prefix}" is append-only, so its keys cannot be changed, deleted or given a '
        "lease: use a new key without a lease, or another prefix",
    )


def prefix_full(prefix: str, quota_bytes: int) -> Failure:
    """The failure if a write does not fit the quota of its prefix."""
    return Failure(
        Code.RESOURCE_EXHAUSTED,
        f'the prefix "{prefix}" would exceed its quota of {quota_bytes} bytes: delete keys there, '
        "or raise the quota in the policy",
    )


def too_many_site_leases(share: int) -> Failure:
    """The failure if a site has used its share of leases."""
    return Failure(
        Code.RESOURCE_EXHAUSTED,
        f"this site has used its share of {share} leases: revoke some, or share one among keys",
    )


def too_many_leases(owned: int) -> Failure:
    """The failure if the shared leases and this client's reserve are used up."""
    return Failure(
        Code.RESOURCE_EXHAUSTED,
        f"the limit of leases is reached, and this client has {owned} of them: revoke some, or "
        "share one among keys",
    )


TOO_MANY_SESSIONS: Final = Failure(
    Code.RESOURCE_EXHAUSTED,
    "too many sessions were used in the last minute: try again, and keep clients open for longer",
)


def limit_of(failure: Failure) -> Limit | None:
    """The limit behind a failure, if any."""
    if failure.code != Code.RESOURCE_EXHAUSTED and failure != KEY_TOO_LONG:
        return None
    if failure in (NO_SPACE, HISTORY_SHARE_USED) or failure.message.startswith("the prefix"):
        return "store-quota"
    return "leases" if "leases" in failure.message else "too-large"
