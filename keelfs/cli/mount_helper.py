"""`mount.keelfs`, which mount(8) runs for file systems of type keelfs, in /etc/fstab for example.

    mount.keelfs SOURCE DIRECTORY [-sfnv] [-N NAMESPACE] [-o OPTIONS] [-t TYPE]

It mounts in the background and returns when the mount answers, with mount(8)'s exit codes. Every setting of `keelfs mount` is
an option, `cache_size=50GiB` for example; the rest are options of the kernel, or for fstab and ignored. At boot there is no
environment, so `credentials=FILE` names a file of variables, in systemd's EnvironmentFile= format.
A machine may boot before its servers, so with `_netdev` or `nofail` it keeps trying; `retry=DURATION` limits that.

umount(8) runs the same program as `umount.fuse.keelfs`. It waits until all data is stored, so that a shutdown loses none.
"""

from __future__ import annotations

import argparse
import math
import os
import sys
from collections.abc import Sequence
from functools import lru_cache, partial
from pathlib import Path
from typing import Final, NamedTuple, NoReturn

from keelfs.admin.mounting.bare_mountpoint import immutable
from keelfs.admin.mounting.remounting import remount
from keelfs.admin.mounting.unmounting import unmount_and_store
from keelfs.base.console import fail, fail_by_bug, say
from keelfs.base.credentials_file import CREDENTIALS_VARIABLE, read_credentials
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode, MountExitCode
from keelfs.base.patience import call_with_retries
from keelfs.base.quantity import parse_duration
from keelfs.base.spelling import meant, require_spelled_variables
from keelfs.cli.commands.mount import SETTINGS, SWITCHES, mount_in_background
from keelfs.config.standard_options import effective_options
from keelfs.fuseclient.kernel.mount import SELINUX_OPTIONS
from keelfs.fuseclient.mount import OPTIONS as KERNELS

CREDENTIALS: Final = "credentials"
RETRY: Final = "retry"
#: The options that protect something. Not even -s ignores a near miss of one.
_PROTECTIVE: Final = (
    *(CREDENTIALS, "tls_ca", "tls_cert", "tls_key", "token_file", "key_file", "key_command", "squash", "anon_uid", "anon_gid"),
    *("no_user_commands", "nosuid", "nodev", "noexec"),
)
_MEANT: Final = {"read_only": "ro", "root_squash": "squash=root", "all_squash": "squash=all"}


class Translation(NamedTuple):
    """The translated options: arguments of `keelfs mount`, the file with credentials, and how long to keep trying."""

    arguments: list[str]
    credentials: str
    retry_s: float


class _Parser(argparse.ArgumentParser):
    def error(self, message: str) -> NoReturn:
        raise ClientError(f"{message}\n{self.format_usage().strip()}", exit_code=ExitCode.USAGE)


def _parser() -> argparse.ArgumentParser:
    parser = _Parser(prog="mount.keelfs", description="Mount a KeelFS volume; run by mount(8).", allow_abbrev=False)
    parser.add_argument("source", help="keel://host[:port]/volume[/subdir]")
    parser.add_argument("directory")
    parser.add_argument("-s", dest="sloppy", action="store_true", help="ignore unknown options")
    parser.add_argument("-f", dest="fake", action="store_true", help="do everything except the actual mount")
    parser.add_argument("-n", action="store_true", help="ignored: there is no mtab")
    parser.add_argument("-v", action="store_true", help="ignored")
    parser.add_argument("-N", dest="namespace", help="not supported")
    parser.add_argument("-o", dest="options", action="append", default=[], help="comma-separated")
    parser.add_argument("-t", dest="type", help="ignored")
    return parser


