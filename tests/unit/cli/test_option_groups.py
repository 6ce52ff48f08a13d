"""Options that a command takes as the fields of a dataclass."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

import typer

from keelfs.cli.command import Command, Group
from keelfs.core.access.grant import Role


@dataclass(frozen=True)
class Options:
    file: Path
    role: Role = Role.MOUNT
    name: list[str] | None = None


def test_option_group_fields_are_parsed_into_their_declared_types() -> None:
    app = typer.Typer()

    @app.command(cls=Command)
    def command(options: Group[Options]) -> object:
        return options

    parsed = app(["x", "--role", "admin", "--name", "a"], standalone_mode=False)
    assert repr(parsed) == repr(Options(Path("x"), Role.ADMIN, ["a"]))
