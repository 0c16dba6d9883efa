"""Handles Ctrl-C: a command finishes a short step, or says what state it leaves behind."""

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
    """On Ctrl-C, print `outcome` and exit with 130. Click's own code, 1, would mean refused."""
    try:
        yield
    except KeyboardInterrupt:
        click.echo(f"\nInterrupted. {completed(outcome)}".rstrip(), err=True)
        raise click.exceptions.Exit(EXIT_INTERRUPTED) from None


@contextmanager
def uninterrupted() -> Iterator[None]:
    """Ignore Ctrl-C during the last step of a command, which must be short."""
    if threading.current_thread() is not threading.main_thread():  # it gets no signals
        yield
        return
    before = signal.signal(signal.SIGINT, signal.SIG_IGN)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, before)
