"""Fetches and verifies a cluster's epoch records, and orders new epochs with the admin key.

No replica is trusted. A record is accepted only with a valid certificate, and only a record proves
that an epoch has begun.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

import aiohttp
import msgspec

from dwcp._net.ask import as_answered
from dwcp._net.fetch_records import http_session
from dwcp._net.http_body import read_body
from dwcp._net.tls import Trust, pinned
from dwcp.identity import Ed25519Signer, Ed25519Verifier
from dwcp.wire.decoders import decoder_of
from dwcp.wire.epoch_chain import RecordChain
from dwcp.wire.epochs import CertifiedRecord, Records
from dwcp.wire.members.switch import AdminSwitch
from dwcp.wire.quorum import quorum
from dwcp.wire.records import EpochRecord, Member, Protocol, scope_of
from dwcp_operator.admin.directory import (
    Warn,
    admin_key_of,
    load_genesis,
    load_records,
    load_trust,
)
from dwcp_operator.admin.errors import NoAnswerError

ASK_S_MAX: Final = 5.0
RETRY_S: Final = 0.3
ANSWER_BYTES_MAX: Final = 4 * 1024 * 1024
MODES: Final[dict[str, Protocol]] = {"Internet": "pbft", "Datacenter": "raft"}

Change = Callable[[AdminSwitch], AdminSwitch]
"""The changes that an order makes to the current members and protocol."""
Matches = Callable[[EpochRecord], bool]
"""True for a later record that shows the order's effect."""

_decode_records: Callable[[bytes], Records] = decoder_of(Records)
_log: Final = logging.getLogger(__name__)


async def refresh_epoch(data_dir: Path, timeout_s: float, warn: Warn) -> EpochRecord:
    """Start an epoch with the same members and protocol. Raises AdminError."""
    return await _order(data_dir, timeout_s, lambda order: order, lambda _: True, warn)


async def force_protocol(
    data_dir: Path, protocol: Protocol | None, timeout_s: float, warn: Warn
) -> EpochRecord:
    """Start an epoch that forces a protocol, or with None, that forces none. Raises AdminError."""

    def change(order: AdminSwitch) -> AdminSwitch:
        if protocol is None:
            return msgspec.structs.replace(order, hold="release")
        return msgspec.structs.replace(order, protocol=protocol, hold="force")

    return await _order(data_dir, timeout_s, change, lambda record: record.forced == protocol, warn)


async def _order(
    data_dir: Path, timeout_s: float, change: Change, matches: Matches, warn: Warn
) -> EpochRecord:
    genesis = load_genesis(data_dir).record
    signer = admin_key_of(data_dir, (await newest_chain(genesis, data_dir, warn)).current)
    known, trust = load_records(data_dir, warn), load_trust(data_dir)
    return await order_epoch(genesis, signer, timeout_s, change, matches, known, trust, warn)


async def order_epoch(
    genesis: EpochRecord,
    signer: Ed25519Signer,
    timeout_s: float,
    change: Change,
    matches: Matches,
    known: Sequence[CertifiedRecord] = (),
    trust: Trust = pinned,
    warn: Warn = _log.warning,
) -> EpochRecord:
    """Repeat the order for the current epoch until a later epoch matches. Raises NoAnswerError."""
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
            orders = (_call(http, "POST", m, "orders", body, trust) for m in record.members)
            async with as_answered(orders) as answers:
                for count, answer in enumerate(answers, start=1):
                    await answer
                    if count >= quorum(len(record.members), record.trust):
                        break
            await asyncio.sleep(RETRY_S)
            # A liar can accept the order and drop it. Only a certified record shows its effect.
            chain = await fetch_chain(http, genesis, chain.shortest(), trust, warn)
            if chain.current.epoch > before and matches(chain.current):
                return chain.current
    raise NoAnswerError(f"no epoch began within {timeout_s:g} s: check `dwcp status`")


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
    """Fetch and verify the epoch records up to the newest one. Raises NoAnswerError.

    Each round asks the members of genesis and of the newest record so far. The first round that
    brings no new record is the last.
    """
    chain = RecordChain(genesis, Ed25519Verifier())
    if (fault := chain.extend(known)) is not None:
        warn(f"the stored epoch records are not valid: {fault}")

    async def ask(member: Member) -> tuple[Member, bytes | None]:
        path = f"epochs?from={chain.current.epoch}"
        return member, await _call(http, "GET", member, path, trust=trust)

    before = -1
    while chain.current.epoch > before:
        before = chain.current.epoch
        everybody = {m.identity: m for m in (*genesis.members, *chain.current.members)}
        answered = set[bytes]()
        async with as_answered(map(ask, everybody.values())) as answers:
            for answer in answers:
                member, body = await answer
                if body is not None:
                    answered.add(member.identity)
                    _add_records(chain, member, body, warn)
                # With fewer answers, a quick liar could hide a later epoch. Waiting for all of
                # them would let one hung member delay every command.
                if _is_quorum(chain.current, answered):
                    break
        if not answered:
            raise NoAnswerError("no member answers: check `dwcp status`")
    return chain


def _add_records(chain: RecordChain, member: Member, body: bytes, warn: Warn) -> None:
    try:
        fault = chain.extend(_decode_records(body).records)
    except msgspec.DecodeError as error:
        fault = f"invalid MessagePack for epoch records: {error}"
    if fault is not None:
        warn(f"{member.name} sent invalid epoch records: {fault}")


def _is_quorum(record: EpochRecord, answered: set[bytes]) -> bool:
    count = sum(member.identity in answered for member in record.members)
    return count >= quorum(len(record.members), record.trust)


async def _call(
    http: aiohttp.ClientSession,
    method: str,
    member: Member,
    path: str,
    body: bytes | None = None,
    trust: Trust = pinned,
) -> bytes | None:
    """The body of a member's successful response, or None."""
    url = f"{member.client.rstrip('/')}/dwcp/v1/{path}"
    try:
        async with (
            asyncio.timeout(ASK_S_MAX),
            http.request(method, url, data=body, ssl=trust(member)) as response,
        ):
            return await read_body(response, ANSWER_BYTES_MAX) if response.ok else None
    except (aiohttp.ClientError, TimeoutError):
        return None
