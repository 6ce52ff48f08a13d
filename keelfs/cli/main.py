"""The `keelfs` command: its subcommands, and the one place where a failure becomes a message and an exit code.

A user never sees a traceback. KEELFS_DEBUG=1 adds it for a bug report.

To start quickly, this imports only the module of the requested command: most of a short command's time goes to imports. Shell
completion and the command lists of `--help` import no command at all.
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
from keelfs.base import no_proxy, pods
from keelfs.base.console import fail, fail_by_bug
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.cli import completions, examples
from keelfs.cli.command import Command, CommandList
from keelfs.cli.command_table import COMMANDS, SECTIONS, CommandEntry, GroupEntry
from keelfs.cli.outage_notice import reporting_outages

_NO_SPACE_ERRNOS: Final = (errno.ENOSPC, errno.EDQUOT)


class _Placeholder(TyperCommand):
    """Represents a command or group that is listed but not loaded. It has only a name and a help text."""


class _CommandList(CommandList):
    order = tuple(COMMANDS)

    def resolve_command(self, ctx: Any, args: list[str]) -> tuple[str | None, Any, list[str]]:
        """Find a command, and load it if it is only a placeholder.

        Shell completion needs this, because its words are not in the program's arguments, which decide what is loaded at
        startup.
        """
        if args[0] not in self.commands and not args[0].startswith("-") and not ctx.resilient_parsing:
            from keelfs.cli.near_misses import unknown_command_message

            ctx.fail(unknown_command_message(self.words_of(ctx), args))
        command: Any
        name, command, rest = super().resolve_command(ctx, args)
        if isinstance(command, _Placeholder):
            path = [*self.words_of(ctx), args[0]]
            if ctx.resilient_parsing and isinstance(COMMANDS[" ".join(path)], CommandEntry):  # shell completion
                return name, completions.stub_command(" ".join(path)), rest
            command = typer.main.get_command(make_app(path))
            for word in path:
                command = command.commands[word]
        return name, command, rest


def make_app(words: Sequence[str] | None = None) -> typer.Typer:
    """Build the typer app, loading only the command or group that `words` names. If `words` is None, load everything."""
    root = typer.Typer(
        name="keelfs",
        cls=_CommandList,
        help="A POSIX file system for clusters: replicated metadata, data in object storage.",
        epilog="Try it: keelfs up ./keel ./mnt",
        no_args_is_help=True,
        pretty_exceptions_enable=False,
        rich_markup_mode=None,  # help texts are plain text: [/subdir] is not markup
        context_settings={"help_option_names": ["-h", "--help"]},
    )
    root.callback()(_options)  # without a callback, typer would run a single command without its name
    if words and words[0] == "--version":
        return root
    requested = _command_in(words or ())
    groups = {"": root}
    for heading, rows in SECTIONS.items():
        for name, row in rows.items():
            parent, _, last_word = name.rpartition(" ")
            panel = None if parent else heading
            is_loaded = words is None or f"{requested} ".startswith(f"{name} ")
            if is_loaded and isinstance(row, GroupEntry):
                groups[name] = typer.Typer(cls=_CommandList, help=row.help, hidden=row.hidden, no_args_is_help=True)
                groups[parent].add_typer(groups[name], name=last_word, rich_help_panel=panel)
            elif is_loaded and isinstance(row, CommandEntry):
                module, function = _module_and_function(row)
                command_class = type("Command", (Command,), row._asdict())
                register = groups[parent].command(last_word, cls=command_class, epilog=examples.of(name), rich_help_panel=panel)
                register(getattr(import_module(module), function))
            elif parent == requested:
                text, hidden = row if isinstance(row, GroupEntry) else (_docstring(*_module_and_function(row)), False)
                groups[parent].command(last_word, cls=_Placeholder, help=text, hidden=hidden, rich_help_panel=panel)(
                    lambda: None
                )
    return root


def _command_in(words: Sequence[str]) -> str:
    """Return the full name of the command or group that the first words name; empty if there is none."""
    count = 0
    while count < len(words) and " ".join(words[: count + 1]) in COMMANDS:
        count += 1
    return " ".join(words[:count])


def _expand_aliases(words: list[str]) -> list[str]:
    """Replace `version` and `help` with `--version` and `--help`, if they appear in place of a command."""
    if words[:1] in (["version"], ["-V"]):
        return ["--version", *words[1:]]
    name = _command_in(words)
    position = len(name.split())
    if words[position : position + 1] == ["help"] and not isinstance(COMMANDS.get(name), CommandEntry):
        return _expand_aliases([*words[:position], *words[position + 1 :], "--help"])
    return words


def _module_and_function(row: CommandEntry) -> tuple[str, str]:
    module, _, function = f"keelfs.cli.commands.{row.function}".rpartition(".")
    return module, function


def _docstring(module: str, function: str) -> str | None:
    """Read a function's docstring from its module's bytecode, without running the module's imports."""
    spec: Any = find_spec(module)
    codes = {
        constant.co_name: constant for constant in spec.loader.get_code(module).co_consts if isinstance(constant, CodeType)
    }
    return FunctionType(codes[function], {}).__doc__


def _show_version(is_requested: bool) -> None:
    if is_requested:
        sys.stdout.write(f"keelfs {__version__}\n")
        raise typer.Exit


def _options(
    version: Annotated[
        bool, typer.Option("--version", is_eager=True, callback=_show_version, help="Show the version and exit.")
    ] = False,
) -> None:
    pass


def _drop_output() -> None:
    """Redirect stdout to /dev/null. Otherwise the interpreter would fail again when it flushes stdout at exit."""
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
            from keelfs.client.volume_url import BelowJunction  # imported late, to keep `keelfs --version` fast

            if not isinstance(error, BelowJunction) or words == (rewritten := [*map(error.translate, words)]):
                raise
            words = rewritten


def main() -> None:
    """Run the command line; exits the process."""
    no_proxy.is_own_program = True
    try:
        try:
            with reporting_outages(sys.argv[1:]):
                _run(_expand_aliases(sys.argv[1:]))
        finally:
            if sys.stdout is not None:  # None if the caller has closed it
                sys.stdout.flush()  # flush now, so that the handlers below report a write error
    except ClientError as error:
        fail(pods.with_expansion(str(error)) if error.errno == errno.EDQUOT else str(error))
        sys.exit(error.exit_code)
    except KeyboardInterrupt:
        sys.exit(ExitCode.INTERRUPTED)
    except BrokenPipeError:
        # The reader has closed the pipe, as `head` does. Nothing may be flushed to stdout any more.
        _drop_output()
        sys.exit(ExitCode.FAILURE)
    except PermissionError as error:
        prefix = f"{os.fsdecode(error.filename)}: " if error.filename else ""
        fail(f"{prefix}permission denied; run the command as the owner, or as root")
        sys.exit(ExitCode.DENIED)
    except Exception as error:
        if isinstance(error, OSError) and error.errno in _NO_SPACE_ERRNOS:
            message = f"cannot write the output: {error}; free some space, and repeat the command"
            fail(pods.with_expansion(message) if error.errno == errno.EDQUOT else message)
            _drop_output()
        else:
            fail_by_bug(error)
        sys.exit(ExitCode.FAILURE)
