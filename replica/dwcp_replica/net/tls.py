"""The TLS contexts of a member's ports."""

from __future__ import annotations

import os
import ssl
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from dwcp_runtime.certificates import TlsFiles
from dwcp_runtime.self_signed import make_certificate_pem, make_key_pem


def server_context(certificate: Path, key: Path) -> ssl.SSLContext:
    """The context of the accepting side, with its own certificate (PEM files): TLS 1.3 only.

    Raises OSError or ssl.SSLError when the files are missing or do not belong together.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.load_cert_chain(certificate, key)
    return context


def temporary_context(name: str) -> ssl.SSLContext:
    """For the client port of a member whose directory is refused: probes must reach it.

    The ssl module reads only files, and the container's file system is read-only, so the key
    goes through a pipe.
    """
    key = make_key_pem()
    with _piped(make_certificate_pem(key, name)) as certificate_path, _piped(key) as key_path:
        return TlsFiles(certificate_path, key_path).context()


@contextmanager
def _piped(data: bytes) -> Iterator[Path]:
    """A path from which `data` can be read once. It must fit into a pipe's buffer."""
    reading, writing = os.pipe()
    try:
        with os.fdopen(writing, "wb") as pipe:
            pipe.write(data)
        yield Path(f"/dev/fd/{reading}")
    finally:
        os.close(reading)
