"""Authenticates callers: checks passwords, and issues signed tokens.

Tokens are signed, not stored, so all gateways with the same key accept them. A token expires when
its user's password changes, or after TOKEN_S.
"""

from __future__ import annotations

import asyncio
import base64
import binascii
import hmac
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Final, TypeVar

from dwcp import errors
from dwcp.gateway.passwords import hash_password, matches

T = TypeVar("T")

TOKEN_S: Final = 3600
WAITING_MAX: Final = 64
"""The limit for queued password checks. They are expensive, and anyone can request one."""
THREADS: Final = 2
UNAUTHENTICATED: Final = 16

NO_NAME: Final = "etcdserver: user name is empty"
WRONG: Final = "etcdserver: authentication failed, invalid user ID or password"
NO_TOKEN: Final = "etcdserver: invalid auth token"  # noqa: S105 - a message


class Tokens:
    """`stored` gives the hash of a user's password; empty when there is no user or no password."""

    def __init__(
        self, stored: Callable[[str], str], secret: bytes, now_s: Callable[[], float] = time.time
    ) -> None:
        self._stored, self._secret, self._now_s = stored, secret, now_s
        self._nobody = hash_password("")
        self._threads = ThreadPoolExecutor(THREADS, "dwcp-passwords")
        self._waiting = 0

    async def authenticate(self, name: str, password: str) -> str:
        """A token for a user's password. Raises errors.Refused, with etcd's text."""
        if not name:
            raise errors.Refused(errors.INVALID_ARGUMENT, NO_NAME)
        stored = self._stored(name)
        # an unknown user takes as long as a known one
        right = await self._run(matches, password, stored or self._nobody)
        if not right or not stored:
            raise errors.Refused(errors.INVALID_ARGUMENT, WRONG)
        return self._token(name, stored, int(self._now_s()) + TOKEN_S)

    async def hash(self, password: str) -> str:
        """Hash a password for storage."""
        return await self._run(hash_password, password)

    def holder(self, token: str) -> str:
        """The name of the user that a token belongs to. Raises errors.Refused."""
        coded, _, rest = token.partition(".")
        expires, _, _ = rest.partition(".")
        try:
            name = base64.urlsafe_b64decode(coded.encode()).decode()
            expires_s = int(expires)
        except (binascii.Error, ValueError):
            raise errors.Refused(UNAUTHENTICATED, NO_TOKEN) from None
        stored = self._stored(name)
        right = self._token(name, stored, expires_s).encode()
        equal = hmac.compare_digest(right, token.encode())
        if not stored or expires_s < self._now_s() or not equal:
            raise errors.Refused(UNAUTHENTICATED, NO_TOKEN)
        return name

    def close(self) -> None:
        """Stop checking passwords."""
        self._threads.shutdown(wait=False, cancel_futures=True)

    async def _run(self, work: Callable[..., T], *arguments: str) -> T:
        if self._waiting >= WAITING_MAX:
            raise errors.Refused(errors.RESOURCE_EXHAUSTED, "etcdserver: too many requests")
        self._waiting += 1
        try:
            loop = asyncio.get_running_loop()
            return await loop.run_in_executor(self._threads, work, *arguments)
        finally:
            self._waiting -= 1

    def _token(self, name: str, stored: str, expires_s: int) -> str:
        coded = base64.urlsafe_b64encode(name.encode()).decode()
        signed = f"{coded}.{expires_s}.{stored}".encode()
        return f"{coded}.{expires_s}.{hmac.digest(self._secret, signed, 'sha256').hex()}"
