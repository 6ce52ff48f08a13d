"""The list of commands in `--help`."""

from __future__ import annotations

from typing import Any, Final

from typer.core import TyperGroup

_WHOLE: Final = 1000


class CommandList(TyperGroup):
    """A group of commands that describes each with its whole first sentence. The base class cuts it off at one line."""

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        commands = ((name, self.get_command(ctx, name)) for name in self.list_commands(ctx))
        rows = [(name, one.get_short_help_str(_WHOLE)) for name, one in commands if one is not None and not one.hidden]
        with formatter.section("Commands"):
            formatter.write_dl(rows)
