"""An order that only tests send. The operator sends the settings along with the clients."""

from __future__ import annotations

from collections.abc import Mapping

from dwcp.wire.epoch_chain import RecordChain
from dwcp.wire.members.admin_orders import _signed
from dwcp.wire.members.switch import ClientsOrder
from dwcp.wire.records import ClientIdentity
from dwcp.wire.signing import Signer


def clients_order(
    chain: RecordChain, clients: Mapping[str, bytes], admin: Signer, request_timeout_ms: int = 0
) -> ClientsOrder:
    """Sign an order that sets the clients (keys by name), and the timeout unless it is 0."""
    record = chain.current
    unsigned = ClientsOrder(
        record.epoch,
        record.protocol,
        record.members,
        bytes(64),
        clients=tuple(ClientIdentity(name, key) for name, key in clients.items()),
        request_timeout_ms=request_timeout_ms,
    )
    return _signed(chain, unsigned, admin)
