"""Completes the commands that messages suggest, so that they reach the user's cluster.

The code that writes a message, such as the client, doesn't know how the user has named the cluster.
"""

from __future__ import annotations

import re
import shlex
from typing import Final

import click

from dwcp_runtime.addresses import join_address

PLUGIN_COMMAND: Final = f"{__name__}.plugin"
"""The key in click's `meta` for a function that turns a command into that of the kubectl plugin."""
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
        if words == ["migrate"]:  # it copies to another cluster than the one that was refused
            return match[0]
        for option in _command(context.find_root(), words).params:
            if (name := option.opts[0]) in given and not {name, "--help"} & {*words}:
                value = given[name]
                text = join_address(*value) if isinstance(value, tuple) else str(value)
                return f"`dwcp {match[1]} {name} {shlex.quote(text)}`"
        return match[0]

    return re.sub("`dwcp ([^`]+)`", complete, message) if given else message


def _command(root: click.Context, words: list[str]) -> click.Command:
    command = root.command
    for word in words:
        if not isinstance(command, click.Group) or not (below := command.get_command(root, word)):
            break
        command = below
    return command
