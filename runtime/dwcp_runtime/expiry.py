"""When certificates expire, and by when they should have been renewed."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, datetime
from functools import lru_cache
from typing import Final

WARNING_SHARE: Final = 0.25
"""Issuers usually renew when a third of the lifetime is left. At a quarter, they are late."""
WARNING_S_MAX: Final = 21 * 86_400


@dataclass(frozen=True, slots=True)
class Validity:
    """When a certificate is valid, in Unix seconds."""

    start_s: float
    end_s: float

    @property
    def renew_by_s(self) -> float:
        """The time at which to warn, if the certificate has not been renewed."""
        return self.end_s - min((self.end_s - self.start_s) * WARNING_SHARE, WARNING_S_MAX)

    def problem(self, now_s: float) -> str | None:
        """Why the certificate is not valid now, such as "expired at ...", or None."""
        if now_s > self.end_s:
            return f"expired at {time_text(self.end_s)}"
        return f"is not valid before {time_text(self.start_s)}" if now_s < self.start_s else None


def time_text(moment_s: float) -> str:
    """Unix seconds in RFC 3339."""
    return datetime.fromtimestamp(moment_s, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def validity_of(pem: bytes, now_s: float, *, is_authority: bool = False) -> Validity | None:
    """The certificate that decides for a PEM file, or None if the file has none that can be read.

    In a chain, that is an invalid certificate, or else the first to expire. A file of authorities
    may keep old ones, so there the invalid and the renewed ones count only if no other is left.
    """
    listed = _read(pem)
    if is_authority:
        usable = [pair for pair in listed if pair[1].problem(now_s) is None] or listed
        candidates = [*dict(sorted(usable, key=lambda pair: pair[1].end_s)).values()]
    else:
        candidates = [validity for _, validity in listed]
    return min(candidates, key=lambda one: (one.problem(now_s) is None, one.end_s), default=None)


@lru_cache(maxsize=4096)
def _read(pem: bytes) -> list[tuple[bytes, Validity]]:
    """The subject and validity of each certificate."""
    from cryptography import x509  # slow to import, and not needed without TLS

    try:
        return [
            (
                one.subject.public_bytes(),
                Validity(one.not_valid_before_utc.timestamp(), one.not_valid_after_utc.timestamp()),
            )
            for one in x509.load_pem_x509_certificates(pem)
        ]
    except (ValueError, x509.InvalidVersion):
        return []
