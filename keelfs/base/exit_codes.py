"""Every exit code of KeelFS's programs. docs/reference/commands.md explains them to users."""

from __future__ import annotations

import enum


class ExitCode(enum.IntEnum):
    """The exit codes of `keelfs` and its child processes. The server, fsck and the mount helper have their own."""

    OK = 0
    FAILURE = 1
    USAGE = 2
    PARTIAL = 3  # also: a mount has lost written data, or a check has found a problem
    NO_VOLUME = 10
    UNAVAILABLE = 11  # no server answers, or it is locked or read-only
    DENIED = 12  # credentials or permissions
    INTERRUPTED = 130


class ServerExitCode(enum.IntEnum):
    """The exit codes of `keelfs server`. The systemd unit does not restart it after CONFIG and CORRUPT."""

    FAILURE = 1
    CONFIG = 2
    ADDRESS = 3  # it cannot listen on an address
    DATA = 4  # the data directory cannot be used: locked, denied, full
    CORRUPT = 5  # the log or the store is damaged


class FsckExitCode(enum.IntFlag):
    """The exit codes of `keelfs fsck`, as fsck(8) defines them; they combine by bitwise OR."""

    OK = 0
    REPAIRED = 1
    LEFT = 4
    OPERATIONAL = 8
    USAGE = 16
    CANCELLED = 32


class MountExitCode(enum.IntEnum):
    """The exit codes of `mount.keelfs`, as mount(8) defines them."""

    OK = 0
    USAGE = 1
    BUG = 4
    INTERRUPTED = 8
    FAILURE = 32
