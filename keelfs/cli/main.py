"""The `keelfs` command: its subcommands, and the one place where a failure becomes a message and an exit code.

A user never sees a traceback. KEELFS_DEBUG=1 adds it for a bug report.

Only the module of the command that is asked for is imported, and what it needs: most of a short command's time is imports.
"""

from __future__ import annotations

import atexit
import errno
import gc
import os
import sys
from collections.abc import Sequence
from importlib import import_module
from typing import Annotated, Final

import typer

from keelfs import __version__
from keelfs.base.console import fail, fail_by_bug
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.cli.command import Command, CommandList
from keelfs.cli.command_table import COMMANDS, SECTIONS, Lists
from keelfs.cli.outage_notice import reporting_outages

_FULL: Final = (errno.ENOSPC, errno.EDQUOT)


class _CommandList(CommandList):
    order = tuple(COMMANDS)


def make_app(words: Sequence[str] = ()) -> typer.Typer:
    """The command line, with only those commands that a line of these words can mean."""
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
    if "--version" in words[:1]:
        return root
    asked: list[str] = []
    for word in words:
        if " ".join((*asked, word)) not in COMMANDS:
            break
        asked += word.split()
    groups = {"": root}
    for heading, rows in SECTIONS.items():
        for name, row in rows.items():
            if any(one != other for one, other in zip(asked, name.split(), strict=False)):
                continue
            above, _, last = name.rpartition(" ")
            panel = None if above else heading
            if isinstance(row, Lists):
                groups[name] = typer.Typer(cls=_CommandList, help=row.help, hidden=row.hidden, no_args_is_help=True)
                groups[above].add_typer(groups[name], name=last, rich_help_panel=panel)
            else:
                module, _, function = f"keelfs.cli.commands.{row.function}".rpartition(".")
                kind = type("Command", (Command,), {"setting_options": row.setting_options, "usage_code": row.usage_code})
                groups[above].command(last, cls=kind, rich_help_panel=panel)(getattr(import_module(module), function))
    return root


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
    try:
        try:
            with reporting_outages(sys.argv[1:]):
                _run(sys.argv[1:])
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
