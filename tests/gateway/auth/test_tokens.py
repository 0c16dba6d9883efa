"""Tokens expire, and are valid only with the secret that signed them."""

from __future__ import annotations

from contextlib import closing

import pytest

from dwcp import errors
from dwcp_gateway.auth.passwords import hash_password
from dwcp_gateway.auth.tokens import TOKEN_S, Tokens


async def test_a_token_needs_the_same_secret_and_expires() -> None:
    password_hash, now_s = hash_password("secret"), 1000.0

    def tokens(secret: bytes) -> closing[Tokens]:
        return closing(Tokens(lambda _name: password_hash, secret, lambda: now_s))

    with tokens(b"same") as one, tokens(b"same") as same, tokens(b"other") as other:
        token = await one.authenticate("ann", "secret")
        assert same.holder(token) == "ann"
        with pytest.raises(errors.Refused, match="invalid auth token"):
            other.holder(token)
        for _ in range(3):
            now_s += TOKEN_S - 1
            assert one.holder(token) == "ann", "each use extends it"
        with pytest.raises(errors.Refused, match="invalid auth token"):
            same.holder(token)
        now_s += TOKEN_S + 1
        assert one.holder(token, may_be_expired=True) == "ann", "this does not revive it"
        with pytest.raises(errors.Refused, match="invalid auth token"):
            one.holder(token)
