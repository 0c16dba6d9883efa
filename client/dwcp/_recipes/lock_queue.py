"""The queue behind locks and elections. Both the client and the etcd gateway use it.

The keys are laid out as in etcd, so etcd clients can join the same queue. Each candidate writes the
key `<name>/<lease ID>`, which is deleted when the lease ends. The oldest key wins. Each candidate
watches only the key just ahead of its own, so releasing a lock wakes only one candidate.

Every request here is safe to repeat.
"""

from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Final, Protocol

from dwcp import errors
from dwcp._driver.subscription import Subscription
from dwcp._kv.results import Header
from dwcp_protocol.keys import prefix_end
from dwcp_protocol.messages.operations import (
    Compare,
    KeyValue,
    Operation,
    PutRequest,
    RangeRequest,
    RangeResponse,
    TxnRequest,
    TxnResponse,
)

NO_ANSWER: Final = (errors.TimedOut, errors.Busy, errors.Indeterminate)
"""The temporary errors, after which a request is worth repeating."""


class QueueBackend(Protocol):
    """Access to the cluster: a client's driver, or a gateway's backend."""

    async def ask[Response](
        self, operation: Operation, kind: type[Response]
    ) -> tuple[Header, Response]:
        """Execute one operation."""
        ...

    def watch(self, key: bytes, range_end: bytes = b"", *, start_revision: int) -> Subscription:
        """Create a watch."""
        ...


def created_at(key: bytes, revision: int) -> Compare:
    """The condition that a key was created at this revision, and not deleted since."""
    return Compare(key, "CREATE", create_revision=revision)


async def join(
    store: QueueBackend, name: bytes, lease: int, value: bytes
) -> tuple[KeyValue, int, KeyValue | None]:
    """Add a candidate's key to the queue. An existing key gets the new value.

    Returns the key, followed by the two results of `position`.
    """
    key = b"%s/%x" % (name, lease)
    put = PutRequest(key, value, lease)
    read = RangeRequest(key, keys_only=True)
    has_other_value = Compare(key, "VALUE", "NOT_EQUAL", value=value)
    update = TxnRequest(compare=(has_other_value,), success=(put,))
    is_missing = created_at(key, 0)
    request = TxnRequest((is_missing,), success=(put, _newest_two(name)), failure=(update, read))
    _, done = await store.ask(request, TxnResponse)
    page = done.responses[-1]
    assert isinstance(page, RangeResponse), "the result matches the request"
    own = page.kvs[0]
    if not done.succeeded:
        return own, *await position(store, name, own)
    return own, own.create_revision, page.kvs[-1]


async def position(store: QueueBackend, name: bytes, own: KeyValue) -> tuple[int, KeyValue | None]:
    """Return the store's revision, and the key just ahead of `own` in the queue.

    The second item is `own` itself if `own` is first in the queue, and None if `own` was deleted.
    """
    header, page = await store.ask(_newest_two(name, own.create_revision), RangeResponse)
    others = [
        kv for kv in page.kvs if (kv.key, kv.create_revision) != (own.key, own.create_revision)
    ]
    if len(others) == len(page.kvs):
        return header.revision, None
    return header.revision, others[0] if others else own


async def first(store: QueueBackend, name: bytes) -> tuple[int, KeyValue | None]:
    """The store's revision, and the oldest key in the queue."""
    request = RangeRequest(*_interval(name), limit=1, sort_order="ASCEND", sort_target="CREATE")
    header, page = await store.ask(request, RangeResponse)
    return header.revision, page.kvs[0] if page.kvs else None


async def observe(store: QueueBackend, name: bytes) -> AsyncIterator[tuple[int, KeyValue | None]]:
    """Yield the result of `first`, now and whenever the oldest key or its value has changed."""
    revision, shown = await first(store, name)
    yield revision, shown
    while True:
        await wait_for_change(store, *_interval(name), after=revision)
        revision, oldest = await first(store, name)
        if oldest != shown:
            shown = oldest
            yield revision, shown


async def wait_for_change(
    store: QueueBackend, key: bytes, range_end: bytes = b"", *, after: int
) -> bool:
    """Wait until a key changes at a revision higher than `after`. Returns True for a deletion.

    Returns False early if the watch fails temporarily or its events were compacted.
    If the result is False, the caller must therefore read the keys to learn what has happened.
    """
    with suppress(errors.Compacted, *NO_ANSWER):
        async with store.watch(key, range_end, start_revision=after + 1) as watch:
            response = await anext(watch)
            return any(event.type == "DELETE" for event in response.events)
    return False


def _newest_two(name: bytes, max_create_revision: int = 0) -> RangeRequest:
    return RangeRequest(
        *_interval(name),
        limit=2,
        sort_order="DESCEND",
        sort_target="CREATE",
        max_create_revision=max_create_revision,
        keys_only=True,
    )


def _interval(name: bytes) -> tuple[bytes, bytes]:
    return name + b"/", prefix_end(name + b"/")
