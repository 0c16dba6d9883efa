"""Fetches and verifies a cluster's epoch records, and orders new epochs with the admin key.

No replica is trusted. A record is accepted only with a valid certificate, and only a record proves
that an epoch has begun.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import aiohttp
import msgspec

from dwcp._net.http import http_session
from dwcp._net.member_client import (
    MemberClient,
    MemberError,
    ask_all,
    clients_of,
    follow_chain,
    is_quorum,
)
from dwcp._net.tls import Trust, pinned
from dwcp.identity import Ed25519Signer, Ed25519Verifier
from dwcp.wire.epoch_chain import RecordChain
from dwcp.wire.epochs import CertifiedRecord
from dwcp.wire.members.switch import AdminSwitch
from dwcp.wire.records import EpochRecord, scope_of
from dwcp_operator.admin.directory import (
    Warn,
    admin_key_of,
    load_genesis,
    load_records,
    load_trust,
)
from dwcp_operator.admin.errors import NoAnswerError

RETRY_S: Final = 0.3

Change = Callable[[AdminSwitch], AdminSwitch]
"""The changes that an order makes to the current members and protocol."""

_log: Final = logging.getLogger(__name__)


async def refresh_epoch(data_dir: Path, timeout_s: float, warn: Warn) -> EpochRecord:
    """Start an epoch with the same members and protocol. Raises AdminError."""
    genesis = load_genesis(data_dir).record
    signer = admin_key_of(data_dir, (await newest_chain(genesis, data_dir, warn)).current)
    known, trust = load_records(data_dir, warn), load_trust(data_dir)
    return await order_epoch(genesis, signer, timeout_s, lambda order: order, known, trust, warn)


async def order_epoch(
    genesis: EpochRecord,
    signer: Ed25519Signer,
    timeout_s: float,
    change: Change,
    known: Sequence[CertifiedRecord] = (),
    trust: Trust = pinned,
    warn: Warn = _log.warning,
) -> EpochRecord:
    """Repeat the order for the current epoch until a later one begins. Raises NoAnswerError."""
    ends_s = time.monotonic() + timeout_s
    async with http_session() as http:
        chain = await fetch_chain(http, genesis, known, trust, warn)
        before = chain.current.epoch
        while time.monotonic() < ends_s:
            record = chain.current
            unsigned = change(AdminSwitch(record.epoch, record.protocol, record.members, bytes(64)))
            # The signature covers this epoch's record, so nobody can replay it in a later epoch.
            sig = signer.sign(unsigned.signing_bytes(scope_of(genesis, record)))
            body = msgspec.msgpack.encode(msgspec.structs.replace(unsigned, sig=sig))
            clients, post = clients_of(http, record.members, trust), partial(_post_order, body)
            await ask_all(clients, post, partial(is_quorum, record))
            await asyncio.sleep(RETRY_S)
            # A liar can accept the order and drop it. Only a certified record shows its effect.
            chain = await fetch_chain(http, genesis, chain.shortest(), trust, warn)
            if chain.current.epoch > before:
                return chain.current
    raise NoAnswerError(f"no epoch began within {timeout_s:g} s: check `dwcp status`")


async def _post_order(order: bytes, client: MemberClient) -> None:
    with suppress(MemberError):  # members refuse an order that has taken effect
        await client.request("POST", "/dwcp/v1/orders", order)


async def newest_chain(
    genesis: EpochRecord, data_dir: Path, warn: Warn, *, with_recent: bool = False
) -> RecordChain:
    """Like `fetch_chain`, starting from the records in a directory. Raises AdminError.

    `with_recent` also fetches the recent records that the directory has skipped.
    """
    known, trust = load_records(data_dir, warn), load_trust(data_dir)
    if with_recent:
        pairs = zip([genesis, *(one.record for one in known)], known, strict=False)
        known = tuple(one for last, one in pairs if one.record.configuration != last.configuration)
    async with http_session() as http:
        return await fetch_chain(http, genesis, known, trust, warn)


async def fetch_chain(
    http: aiohttp.ClientSession,
    genesis: EpochRecord,
    known: Sequence[CertifiedRecord] = (),
    trust: Trust = pinned,
    warn: Warn = _log.warning,
) -> RecordChain:
    """Fetch and verify the epoch records up to the newest one. Raises NoAnswerError."""
    chain = RecordChain(genesis, Ed25519Verifier())
    if (fault := chain.extend(known)) is not None:
        warn(f"the stored epoch records are not valid: {fault}")
    connect = partial(clients_of, http, trust=trust)
    if not await follow_chain(chain, connect, lambda _, message: warn(message)):
        raise NoAnswerError("no member answers: check `dwcp status`")
    return chain
