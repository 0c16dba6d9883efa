"""The applications' users. They run in a Pod, and print events.

`write` makes one write after the other until stdin closes. Each has a new name, and is repeated
until it is acknowledged. `check` gets the events of these writes on stdin, and reads them all back.
"""

from __future__ import annotations

import json
import os
import secrets
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPException
from typing import Any, Final
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import msgspec

import dwcp
from dwcp import errors
from support.rehearsal.fleet import Fleet, stored_reports
from support.rehearsal.timeline import SERVICES, Event, Kind

CLIENT_DIR: Final = "/etc/dwcp"
TIMEOUT_S: Final = 10
RETRY_S: Final = 0.25
CALLERS: Final = (("keys", 0.4), ("vault", 0.6), ("shop", 1.5), ("shop", 1.3), ("fleet", 0.8))
"""Each caller's service, and its pause in seconds. Two compete for the shop's lock."""


def emit(kind: Kind, subject: str, text: str = "") -> None:
    """One short write to a pipe is atomic, so the threads need no lock."""
    os.write(1, msgspec.json.encode(Event(time.time(), kind, subject, text[:500])) + b"\n")


def call(method: str, url: str, body: object = None) -> Any:
    data = None if body is None else json.dumps(body).encode()
    request = Request(url, data, {"X-Vault-Token": os.environ["VAULT_TOKEN"]}, method=method)
    with urlopen(request, timeout=TIMEOUT_S) as answer:
        return json.loads(answer.read() or "null")


def write_once(client: dwcp.SyncClient, fleet: Fleet, service: str, name: str) -> str:
    """Return the value that the service has acknowledged."""
    value = name[::-1]
    if service == "shop":
        return str(call("PUT", f"http://shop:8000/orders/{name}")["invoice"])
    if service == "vault":
        call("PUT", f"http://vault:8200/v1/kv/{name}", {"value": value})
    elif service == "fleet":
        fleet.report(name, value)
    else:
        client.put(f"written/{name}", value)
    return value


def write(client: dwcp.SyncClient, fleet: Fleet) -> None:
    stop = threading.Event()

    def caller(service: str, pause_s: float) -> None:
        name = secrets.token_hex(8)
        wait_s = 0.0
        while not stop.wait(wait_s):
            try:
                value = write_once(client, fleet, service, name)
                emit("acknowledged", service, f"{name}={value}")
                name = secrets.token_hex(8)
                wait_s = pause_s
            except (OSError, HTTPException, errors.DWCPError) as error:
                # No metric counts Busy, which comes from the client's own queue.
                is_http = isinstance(error, HTTPError)
                text = f"{error} {error.read().decode()}" if is_http else repr(error)
                emit("refused" if "Busy(" in text else "retried", service, text)
                wait_s = RETRY_S

    with ThreadPoolExecutor(len(CALLERS)) as pool:
        running = [pool.submit(caller, service, pause_s) for service, pause_s in CALLERS]
        sys.stdin.read()
        stop.set()
    for future in running:
        future.result()


def read_secret(name: str) -> str | None:
    try:
        return call("GET", f"http://vault:8200/v1/kv/{name}")["data"]["value"]
    except HTTPError as error:
        if error.code != 404:
            raise
        return None


def differences(written: Mapping[str, str], found: Mapping[str, object]) -> Iterator[str]:
    for name, value in written.items():
        if str(found.get(name)) != value:
            yield f"{name}={value} was acknowledged, and {found.get(name)} was read"


def losses(client: dwcp.SyncClient, service: str, written: Mapping[str, str]) -> Iterator[str]:
    def stored(prefix: str, parse: Callable[[bytes], object]) -> dict[str, object]:
        kvs = client.scan(prefix=prefix)
        return {kv.key.decode().removeprefix(prefix): parse(kv.value) for kv in kvs}

    if service == "keys":
        yield from differences(written, stored("written/", bytes.decode))
    elif service == "vault":
        with ThreadPoolExecutor(8) as pool:
            found = dict(zip(written, pool.map(read_secret, written), strict=True))
        yield from differences(written, found)
    elif service == "fleet":
        all_reports = {}
        for reports, count in stored_reports(client):
            all_reports.update(reports)
            if count != len(reports):
                yield f"a device has {len(reports)} reports, but has counted {count}"
        yield from differences(written, all_reports)
    else:
        invoices = stored("invoices/", lambda value: json.loads(value)["invoice"])
        yield from differences(written, invoices)
        for number, count in Counter(invoices.values()).items():
            if count > 1:
                yield f"the lock let {count} orders get the invoice number {number}"
        document = client.doc("sales")
        document.synced()
        sales = {order: sale["invoice"] for order, sale in document.view().items()}
        yield from (f"in the document: {loss}" for loss in differences(written, sales))


def check(client: dwcp.SyncClient, fleet: Fleet) -> None:
    events = msgspec.json.Decoder(Event).decode_lines(sys.stdin.buffer.read())
    for service in SERVICES:
        written = dict(event.text.split("=") for event in events if event.subject == service)
        write_once(
            client, fleet, service, secrets.token_hex(8)
        )  # a restored service must also work
        for loss in losses(client, service, written):
            emit("lost", service, loss)
        emit("checked", service, str(len(written)))


if __name__ == "__main__":
    command = {"write": write, "check": check}[sys.argv[1]]
    with (
        dwcp.SyncClient.from_directory(CLIENT_DIR) as connected,
        closing(Fleet(CLIENT_DIR)) as devices,
    ):
        command(connected, devices)
        for member, why in connected.liars.items():
            emit("accused", member, why)
