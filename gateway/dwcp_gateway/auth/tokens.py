"""Authenticates callers: checks passwords, and issues signed tokens.

Tokens are signed, not stored, so all gateways with the same key accept them. A token expires when
that key or its user's password changes, or when it has not been used for TOKEN_S. As in etcd, using
a token extends it only in the process that has seen the use.

Expiry uses the "agreed time", a clock that the cluster's members maintain together. Wall clocks
would not do, because they can jump, and differ between gateways.
"""

from __future__ import annotations

import asyncio
import base64
import binascii
import hmac
from collections import OrderedDict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Final, TypeVar

from msgspec import Struct

from dwcp import errors
from dwcp.limits import FairQueue
from dwcp.wire.codes import Code
from dwcp_gateway.auth.passwords import hash_password, matches
from dwcp_runtime.addresses import source_of

T = TypeVar("T")

TOKEN_S: Final = 420
"""etcd's five minutes, and two more because the agreed time advances in steps."""
SESSION_S: Final = 3600
"""How long a person stays signed in to the console."""
EXTENDED_MAX: Final = 16_384
"""The last use is remembered for this many tokens. Other tokens keep their original expiry."""
TOO_MANY_REQUESTS: Final = "etcdserver: too many requests"
TOO_MANY_LOGINS: Final = "too many logins are waiting: try again, or use client certificates"
WAITING_MAX: Final = 64
"""The limit for one address's queued password checks. They are expensive, and open to anyone."""
WAITING_SHARED: Final = 1024
"""WAITING_MAX applies only once this many checks are queued in total.

Clients behind a proxy share an address, and all of them log in at once when another gateway fails.
etcd's Go client gives up its watches if that login is refused.
"""
ADDRESSES_MAX: Final = 256
THREADS: Final = 2
DIALED_LENGTH_MAX: Final = 260
"""Enough characters for a DNS name and a port."""

NO_NAME: Final = "etcdserver: user name is empty"
WRONG_PASSWORD: Final = "etcdserver: authentication failed, invalid user ID or password"  # noqa: S105
INVALID_TOKEN: Final = "etcdserver: invalid auth token"  # noqa: S105 - a message


class Caller(Struct, frozen=True):
    """A caller's token, its certificate's common name, and its IP address. Empty if missing.

    `dialed` is the host and port to which the caller says that it has connected.
    """

    token: str = ""
    common_name: str = ""
    address: str = ""
    dialed: str = ""


def caller_of(token: str, transport: asyncio.BaseTransport | None, dialed: str = "") -> Caller:
    """The caller who sent this token over this connection."""
    if transport is None:
        return Caller(token)
    certificate = transport.get_extra_info("peercert")
    peer = transport.get_extra_info("peername")
    fields = (field for part in (certificate or {}).get("subject", ()) for field in part)
    common_name = next((value for key, value in fields if key == "commonName"), "")
    address = source_of(peer[0], lambda: transport.get_extra_info("sockname")[0]) if peer else ""
    return Caller(token, common_name, address, dialed[:DIALED_LENGTH_MAX])


class Tokens:
    """Issues and verifies tokens.

    `stored` returns the hash of a user's password, or "" if there is no user or no password.
    `secret` returns the secret that signs tokens, and `now_s` the agreed time. Both raise
    errors.DWCPError if the value is unknown.
    """

    def __init__(
        self, stored: Callable[[str], str], secret: Callable[[], bytes], now_s: Callable[[], float]
    ) -> None:
        self._stored = stored
        self._secret = secret
        self._now_s = now_s
        self._dummy_hash = hash_password("")
        self._threads = ThreadPoolExecutor(THREADS, "dwcp-passwords")
        self._waiting: FairQueue[str, asyncio.Event] = FairQueue()
        self._running = 0
        self._extended_to_s: OrderedDict[str, float] = OrderedDict()

    async def authenticate(self, name: str, password: str, address: str, lifetime_s: int) -> str:
        """A token for a user's password. Raises errors.Refused, with etcd's text."""
        if not name:
            raise errors.Refused(Code.INVALID_ARGUMENT, NO_NAME)
        stored = self._stored(name)
        # An unknown user takes as long as a known one, so that timing reveals no names.
        is_correct = await self._run(address, matches, password, stored or self._dummy_hash)
        if not is_correct or not stored:
            raise errors.Refused(Code.INVALID_ARGUMENT, WRONG_PASSWORD)
        return self._token(name, stored, int(self._now_s()) + lifetime_s)

    async def hash(self, password: str) -> str:
        """Hash a password for storage."""
        return await self._run("", hash_password, password)

    def holder(self, token: str, *, may_be_expired: bool = False) -> str:
        """The name of the user that a token belongs to. Raises errors.Refused.

        This counts as a use of the token, unless it `may_be_expired`.
        """
        encoded_name, _, rest = token.partition(".")
        expires, _, _ = rest.partition(".")
        try:
            name = base64.urlsafe_b64decode(encoded_name.encode()).decode()
            expires_s = int(expires)
        except (binascii.Error, ValueError):
            raise errors.Refused(Code.UNAUTHENTICATED, INVALID_TOKEN) from None
        stored = self._stored(name)
        expected = self._token(name, stored, expires_s).encode()
        # Constant time, so that a signature cannot be guessed byte by byte.
        equal = hmac.compare_digest(expected, token.encode(errors="replace"))
        if not stored or not equal:
            raise errors.Refused(Code.UNAUTHENTICATED, INVALID_TOKEN)
        if not may_be_expired and not self._try_to_extend(token, expires_s):
            raise errors.Refused(Code.UNAUTHENTICATED, INVALID_TOKEN)
        return name

    def _try_to_extend(self, token: str, expires_s: int) -> bool:
        now_s = self._now_s()
        if self._extended_to_s.pop(token, expires_s) < now_s:
            return False
        self._extended_to_s[token] = max(expires_s, now_s + TOKEN_S)
        if len(self._extended_to_s) > EXTENDED_MAX:
            self._extended_to_s.popitem(last=False)
        return True

    def close(self) -> None:
        """Stop checking passwords."""
        self._threads.shutdown(wait=False, cancel_futures=True)

    async def _run(self, address: str, work: Callable[..., T], *arguments: str) -> T:
        """Run `work` in a thread. Addresses take turns, so that a flood locks nobody else out."""
        lines = self._waiting.lines
        is_full = address not in lines and len(lines) >= ADDRESSES_MAX
        has_share = len(lines.get(address, ())) >= WAITING_MAX
        if is_full or (has_share and len(self._waiting) >= WAITING_SHARED):
            raise errors.Refused(Code.RESOURCE_EXHAUSTED, TOO_MANY_REQUESTS, TOO_MANY_LOGINS)
        turn = asyncio.Event()
        self._waiting.put(address, turn)
        try:
            self._start_next()
            await turn.wait()
            return await asyncio.get_running_loop().run_in_executor(self._threads, work, *arguments)
        finally:
            if turn.is_set():
                self._running -= 1
            else:
                self._waiting.remove(address, turn)
            self._start_next()

    def _start_next(self) -> None:
        if self._waiting and self._running < THREADS:
            self._running += 1
            _, turn = self._waiting.pop()
            turn.set()

    def _token(self, name: str, stored: str, expires_s: int) -> str:
        encoded_name = base64.urlsafe_b64encode(name.encode()).decode()
        # Signing the hash ends all tokens when the password changes or the user is recreated.
        signed = f"{encoded_name}.{expires_s}.{stored}".encode()
        signature = hmac.digest(self._secret(), signed, "sha256")
        return f"{encoded_name}.{expires_s}.{signature.hex()}"
