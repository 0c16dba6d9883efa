"""An order that only tests send. The operator sends the settings along with the clients."""

from __future__ import annotations

from collections.abc import Mapping

from dwcp.wire.epoch_chain import RecordChain
from dwcp.wire.records import ClientIdentity
from dwcp.wire.signing import Signer
from dwcp_runtime.wire.admin_orders import signed_order
from dwcp_runtime.wire.switch import AdminSwitch


def clients_order(chain: RecordChain, clients: Mapping[str, bytes], admin: Signer) -> AdminSwitch:
    """Sign an order that sets the clients (keys by name)."""
    listed = tuple(ClientIdentity(name, key) for name, key in clients.items())
    return signed_order(chain, admin, clients=listed)
