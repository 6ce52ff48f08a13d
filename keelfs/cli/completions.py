"""Shell completion of options, from a generated table. Importing a command at each press of Tab would be too slow.

`python -m tests.command_reference` writes the table, and a test keeps it up to date.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any, Final

from typer.core import TyperCommand, TyperOption

#: Each line has the arguments of `_option`, and then the commands that have this option.
TABLE: Final = Path(__file__).with_suffix(".jsonl")


def stub_command(name: str) -> TyperCommand:
    """Return a stub that cannot run, but has the same completions as the command with the full name `name`."""
    rows = map(json.loads, TABLE.read_bytes().splitlines())
    return TyperCommand(name, params=[_option(**option) for option, commands in rows if name in commands])


def _option(flags: list[str], choices: list[str], **traits: Any) -> TyperOption:
    return TyperOption(param_decls=flags, autocompletion=lambda *_: choices, **traits)
