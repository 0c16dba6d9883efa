"""Error results. They have the wording of etcd where etcd has the same error."""

from __future__ import annotations

from typing import Final

from dwcp.errors import ABORTED
from dwcp.wire.operations import MAX_KEY_BYTES, Failure

KEY_NOT_PROVIDED: Final = Failure(3, "etcdserver: key is not provided")
KEY_NOT_FOUND: Final = Failure(3, "etcdserver: key not found")
VALUE_PROVIDED: Final = Failure(3, "etcdserver: value is provided")
LEASE_PROVIDED: Final = Failure(3, "etcdserver: lease is provided")
TOO_MANY_OPERATIONS: Final = Failure(3, "etcdserver: too many operations in txn request")
DUPLICATE_KEY: Final = Failure(3, "etcdserver: duplicate key given in txn request")
PERMISSION_DENIED: Final = Failure(7, "etcdserver: permission denied")
LEASE_NOT_FOUND: Final = Failure(5, "etcdserver: requested lease not found")
NO_SPACE: Final = Failure(8, "etcdserver: mvcc: database space exceeded")
LEASE_EXISTS: Final = Failure(9, "etcdserver: lease already exists")
COMPACTED: Final = Failure(11, "etcdserver: mvcc: required revision has been compacted")
FUTURE_REVISION: Final = Failure(11, "etcdserver: mvcc: required revision is a future revision")
TTL_TOO_LARGE: Final = Failure(11, "etcdserver: too large lease TTL")
CORRUPT: Final = Failure(15, "etcdserver: corrupt cluster")
OVER_BUDGET: Final = Failure(
    8,
    "the operation reads or writes too many keys or bytes, and changed nothing: use a limit or a "
    "narrower range, or split the transaction",
)
INTERNAL: Final = Failure(
    13, "internal error: the operation failed because of a bug, and changed nothing"
)
KEY_TOO_LONG: Final = Failure(3, f"a key has at most {MAX_KEY_BYTES} bytes: use a shorter one")
ACCOUNTS_TOO_LARGE: Final = Failure(8, "users and roles would take more than 1 MiB")
ACCOUNTS_CHANGED: Final = Failure(ABORTED, "users or roles were changed at the same time")
ANSWER_TOO_LARGE: Final = Failure(
    8,
    "the answer is larger than the limit: use limit, keys_only or a narrower range, or split the "
    "transaction",
)


def too_many_leases(owned: int) -> Failure:
    """The leases that all clients share are taken, and so is this client's reserve."""
    return Failure(
        8,
        f"the limit of leases is reached, and this client has {owned} of them: revoke some, or "
        "share one among keys",
    )
