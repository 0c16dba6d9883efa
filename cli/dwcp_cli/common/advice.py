"""Completes the commands that messages suggest, so that they reach the user's cluster.

An error message often suggests a command. The code that writes the message, such as the client
library, does not know that the user has passed `--data staging`. If the user copied the suggestion
as it is, it would act on the default cluster. So `completed` adds that option before printing.
"""

from __future__ import annotations

import re
import shlex
from typing import Final

import click

from dwcp_runtime.addresses import join_address

PLUGIN_COMMAND: Final = f"{__name__}.plugin"
"""A key in click's `meta`. The kubectl plugin stores a function there that rewrites suggestions."""
_LOCATIONS: Final = ("--data", "--control")


def completed(message: str) -> str:
    """Add the user's `--data` or `--control` to each `dwcp ...` in `message` that accepts it."""
    context = click.get_current_context(silent=True)
    if context is None:
        return message
    if plugin_command := context.meta.get(PLUGIN_COMMAND):
        pattern = r"`dwcp (status|compact \d+)`"
        return re.sub(pattern, lambda match: plugin_command(*match[1].split()), message)
    given = {
        option.opts[0]: context.params[option.name]
        for option in context.command.params
        if option.opts[0] in _LOCATIONS
        and option.name in context.params
        and context.get_parameter_source(option.name) is click.core.ParameterSource.COMMANDLINE
    }

    def complete(match: re.Match[str]) -> str:
        words = match[1].split()
        if words == ["migrate"]:  # this advice is about another cluster than the current one
            return match[0]
        for option in _command(context.find_root(), words).params:
            name = option.opts[0]
            if name in given and name not in words and "--help" not in words:
                value = given[name]
                text = join_address(*value) if isinstance(value, tuple) else str(value)
                return f"`dwcp {match[1]} {name} {shlex.quote(text)}`"
        return match[0]

    return re.sub("`dwcp ([^`]+)`", complete, message) if given else message


def _command(root: click.Context, words: list[str]) -> click.Command:
    """Find the command or subcommand that the first words name."""
    command = root.command
    for word in words:
        if not isinstance(command, click.Group):
            break
        subcommand = command.get_command(root, word)
        if subcommand is None:
            break
        command = subcommand
    return command
