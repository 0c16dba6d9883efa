"""A command that does its own work, and also has subcommands."""

from __future__ import annotations

from typing import Any

import click


class WithSubcommands(click.Group):
    """Runs its own function only if no subcommand is named, as in `dwcp links`."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs | {"invoke_without_command": True})

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse the options, and note the subcommand's name."""
        ctx.meta[__name__] = self.make_parser(ctx).parse_args(list(args))[1]
        return super().parse_args(ctx, args)

    def invoke(self, ctx: click.Context) -> object:
        """Run the subcommand, or else this command."""
        if not ctx.meta[__name__]:
            return super().invoke(ctx)
        name, command, args = self.resolve_command(ctx, ctx.meta[__name__])
        assert command is not None, "an unknown name has raised an error"
        for option in self.params:
            # If it were ignored, `gateway --data a disable-auth` would change another cluster.
            if (
                ctx.get_parameter_source(option.name or "")
                is click.core.ParameterSource.COMMANDLINE
            ):
                raise click.UsageError(f"write {option.opts[-1]} after `{name}`", ctx)
        with command.make_context(name, args, parent=ctx) as context:
            return command.invoke(context)
