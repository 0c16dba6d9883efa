"""Talks to one replica over HTTP, and verifies its answers.

A running member's status is signed together with our fresh nonce by the key in the genesis; a
waiting member's identity carries a proof of its key and a MAC with the one-time token that it
was given on its volume.
"""

from __future__ import annotations

import asyncio
import base64
import hashlib
import hmac
import secrets
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Final

import aiohttp
import msgspec

from dwcp._net.http_body import read_body
from dwcp._net.tls import fingerprint
from dwcp.identity import Ed25519Verifier
from dwcp.wire.decoders import decoder_of, json_decoder_of
from dwcp.wire.epochs import CertifiedRecord, Records
from dwcp.wire.members.notices import NONCE_HEADER, NOTICE_BYTES_MAX, NOTICE_PATH, put_signing_bytes
from dwcp.wire.members.rekey import NextKey, next_key_fault, request_key
from dwcp.wire.records import EpochRecord, Identity, Member, SignedGenesis, check_genesis, scope_of
from dwcp.wire.signing import Signer
from dwcp.wire.status import StatusView
from dwcp_operator.errors import ActionError
from dwcp_operator.plan.observation import EvidenceSeen, Report, SwitchSeen
from dwcp_operator.status.grouping import plain

BODY_BYTES_MAX: Final = 1024 * 1024
NONCE_BYTES: Final = 32
MESSAGE_CHARS_MAX: Final = 300
"""The maximum length of an error message that is quoted from a member."""
TIMEOUT: Final = aiohttp.ClientTimeout(total=2.0)
REMOTE_S_MAX: Final = 4.0
"""The timeout for another site. A new connection takes three round trips."""
ROUND_TRIP_US_MAX: Final = 60_000_000


_decode_status: Callable[[bytes], StatusView] = json_decoder_of(StatusView)
_decode_identity: Callable[[bytes], Identity] = json_decoder_of(Identity)
_decode_next_key: Callable[[bytes], NextKey] = decoder_of(NextKey)
_decode_records: Callable[[bytes], Records] = decoder_of(Records)
_decode_genesis: Callable[[bytes], SignedGenesis] = decoder_of(SignedGenesis)


class ProbeError(ActionError):
    """The member did not answer, or its answer was invalid."""


class DeliveryRefusedError(ActionError):
    """The member refused the genesis. Contains the member's error message."""


@dataclass(frozen=True, slots=True)
class Answer:
    """A response: status code, headers and bounded body."""

    status: int
    headers: Mapping[str, str]
    body: bytes


