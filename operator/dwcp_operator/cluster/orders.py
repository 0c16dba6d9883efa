"""Signs orders with the admin key, and sends them to the members.

An *order* asks for other members, clients, settings or another admin key. The members carry it out
by starting a new *epoch*. An order expires, so that nobody can keep it and use it much later.
"""

from __future__ import annotations

import msgspec

from dwcp.wire.constants import VALID_MS
from dwcp_operator.cluster.genesis import Genesis
from dwcp_operator.cluster.observer import Observer
from dwcp_operator.cluster.probe import post_to_all
from dwcp_operator.errors import ActionError
from dwcp_runtime.wire.admin_orders import signed_order


async def post_order(genesis: Genesis, observer: Observer, **changes: object) -> None:
    """Order an epoch that differs from the current one in these fields of AdminOrder.

    Raises ActionError, and MemberError if no member accepts the order.
    """
    assert genesis.chain is not None, "there is a genesis"
    admin = genesis.admin_key()
    # The time must come from a quorum. A single member could lie, so that the order never expires.
    if observer.clock_ms is None:
        raise ActionError("the order waits until a quorum of the members answers")
    order = signed_order(genesis.chain, admin, expires_ms=observer.clock_ms + VALID_MS, **changes)
    await post_to_all(observer.probes(), "/dwcp/v1/orders", msgspec.msgpack.encode(order))
