"""Options that several commands have."""

import re
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeVar

import click

Command = TypeVar("Command", bound=Callable[..., Any])

EXISTING_FILE: Final = click.Path(exists=True, dir_okay=False, path_type=Path)

_directory: Final = partial(
    click.option,
    type=click.Path(path_type=Path, file_okay=False),
    default=Path(".dwcp"),
    show_default="./.dwcp",
    metavar="DIR",
    help="The local cluster's directory.",
)
data_option: Final = partial(_directory, "--data", "data_dir")
"""Creates the option's decorator. Keyword arguments override these settings."""
ANY_DIRECTORY: Final = data_option(
    type=click.Path(path_type=Path), help="The local cluster's directory, or a client's."
)
SOURCE: Final = _directory("--data", "source")
"""The same option, for commands to which `kubectl dwcp` passes a cluster instead."""


def timeout_option(
    default_s: float, text: str, *, min_s: float = 0.1, max_s: float | None = None
) -> Callable[[Command], Command]:
    """The option `--timeout SECONDS`, with this help text."""
    return click.option(
        "--timeout",
        "timeout_s",
        type=click.FloatRange(min=min_s, max=max_s),
        default=default_s,
        show_default=True,
        metavar="SECONDS",
        help=text,
    )


def stacked(*options: Callable[[Any], Any]) -> Callable[[Command], Command]:
    """One decorator for several options, in the order in which the help lists them."""

    def add(command: Command) -> Command:
        for option in reversed(options):
            command = option(command)
        return command

    return add


TLS_OPTIONS: Final = stacked(
    click.option(
        "--tls-certificate", type=EXISTING_FILE, help="Serve TLS with this certificate, PEM."
    ),
    click.option("--tls-key", type=EXISTING_FILE, help="The key of that certificate, PEM."),
)
TLS_CLIENT_AUTHORITY: Final = click.option(
    "--tls-client-authority",
    type=EXISTING_FILE,
    help="Require a client certificate signed by this certificate authority, PEM.",
)


class Duration(click.ParamType[float]):
    """A duration such as 60s, 500ms, 2m or a bare number of seconds."""

    name = "duration"

    def convert(
        self, value: object, param: click.Parameter | None, ctx: click.Context | None
    ) -> float:
        """Parse the duration, in seconds."""
        match = re.fullmatch(r"([0-9]+(?:\.[0-9]+)?)(ms|s|m)?", str(value))
        if match is None or float(match[1]) <= 0:
            self.fail(f"{value} is not a duration: write 60s, 500ms or 2m", param, ctx)
        return float(match[1]) * {"ms": 0.001, "s": 1.0, "m": 60.0}[match[2] or "s"]
