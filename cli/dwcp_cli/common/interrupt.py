"""Two ways for a command to handle Ctrl-C, so that the user knows what state it leaves behind.

With `if_interrupted`, the command stops and says what may still happen. With `uninterrupted`, it
finishes a short step that must not be left half done.
"""

from __future__ import annotations

import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import click

from dwcp_cli.common.advice import completed

EXIT_INTERRUPTED: Final = 130
CHANGE_CONTINUES: Final = (
    "A change that has begun continues without this command: see `dwcp status`."
)


@contextmanager
def if_interrupted(outcome: str = "") -> Iterator[None]:
    """On Ctrl-C, print `outcome` and exit with 130. click's own code, 1, means a refusal."""
    try:
        yield
    except KeyboardInterrupt:
        click.echo(f"\nInterrupted. {completed(outcome)}".rstrip(), err=True)
        raise click.exceptions.Exit(EXIT_INTERRUPTED) from None


@contextmanager
def uninterrupted() -> Iterator[None]:
    """Ignore Ctrl-C during the last step of a command, which must be short."""
    # Only the main thread receives signals, and only it may set a handler.
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    before = signal.signal(signal.SIGINT, signal.SIG_IGN)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, before)
