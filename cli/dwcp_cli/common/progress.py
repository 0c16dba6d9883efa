"""Shows a progress line on the terminal, so that a slow command does not seem to hang.

A thread redraws the line every second. That works even while the command's own thread is blocked.
"""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

import click

UPDATE_S: Final = 1.0
_CLEAR_LINE: Final = "\033[K"


@contextmanager
def progress(
    what: str | Callable[[], str], total_s: float | None = None, *, at_most: bool = False
) -> Iterator[None]:
    """Count down from `total_s` while the block runs, or count up if the duration is unknown.

    `what` is the line's label, or a function that returns it. `at_most` says that the block may end
    early. Nothing is printed if stderr is not a terminal.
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
            label = what() if callable(what) else what
            click.echo(f"{_CLEAR_LINE}{label}: {text}\r", err=True, nl=False)

    thread = threading.Thread(target=update, daemon=True)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()
        click.echo(_CLEAR_LINE, err=True, nl=False)