class Probe:
    """One replica's client API at `url`. `certificate` is the fingerprint that it must have."""

    def __init__(
        self,
        http: aiohttp.ClientSession,
        name: str,
        url: str,
        *,
        certificate: bytes | None = None,
        timeout_s: float | None = None,
    ) -> None:
        self._http = http
        self.name = name
        self.url = url
        self._pin = fingerprint(certificate) if certificate else None
        self._timeout = aiohttp.ClientTimeout(total=timeout_s) if timeout_s else TIMEOUT

    async def report(
        self, genesis: EpochRecord, now: str, record: EpochRecord | None = None
    ) -> Report | None:
        """The member's verified status, or None while it waits or replays its log.

        `record` is the newest known epoch record, by default the genesis. It has the member's key.
        Raises ProbeError.
        """
        record = record or genesis
        answer, signed = await self._signed_status(genesis)
        if "DWCP-Signature" not in answer.headers:
            return None
        number = record.member_named(self.name)
        if number is None:
            raise ProbeError(f"{self.name} is not a member of epoch {record.epoch}")
        status = self._verified(answer, signed, record.members[number].identity)
        # Reports are counted by name, so a member must not speak as another one.
        if status.name != self.name or (status.epoch == record.epoch and status.id != number):
            raise ProbeError(f"{self.name} signed the status of {status.name}")
        return _report(status, now)

    async def status(self, genesis: EpochRecord, key: bytes) -> StatusView:
        """The full status, verified against this key. Raises ProbeError."""
        return self._verified(*await self._signed_status(genesis), key)

    async def _signed_status(self, genesis: EpochRecord) -> tuple[Answer, bytes]:
        """Ask for the status with a fresh nonce. Also returns the bytes that must be signed."""
        # Without a nonce, a replayed status could make a stopped member look ready, and a rolling
        # restart would then take away the quorum.
        nonce = secrets.token_bytes(NONCE_BYTES)
        answer = await self._get("status", f"?nonce={nonce.hex()}")
        return answer, scope_of(genesis, genesis).signing_bytes("status", nonce + answer.body)

    def _verified(self, answer: Answer, signed: bytes, key: bytes) -> StatusView:
        signature = _base64(answer.headers.get("DWCP-Signature", ""))
        if not Ed25519Verifier.check(key, signed, signature):
            raise ProbeError(f"the signature on the status of {self.name} does not verify")
        try:
            return _decode_status(answer.body)
        except msgspec.DecodeError as error:
            raise ProbeError(f"the status of {self.name} is malformed: {error}") from None

    async def records(self, after: int) -> tuple[CertifiedRecord, ...]:
        """Fetch the member's epoch records after `after`, unverified. Raises ProbeError."""
        answer = await self._get("epochs", f"?from={after}")
        try:
            return _decode_records(answer.body).records
        except msgspec.DecodeError as error:
            raise ProbeError(f"the epochs of {self.name} are malformed: {error}") from None

    async def post(self, method: str, path: str, body: bytes, mac: bytes = b"") -> str | None:
        """Send a request. Returns None if accepted, else the error message. Raises ProbeError."""
        headers = {"DWCP-Token-MAC": mac.hex(), "Content-Type": "application/msgpack"}
        answer = await self._request(method, path, data=body, headers=headers)
        if answer.status < 300:
            return None
        return answer.body.decode("utf-8", "replace")[:500]

    async def ask(self, path: str, body: bytes) -> bytes:
        """Send a request and return the answer. Raises ProbeError with the member's message."""
        headers = {"Content-Type": "application/msgpack"}
        answer = await self._request("POST", path, data=body, headers=headers)
        if answer.status != 200:
            raise ProbeError(answer.body.decode("utf-8", "replace")[:500])
        return answer.body

    async def identity(self, token: bytes | None, known_key: bytes | None) -> Identity:
        """The identity of a waiting replica, authenticated by the token's MAC or a known key.

        Raises ProbeError.
        """
        answer = await self._get("identity")
        try:
            shown = _decode_identity(answer.body)
        except msgspec.DecodeError as error:
            raise ProbeError(f"the identity of {self.name} is malformed: {error}") from None
        if shown.name != self.name:
            raise ProbeError(f"{self.name} shows the identity of {shown.name}")
        # The proof shows that the replica has the private key, and did not copy the public key of
        # another member.
        if not Ed25519Verifier.check(shown.identity, shown.claim(), shown.proof):
            raise ProbeError(f"the proof of {self.name} does not verify")
        # Anybody can create a key. Without the token, any server at this address could become
        # a member.
        if shown.identity != known_key and not _is_mac_valid(token, shown):
            raise ProbeError(f"{self.name} does not know the token that its volume was given")
        return shown

    async def genesis(self) -> SignedGenesis | None:
        """The member's genesis with verified signatures, or None if it has none.

        Raises ProbeError.
        """
        answer = await self._request("GET", "/dwcp/v1/genesis")
        if answer.status == 404:
            return None
        if answer.status != 200:
            raise ProbeError(f"{self.name} answered the genesis request with {answer.status}")
        return checked_genesis(self.name, answer.body)

    async def deliver(self, signed: SignedGenesis, token: bytes | None) -> SignedGenesis:
        """Send the genesis to the member, and return it with the member's signature added.

        Raises ProbeError, or DeliveryRefusedError with the member's message.
        """
        # A waiting member knows no admin key yet. The MAC keeps others from giving it a genesis of
        # their own.
        mac = hmac.digest(token or b"", b"genesis" + signed.record.hash(), hashlib.sha256)
        answer = await self._request(
            "PUT",
            "/dwcp/v1/genesis",
            data=msgspec.msgpack.encode(signed),
            headers={"DWCP-Token-MAC": mac.hex(), "Content-Type": "application/msgpack"},
        )
        if answer.status != 200:
            reason = answer.body.decode("utf-8", "replace")[:500]
            raise DeliveryRefusedError(
                f"{self.name} refused the genesis with {answer.status}: {reason}"
            )
        returned = checked_genesis(self.name, answer.body)
        if returned.record.hash() != signed.record.hash():
            raise ProbeError(f"{self.name} answered with another genesis")
        return returned

    async def notice(self) -> bytes:
        """The notice of the replica's site, unverified. Empty if it has none. Raises ProbeError."""
        return (await self._get("notice")).body[:NOTICE_BYTES_MAX]

    async def leave_notice(self, signed: bytes, site: Signer) -> None:
        """Give one of the site's own replicas this notice, unless it has it. Raises ProbeError."""
        answer = await self._get("notice")
        if answer.body != signed:
            sig = site.sign(put_signing_bytes(plain(answer.headers.get(NONCE_HEADER, "")), signed))
            await self.post("PUT", NOTICE_PATH, sig + signed)

    async def _get(self, what: str, query: str = "") -> Answer:
        answer = await self._request("GET", f"/dwcp/v1/{what}{query}")
        if answer.status != 200:
            raise ProbeError(f"{self.name} answered the {what} request with {answer.status}")
        return answer

    async def _request(
        self,
        method: str,
        path: str,
        *,
        data: bytes | None = None,
        headers: dict[str, str] | None = None,
    ) -> Answer:
        try:
            # Without a pin, a signature, proof or MAC still authenticates each answer. The
            # certificate of a waiting member is not known yet. See Identity for the one exception.
            async with self._http.request(
                method,
                self.url + path,
                data=data,
                headers=headers,
                timeout=self._timeout,
                ssl=self._pin or False,
            ) as response:
                body = await read_body(response, BODY_BYTES_MAX)
                return Answer(response.status, response.headers, body)
        except (aiohttp.ClientError, OSError) as error:
            what = str(error) or type(error).__name__
            raise ProbeError(f"{self.name} does not answer: {what}") from None


