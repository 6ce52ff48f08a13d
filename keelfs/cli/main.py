"""The `keelfs` command: its subcommands, and the one place where a failure becomes a message and an exit code.

A user never sees a traceback. KEELFS_DEBUG=1 adds it for a bug report.

Only the module of the command that is asked for is imported, and what it needs: most of a short command's time is imports.
The Tab key and the lists of commands in `--help` import none.
"""

from __future__ import annotations

import atexit
import errno
import gc
import os
import sys
from collections.abc import Sequence
from importlib import import_module
from importlib.util import find_spec
from types import CodeType, FunctionType
from typing import Annotated, Any, Final

import typer
from typer.core import TyperCommand

from keelfs import __version__
from keelfs.base import no_proxy
from keelfs.base.console import fail, fail_by_bug
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.cli import completions, examples
from keelfs.cli.command import Command, CommandList
from keelfs.cli.command_table import COMMANDS, SECTIONS, CommandEntry, Lists
from keelfs.cli.outage_notice import reporting_outages

_FULL: Final = (errno.ENOSPC, errno.EDQUOT)


class _Listed(TyperCommand):
    """Stands in for a command or a group in a list. It has only a name and a help text."""


class _CommandList(CommandList):
    order = tuple(COMMANDS)

    def resolve_command(self, ctx: Any, args: list[str]) -> tuple[str | None, Any, list[str]]:
        """Find a command, and load it if it was only listed. The Tab key's words are not in the program's arguments."""
        if args[0] not in self.commands and not args[0].startswith("-") and not ctx.resilient_parsing:
            from keelfs.cli.near_misses import refusal

            ctx.fail(refusal(self.words_of(ctx), args))
        found: Any
        name, found, rest = super().resolve_command(ctx, args)
        if isinstance(found, _Listed):
            path = [*self.words_of(ctx), args[0]]
            if ctx.resilient_parsing and isinstance(COMMANDS[" ".join(path)], CommandEntry):  # it only completes
                return name, completions.stand_in(" ".join(path)), rest
            found = typer.main.get_command(make_app(path))
            for word in path:
                found = found.commands[word]
        return name, found, rest


def make_app(words: Sequence[str] | None = None) -> typer.Typer:
    """Build the command line for these words: the command that they name, or the list of their group. None loads all."""
    root = typer.Typer(
        name="keelfs",
        cls=_CommandList,
        help="A POSIX file system for clusters: replicated metadata, data in object storage.",
        epilog="Try it: keelfs up ./keel ./mnt",
        no_args_is_help=True,
        pretty_exceptions_enable=False,
        rich_markup_mode=None,  # help texts are plain: [/subdir] is no markup
        context_settings={"help_option_names": ["-h", "--help"]},
    )
    root.callback()(_options)  # without it a command that is alone would have no name
    if words and words[0] == "--version":
        return root
    asked = _command_in(words or ())
    groups = {"": root}
    for heading, rows in SECTIONS.items():
        for name, row in rows.items():
            above, _, last = name.rpartition(" ")
            panel = None if above else heading
            is_loaded = words is None or f"{asked} ".startswith(f"{name} ")
            if is_loaded and isinstance(row, Lists):
                groups[name] = typer.Typer(cls=_CommandList, help=row.help, hidden=row.hidden, no_args_is_help=True)
                groups[above].add_typer(groups[name], name=last, rich_help_panel=panel)
            elif is_loaded and isinstance(row, CommandEntry):
                module, function = _place_of(row)
                kind = type("Command", (Command,), row._asdict())
                register = groups[above].command(last, cls=kind, epilog=examples.of(name), rich_help_panel=panel)
                register(getattr(import_module(module), function))
            elif above == asked:
                text, hidden = row if isinstance(row, Lists) else (_docstring(*_place_of(row)), False)
                groups[above].command(last, cls=_Listed, help=text, hidden=hidden, rich_help_panel=panel)(lambda: None)
    return root


def _command_in(words: Sequence[str]) -> str:
    """Return the full name of the command or group that the first words name; empty if there is none."""
    count = 0
    while count < len(words) and " ".join(words[: count + 1]) in COMMANDS:
        count += 1
    return " ".join(words[:count])


def _with_options_for_words(words: list[str]) -> list[str]:
    """Turn `version` and `help` into their options, where they stand in the place of a command."""
    if words[:1] in (["version"], ["-V"]):
        return ["--version", *words[1:]]
    name = _command_in(words)
    at = len(name.split())
    if words[at : at + 1] == ["help"] and not isinstance(COMMANDS.get(name), CommandEntry):
        return _with_options_for_words([*words[:at], *words[at + 1 :], "--help"])
    return words


def _place_of(row: CommandEntry) -> tuple[str, str]:
    module, _, function = f"keelfs.cli.commands.{row.function}".rpartition(".")
    return module, function


def _docstring(module: str, function: str) -> str | None:
    """Read a function's docstring from its module's bytecode, without running the module's imports."""
    spec: Any = find_spec(module)
    codes = {one.co_name: one for one in spec.loader.get_code(module).co_consts if isinstance(one, CodeType)}
    return FunctionType(codes[function], {}).__doc__


def _show_version(wanted: bool) -> None:
    if wanted:
        sys.stdout.write(f"keelfs {__version__}\n")
        raise typer.Exit


def _options(
    version: Annotated[
        bool, typer.Option("--version", is_eager=True, callback=_show_version, help="Show the version and exit.")
    ] = False,
) -> None:
    pass


def _drop_output() -> None:
    """Redirect stdout to /dev/null, or the interpreter would fail to write what it still holds at the end."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def _load(words: Sequence[str]) -> typer.Typer:
    """Call `make_app` without garbage collection, which would slow a short command down, now and at its exit."""
    gc.disable()
    try:
        return make_app(words)
    finally:
        gc.freeze()
        gc.enable()
        atexit.register(gc.freeze)


def _run(words: list[str]) -> None:
    """Run a command. If the servers refuse a path through a junction, repeat it with URLs of the attached volume."""
    app = _load(words)
    while True:
        try:
            app(words)
        except ClientError as error:
            from keelfs.client.volume_url import BelowJunction  # here: `keelfs --version` needs none of its imports

            if not isinstance(error, BelowJunction) or words == (further := [*map(error.respelled, words)]):
                raise
            words = further


def main() -> None:
    """Run the command line; exits the process."""
    no_proxy.is_own_program = True
    try:
        try:
            with reporting_outages(sys.argv[1:]):
                _run(_with_options_for_words(sys.argv[1:]))
        finally:
            if sys.stdout is not None:  # it was closed by the caller
                sys.stdout.flush()  # here, where a failure gets its message
    except ClientError as error:
        fail(str(error))
        sys.exit(error.exit_code)
    except KeyboardInterrupt:
        sys.exit(ExitCode.INTERRUPTED)
    except BrokenPipeError:
        # The reader of a pipe has seen enough; stdout is gone, so nothing may be flushed to it any more.
        _drop_output()
        sys.exit(ExitCode.FAILURE)
    except PermissionError as error:
        where = f"{os.fsdecode(error.filename)}: " if error.filename else ""
        fail(f"{where}permission denied; run the command as the owner, or as root")
        sys.exit(ExitCode.DENIED)
    except Exception as error:
        if isinstance(error, OSError) and error.errno in _FULL:
            fail(f"cannot write the output: {error}; free some space, and repeat the command")
            _drop_output()
        else:
            fail_by_bug(error)
        sys.exit(ExitCode.FAILURE)
