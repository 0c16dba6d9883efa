"""A line on the terminal that shows how much time a command has left."""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

import click

UPDATE_S: Final = 1.0


@contextmanager
def progress(
    what: str | Callable[[], str], total_s: float | None = None, *, at_most: bool = False
) -> Iterator[None]:
    """Count down from `total_s` while the block runs, or count up if the duration is unknown.

    Prints nothing if stderr is not a terminal.
    """
    if not sys.stderr.isatty():
        yield
        return
    began_s = time.monotonic()
    done = threading.Event()

    def update() -> None:
        while not done.wait(UPDATE_S):
            spent_s = time.monotonic() - began_s
            text = f"{spent_s:.0f} s so far"
            if total_s is not None and spent_s < total_s:
                text = f"{'at most ' if at_most else ''}{total_s - spent_s:.0f} s left"
            click.echo(f"\033[K{what() if callable(what) else what}: {text}\r", err=True, nl=False)

    thread = threading.Thread(target=update, daemon=True)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()
        click.echo("\033[K", err=True, nl=False)