def remote_probe(http: aiohttp.ClientSession, member: Member) -> Probe:
    """A probe for another site's member. That site chose the address, so TLS is checked."""
    pin = member.certificate
    return Probe(http, member.name, member.client, certificate=pin, timeout_s=REMOTE_S_MAX)


async def post_to_all(probes: Mapping[str, Probe | None], path: str, body: bytes) -> None:
    """Send an order to all members at once, since any of them may be down or drop it.

    `probes` by name; None for a member without an address. Raises ProbeError if none accepts it.
    """

    async def post(name: str, probe: Probe | None) -> str | None:
        try:
            refused = "no address" if probe is None else await probe.post("POST", path, body)
        except ProbeError as error:
            refused = str(error)
        return None if refused is None else f"{name}: {refused}"

    outcomes = await asyncio.gather(*(post(name, probe) for name, probe in probes.items()))
    refusals = [refusal for refusal in outcomes if refusal is not None]
    if len(refusals) == len(outcomes):
        raise ProbeError(f"no member accepts the order: {'; '.join(refusals)}")


async def next_key(probe: Probe, genesis: EpochRecord, record: EpochRecord, admin: Signer) -> bytes:
    """A member's next identity key, signed with both that key and its key in `record`.

    The member returns the same key until it is used. Raises ProbeError.
    """
    scope = scope_of(genesis, record)
    request = request_key(record, scope, probe.name, admin)
    try:
        shown = _decode_next_key(await probe.ask("/dwcp/v1/keys", msgspec.msgpack.encode(request)))
    except ProbeError as error:
        raise ProbeError(f"{probe.name} did not create a key: {error}") from None
    except msgspec.DecodeError as error:
        raise ProbeError(f"{probe.name} shows a key that cannot be read: {error}") from None
    problem = next_key_fault(record, scope, request, shown, Ed25519Verifier())
    if problem is not None:
        raise ProbeError(f"the key that {probe.name} sent is not valid: {problem}")
    return shown.identity


