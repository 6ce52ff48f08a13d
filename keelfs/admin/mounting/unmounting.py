"""Unmounting, and waiting until all written data has been stored.

The wait ends when the mount's process exits; when it has stored everything but goes on, because another mount namespace has a
copy of the mount; or when there is no progress, because a server is away. No path on a mount is accessed here: that could hang.
"""

from __future__ import annotations

import contextlib
import json
import os
import select
import socket
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

from keelfs.base.console import say
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.mount_table import FS_TYPE, mounted_at, mounts
from keelfs.base.pidfd import pidfd_open
from keelfs.base.wording import counted, size_text
from keelfs.config.mounted import MountRecord, log_path, socket_path
from keelfs.fuseclient.kernel.mount import unmount
from keelfs.fuseclient.storing_status import listing_of

NOTICE_S: Final = 2.0
STALLED_S: Final = 20.0  # without progress
END_S: Final = 30.0  # for the process to exit when everything is stored


class StoringReport(NamedTuple):
    """A line from the mount's status socket; see fuseclient/storing_status.py."""

    files: int
    bytes: int
    connected: bool
    done: bool
    failed: int
    lost: bool = False

    @property
    def stored(self) -> bool:
        return self.done and not self.failed


def holders(device: str) -> list[str]:
    """Where a device (major:minor) is still mounted: the paths in this mount namespace, and a process of each other one.
    Namespaces that this user may not inspect are missing."""
    here = os.readlink("/proc/self/ns/mnt")
    found = {here: ", ".join(_places(Path("/proc/self"), device))}
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):  # it has ended, or belongs to another user
            namespace = os.readlink(process / "ns/mnt")
            if namespace not in found:
                name = (process / "comm").read_text(errors="replace").strip()
                places = _places(process, device)
                found[namespace] = f"{places[0]} of process {process.name} ({name})" if places else ""
    return [text for text in found.values() if text]


def _places(process: Path, device: str) -> list[str]:
    return [one.path for one in mounts(process / "mountinfo") if one.device == device]


def unmount_and_store(mountpoint: Path, *, lazy: bool = False) -> None:
    """Unmount an absolute path, and unless `lazy`, wait until all written data is stored. Raises ClientError."""
    found = mounted_at(str(mountpoint))
    if found is None or found.fstype != FS_TYPE:
        raise ClientError(f"{mountpoint} is not a KeelFS mount", exit_code=ExitCode.USAGE)
    record = MountRecord(mountpoint)
    pid = record.pid()
    unmount(mountpoint, lazy=lazy, dead=record.is_abandoned())
    if pid is not None and not lazy:
        try:
            wait_until_stored(pid, mountpoint, found.device)
            require_clean_end(pid, mountpoint)
        finally:
            _name_set_aside(mountpoint)


def _name_set_aside(mountpoint: Path) -> None:
    listing = listing_of(socket_path(mountpoint))
    with contextlib.suppress(OSError):
        for line in listing.read_text(errors="replace").splitlines():
            say(line)
        listing.unlink()


def require_clean_end(pid: int, mountpoint: Path) -> None:
    """Raise ClientError if the mount's process has ended without storing everything."""
    if MountRecord(mountpoint).is_left_by(pid):
        raise _lost(mountpoint)


def wait_until_stored(pid: int, mountpoint: Path, device: str) -> None:
    """Wait until all written data is stored. Raises ClientError with the reason if there is no progress."""
    try:
        process = pidfd_open(pid)
    except ProcessLookupError:
        return
    with os.fdopen(process, "rb") as watched:
        if _ends(watched.fileno(), NOTICE_S):
            return
        say(f"{mountpoint} is unmounted; waiting until all written data is stored ...")
        last = None
        began = moved = time.monotonic()
        for status in _statuses(mountpoint):
            now = time.monotonic()
            if last is None or status.bytes < last.bytes or status.files < last.files:
                moved = now
            last = status
            if status.lost:
                raise _lost(mountpoint)
            if status.stored or _ends(watched.fileno(), 0):
                break
            if status.failed or now - moved > STALLED_S:
                raise _not_stored(pid, mountpoint, status)
        if last is not None and last.stored and not _ends(watched.fileno(), NOTICE_S) and _held(pid, mountpoint, device):
            return
        if not _ends(watched.fileno(), END_S):
            raise _still_there(pid, mountpoint, last, time.monotonic() - began)


def _ends(process: int, timeout_s: float) -> bool:
    return bool(select.select([process], [], [], timeout_s)[0])


def _statuses(mountpoint: Path) -> Iterator[StoringReport]:
    """The status reports of the mount, until the last one. Empty when it does not answer."""
    with contextlib.suppress(OSError, ValueError, TypeError), socket.socket(socket.AF_UNIX) as line:
        line.settimeout(STALLED_S)
        line.connect(str(socket_path(mountpoint)))
        with line.makefile("rb") as said:
            for text in said:
                yield StoringReport(**json.loads(text))


def _held(pid: int, mountpoint: Path, device: str) -> bool:
    """Whether the process continues for other mounts of the volume. Tells the user which."""
    found = holders(device)
    if found:
        say(f"all data is stored; process {pid} continues, because the volume is still mounted on {'; '.join(found)}")
    return bool(found)


def _not_stored(pid: int, mountpoint: Path, status: StoringReport) -> ClientError:
    why = "the object store accepts no data" if status.connected else "the metadata service does not answer"
    files = counted(status.files, "file is", "files are")
    what = f"{size_text(status.bytes)} in {files}" if status.files else "the last changes are"
    return ClientError(
        f"{mountpoint} is unmounted, but {what} not stored, because {why}. Process {pid} keeps "
        f"the data and retries: do not kill it{_log_hint(mountpoint)}",
        exit_code=ExitCode.PARTIAL,
    )


def _lost(mountpoint: Path) -> ClientError:
    return ClientError(
        f"{mountpoint} is unmounted, but its process was killed, set files aside, or could not store everything. "
        f"Mount the volume again and check the files that were not synced{_log_hint(mountpoint)}",
        exit_code=ExitCode.PARTIAL,
    )


def _still_there(pid: int, mountpoint: Path, status: StoringReport | None, waited_s: float) -> ClientError:
    stored = ", although all data is stored" if status is not None and status.stored else ""
    return ClientError(
        f"{mountpoint} is unmounted, but process {pid} has not ended after {waited_s:.0f} s{stored}{_log_hint(mountpoint)}",
        exit_code=ExitCode.PARTIAL,
    )


def _log_hint(mountpoint: Path) -> str:
    log = log_path(mountpoint)
    return f"; its log is {log}" if log.exists() else ""
