"""The option `--data`, which most commands have."""

from functools import partial
from pathlib import Path
from typing import Final

import click

data_option: Final = partial(
    click.option,
    "--data",
    "data_dir",
    type=click.Path(path_type=Path, file_okay=False),
    default=Path(".dwcp"),
    show_default="./.dwcp",
    metavar="DIR",
    help="The local cluster's directory.",
)
"""Creates the option's decorator. Keyword arguments override these settings."""