def _base64(text: str) -> bytes:
    try:
        return base64.b64decode(text, validate=True)
    except ValueError:  # not base64, or not even ASCII
        return b""


def _is_mac_valid(token: bytes | None, shown: Identity) -> bool:
    if token is None:
        return False
    mac = hmac.digest(token, shown.claim(), hashlib.sha256)
    return hmac.compare_digest(mac, shown.mac)


def checked_genesis(name: str, body: bytes) -> SignedGenesis:
    """Decode a member's genesis and verify its signatures. Raises ProbeError."""
    try:
        signed = _decode_genesis(body)
    except msgspec.DecodeError as error:
        raise ProbeError(f"the genesis that {name} holds is malformed: {error}") from None
    problem = check_genesis(signed, Ed25519Verifier())
    if problem is not None:
        raise ProbeError(f"the genesis that {name} holds is not valid: {problem}")
    return signed


def _view_reason(status: StatusView) -> str | None:
    change = status.last_leader_change
    is_current = change is not None and (change.epoch, change.view) == (status.epoch, status.view)
    return change.reason if change is not None and is_current else None


def _report(status: StatusView, now: str) -> Report | None:
    if status.epoch is None or status.view is None or status.primary is None:
        return None  # it holds the genesis, and has not replayed its log yet
    # A lying member chooses these texts and lists, and they go into the resource's status. The
    # limits keep the status small enough for the API server.
    return Report(
        epoch=status.epoch,
        view=status.view,
        active=status.active,
        primary=status.primary,
        mode=status.mode,
        role=status.role,
        final_index=status.final_index,
        applied_index=status.applied_index,
        stable_checkpoint=status.stable_checkpoint,
        stable_state=status.stable_state or "",
        ready=status.ready,
        mute=status.mute and plain(status.mute),
        evidence=tuple(
            EvidenceSeen(plain(e.member), plain(e.kind), e.view, e.index)
            for e in status.evidence[:64]
        ),
        seen_at=now,
        settled=status.settled,
        documents_behind=status.documents_behind,
        illness=status.illness and plain(status.illness, MESSAGE_CHARS_MAX),
        suspects={
            peer.name[:64]: peer.suspicion[:64]
            for peer in status.peers[:64]
            if peer.suspicion is not None
        },
        switch=_switch(status),
        store=status.store,
        disk=status.disk,
        epoch_reason=status.epoch_reason and status.epoch_reason[:64],
        view_reason=_view_reason(status),
        round_trip_us=None if status.modes is None else status.modes.reach.rtt_us,
        clock_skew_ms=status.clock_skew_ms,
        clock_ms=status.clock_ms,
        version=plain(status.version, 32),
        round_trips_us={
            peer.name: peer.rtt_us
            for peer in status.peers[:64]
            if peer.rtt_us is not None and 0 <= peer.rtt_us <= ROUND_TRIP_US_MAX
        },
    )


def _switch(status: StatusView) -> SwitchSeen | None:
    last = None if status.modes is None else status.modes.last_switch
    if last is None:
        return None
    numbers = msgspec.structs.asdict(last.network)
    at = datetime.fromtimestamp(last.at_ms / 1000, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
    return SwitchSeen(last.before, last.after, last.reason, last.index, at, **numbers)