def translate(options: str, *, sloppy: bool = False) -> Translation:
    """Translate fstab options into arguments of `keelfs mount`. Raises ClientError for an unknown option."""
    arguments: list[str] = []
    kernel_options: list[str] = []
    credentials = ""
    retry_s = math.inf if {"_netdev", "nofail"} & {*options.split(",")} else 0.0
    for option in effective_options(options, sloppy=sloppy):
        name, has_value, value = option.partition("=")
        if name in (*SETTINGS, CREDENTIALS) and not value and (name in _PROTECTIVE or not (has_value or sloppy)):
            raise ClientError(f"the mount option {name} needs a value: {name}=VALUE", exit_code=ExitCode.USAGE)
        if name == CREDENTIALS:
            credentials = value
        elif name == RETRY:
            retry_s = parse_duration(value, lambda reason: ClientError(f"{RETRY}: {reason}", exit_code=ExitCode.USAGE))
        elif name in SETTINGS and has_value:
            arguments.append(f"--{name.replace('_', '-')}={value}")
        elif option in SWITCHES:
            arguments.append(f"--{option.replace('_', '-')}")
        elif option in KERNELS or option.startswith(SELINUX_OPTIONS):
            kernel_options.append(option)
        elif right := meant(name, (*_PROTECTIVE, *_MEANT)):
            reason = f"there is no mount option {name + has_value!r}; did you mean {_MEANT.get(right, right)}?"
            raise ClientError(reason, exit_code=ExitCode.USAGE)
        elif not sloppy:
            valid_names = ", ".join(sorted((*SETTINGS, *SWITCHES, CREDENTIALS, RETRY, *KERNELS)))
            raise ClientError(f"there is no mount option {name!r}; the options are {valid_names}", exit_code=ExitCode.USAGE)
    return Translation([*arguments, *(("-o", ",".join(kernel_options)) if kernel_options else ())], credentials, retry_s)


def run(words: Sequence[str]) -> None:
    """Mount a volume, given the arguments that mount(8) passes to its helper. Raises ClientError."""
    args = _parser().parse_args(words)
    if args.namespace:
        raise ClientError("-N is not supported; run mount in that namespace: nsenter --mount=...", exit_code=ExitCode.USAGE)
    mountpoint, options = os.path.abspath(args.directory), ",".join(args.options)
    if "remount" in options.split(","):
        if not args.fake:
            remount(mountpoint, [option for option in effective_options(options, sloppy=True) if option != "remount"])
        return
    translation = translate(options, sloppy=args.sloppy)
    if translation.credentials:
        os.environ.update(read_credentials(Path(translation.credentials)))
        os.environ[CREDENTIALS_VARIABLE] = os.path.abspath(translation.credentials)
    require_spelled_variables(os.environ)
    if args.fake:
        return
    attempt = partial(
        mount_in_background, args.source, Path(mountpoint), ["mount", args.source, mountpoint, *translation.arguments]
    )
    say_once = lru_cache(16)(say)
    with immutable(mountpoint) as is_protected:
        warning = "" if is_protected else f" (programs can write into the bare directory {mountpoint})"
        call_with_retries(
            attempt, translation.retry_s, on_retry=lambda error: say_once(f"not mounted yet, trying again{warning}: {error}")
        )


def run_unmount(words: Sequence[str]) -> None:
    """Unmount a volume, given the arguments that umount(8) passes to its helper. Raises ClientError."""
    parser = _Parser(prog="umount.fuse.keelfs", description="Unmount a KeelFS volume; run by umount(8).", allow_abbrev=False)
    parser.add_argument("directory")
    parser.add_argument("-l", dest="lazy", action="store_true", help="detach it now, and do not wait")
    parser.add_argument("-n", "-v", action="store_true", help="ignored")
    parser.add_argument("-t", dest="type", help="ignored")
    args, unknown_args = parser.parse_known_args(words)
    if unknown_args:  # such as -f
        say(f"with {unknown_args[0]}, umount does not wait until all written data is stored")
        os.execvp("umount", ["umount", "--internal-only", "--no-canonicalize", *words])
    unmount_and_store(Path(os.path.abspath(args.directory)), lazy=args.lazy)


def main() -> None:
    """Run the mount helper, and exit the process."""
    code = MountExitCode.OK
    try:
        (run_unmount if Path(sys.argv[0]).name.startswith("umount") else run)(sys.argv[1:])
    except ClientError as error:
        fail(str(error))
        code = MountExitCode.USAGE if error.exit_code == ExitCode.USAGE else MountExitCode.FAILURE
    except KeyboardInterrupt:
        code = MountExitCode.INTERRUPTED
    except Exception as error:
        fail_by_bug(error)
        code = MountExitCode.BUG
    sys.exit(code)
