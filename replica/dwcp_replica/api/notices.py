"""GET and PUT /dwcp/v1/notice: the site's operator leaves a notice here for the other sites."""

from __future__ import annotations

import secrets
import time
from typing import Final

from aiohttp import web

from dwcp.identity import Ed25519Verifier
from dwcp.net.deltas import RecentAnswers
from dwcp.wire.signing import SIGNATURE_BYTES
from dwcp_replica.api.polled import as_delta
from dwcp_replica.api.problems import RequestError, read_body
from dwcp_runtime.wire.notices import NONCE_HEADER, NOTICE_BYTES_MAX, put_signing_bytes

KEPT_S: Final = 30.0
"""An operator renews its notice every few seconds. If it stops, the others should see that."""


class NoticeHandler:
    """Keeps one notice in memory, without reading it."""

    def __init__(self, site_key: bytes) -> None:
        self._site_key = site_key
        self._notice = b""
        self._until_s = 0.0
        self._recent = RecentAnswers()
        self._nonce = secrets.token_hex(16)

    async def get(self, request: web.Request) -> web.Response:
        """The notice, which may be empty, and the nonce for the next one."""
        body = self._notice if time.monotonic() < self._until_s else b""
        whole = web.Response(body=body, headers={NONCE_HEADER: self._nonce})
        return as_delta(request, whole, self._recent)

    async def put(self, request: web.Request) -> web.Response:
        """Replace the notice. Each nonce counts once, so nobody can put an old notice back."""
        body = await read_body(request, NOTICE_BYTES_MAX)
        sig = body[:SIGNATURE_BYTES]
        notice = body[SIGNATURE_BYTES:]
        if not Ed25519Verifier.check(self._site_key, put_signing_bytes(self._nonce, notice), sig):
            raise RequestError(403, "permit", "sign the current nonce with the site's key")
        self._notice, self._until_s = notice, time.monotonic() + KEPT_S
        self._nonce = secrets.token_hex(16)
        return web.json_response({"status": "taken"})
