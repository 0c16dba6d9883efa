"""Sends a step to the proxy's control port (server.py). This module is quick to import."""

from __future__ import annotations

import http.client
import json
from typing import Any, Final

from dwcp_runtime.addresses import join_address

TIMEOUT_S: Final = 600.0
"""A comparison can take minutes."""


class NoProxyError(Exception):
    """No proxy answers at the address."""


class StepRefusedError(Exception):
    """The proxy has refused a step. The message says why."""


def ask_proxy(address: tuple[str, int], method: str, path: str) -> dict[str, Any]:
    """The proxy's answer to an HTTP request. Raises NoProxyError, StepRefusedError."""
    connection = http.client.HTTPConnection(*address, timeout=TIMEOUT_S)
    try:
        connection.request(method, path)
        response = connection.getresponse()
        answer: dict[str, Any] = json.loads(response.read())
    except (OSError, ValueError, http.client.HTTPException) as error:
        where = join_address(*address)
        raise NoProxyError(f"no proxy answers on {where} ({error}): see --control") from None
    finally:
        connection.close()
    if response.status != 200:
        raise StepRefusedError(answer["error"])
    return answer
