"""Creates a certificate for a member that has none. It is never written to disk."""

from __future__ import annotations

import os
import ssl
from pathlib import Path

from dwcp_runtime.certificates import TlsFiles
from dwcp_runtime.self_signed import make_certificate_pem, make_key_pem


def temporary_context(name: str) -> ssl.SSLContext:
    """For the client port of a member whose directory is refused: probes must reach it.

    The ssl module reads only files, and the container's file system is read-only, so the key is
    kept in an in-memory file.
    """
    key = make_key_pem()
    place = os.memfd_create("certificate")
    try:
        os.write(place, key + make_certificate_pem(key, name))
        path = Path(f"/proc/self/fd/{place}")
        return TlsFiles(path, path).context()
    finally:
        os.close(place)
