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
from collections.abc import Iterable
from importlib import import_module
from typing import Annotated, Final

import typer

from keelfs import __version__
from keelfs.base.console import fail, fail_by_bug
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.cli.command_list import CommandList

_FULL: Final = (errno.ENOSPC, errno.EDQUOT)

#: Each command's function in keelfs/commands, in the order of `keelfs --help`; `app` is a group of commands.
COMMANDS: Final = {
    "up": "up.up",
    "server": "server.server",
    "format": "volume.format_volume",
    "mount": "mount.mount",
    "umount": "mount.umount",
    "upgrade": "mount.upgrade",
    "cache": "cache.cache",
    "stop": "up.stop",
    "top": "observe.top.top",
    "status": "status.status",
    "profile": "observe.requests.profile",
    "log": "observe.requests.log",
    "info": "info.info",
    "dump": "dump.dump",
    "load": "dump.load",
    "summary": "summary.summary",
    "compact": "compact.compact",
    "warmup": "warmup.warmup",
    "import": "transfer.import_objects",
    "export": "transfer.export_files",
    "doctor": "observe.doctor.doctor",
    "gc": "gc.gc",
    "fsck": "fsck.fsck",
    "rmr": "trash.rmr",
    "restore": "trash.restore",
    "clone": "clone.clone",
    "watch": "changelog.watch",
    "dashboard": "observe.dashboard.dashboard",
    "bench": "bench.bench",
    "demo": "demo.demo",
    "version": "version.version",
    "install-mount-helper": "mount.install_mount_helper",
    "volume": "volume.app",
    "backup": "backup.app",
    "quota": "quota.app",
    "key": "key.app",
    "token": "token.app",
    "certs": "certs.app",
    "grant": "grant.app",
    "cluster": "cluster.app",
    "changelog": "changelog.app",
    "mirror": "mirror.app",
    "gateway": "gateway.app",
    "csi": "csi.app",
}
#: Commands that ask no server, or find it without the options that say how to reach one.
_LOCAL: Final = frozenset(
    (
        "up",
        "server",
        "umount",
        "upgrade",
        "stop",
        "bench",
        "demo",
        "version",
        "install-mount-helper",
        "profile",
        "log",
        "warmup",
    )
)
#: Commands that need only the client port, and so accept a token.
_WITH_TOKEN: Final = frozenset(("mount", "cache", "clone", "compact", "restore", "import", "export", "doctor"))
#: Commands that accept the key of an encrypted volume.
_WITH_KEY: Final = frozenset(("format", "mount", "compact", "import", "export", "fsck"))
#: Commands that are of a class of their own.
_CLASSES: Final = {"fsck": "FsckCommand"}


def make_app(names: Iterable[str] = COMMANDS) -> typer.Typer:
    """The command line with these commands."""
    app = typer.Typer(
        name="keelfs",
        cls=CommandList,
        help="A POSIX file system for clusters: replicated metadata, data in object storage.",
        no_args_is_help=True,
        pretty_exceptions_enable=False,
        rich_markup_mode=None,  # help texts are plain: [/subdir] is no markup
        context_settings={"help_option_names": ["-h", "--help"]},
    )
    app.callback()(_options)  # without it a command that is alone would have no name
    for name in names:
        where, _, what = COMMANDS[name].rpartition(".")
        module = import_module(f"keelfs.cli.commands.{where}")
        command = getattr(module, what)
        if what == "app":
            app.add_typer(command, name=name, cls=CommandList)
        elif name in _LOCAL:
            app.command(name)(command)
        else:
            from keelfs.cli.commands.connection import reaching, with_key, with_token

            command = with_key(command) if name in _WITH_KEY else command
            kind = getattr(module, _CLASSES[name]) if name in _CLASSES else None
            app.command(name, cls=kind)(reaching(with_token(command) if name in _WITH_TOKEN else command))
    return app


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
    """What stdout still holds goes nowhere: the interpreter would fail to write it at the end."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def _load(names: Iterable[str]) -> typer.Typer:
    """Like `make_app`. Searching the imported modules for cycles, and again at the exit, would slow a short command down."""
    gc.disable()
    try:
        return make_app(names)
    finally:
        gc.freeze()
        gc.enable()
        atexit.register(gc.freeze)


def main() -> None:
    """Run the command line; exits the process."""
    asked = [word for word in sys.argv[1:2] if word in COMMANDS]
    try:
        try:
            _load(asked or COMMANDS)()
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
