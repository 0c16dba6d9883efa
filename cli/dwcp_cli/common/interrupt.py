"""Handles Ctrl-C, so that the user knows what an interrupted command has done.

With `if_interrupted`, the command stops and says what may still happen. With `uninterrupted`, the
command ignores Ctrl-C during a short step that must run to completion.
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
    """On Ctrl-C, print `outcome` and exit with code 130.

    By default, click would exit with code 1, which we use for refused requests.
    """
    try:
        yield
    except KeyboardInterrupt:
        click.echo(f"\nInterrupted. {completed(outcome)}".rstrip(), err=True)
        raise click.exceptions.Exit(EXIT_INTERRUPTED) from None


@contextmanager
def uninterrupted() -> Iterator[None]:
    """Ignore Ctrl-C during the block. Use this only for a short step at the end of a command."""
    # Only the main thread receives signals, and only it may set a handler.
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    before = signal.signal(signal.SIGINT, signal.SIG_IGN)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, before)
