"""A node's disk: its own ext4 file system on a loop device, which can fill up, stall, fail, or lose power.

The kernel itself produces each fault, as it would with a real disk:

- **Power loss** shuts ext4 down without a flush, as Linux's file system tests do. Unsynced data is lost, and the journal is
  replayed at the next mount. Writes that reached the device survive: a device that lies about its cache is not simulated. Two
  witness files, one synced and one not, verify each power loss.
- **A failure** injects an ext4 error, after which `errors=remount-ro` makes the file system read-only.
- **A stall** freezes the file system, which blocks all writers.

A process that is blocked on a frozen disk cannot be killed, so cleanup code must call `thaw` first.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import shutil
import struct
import subprocess
import time
from pathlib import Path
from typing import Final

from jepsen.errors import HarnessError

_SIZE: Final = 2 << 30  # of the image file, which is sparse
_FREEZE, _THAW = 0xC0045877, 0xC0045878  # linux/fs.h
_SHUTDOWN: Final = 0x8004587D  # fs/ext4/ext4.h
_NO_FLUSH: Final = struct.pack("I", 2)
_BALLAST: Final = "ballast"
_KEPT, _LOST = "kept", "lost"
_UNMOUNT_ATTEMPTS: Final = 50  # a process that has just started may briefly hold an inherited file open
_PAUSE_S: Final = 0.1


class DiskError(HarnessError):
    """A command that manages a disk failed. The message includes its error output."""


def why_unavailable() -> str:
    """Return the reason why this machine cannot create disks, or "" if it can."""
    if shutil.which("mkfs.ext4") is None:
        return "needs mkfs.ext4 (e2fsprogs)"
    return "" if os.path.exists("/dev/loop-control") else "needs loop devices (/dev/loop-control)"


def _run(*command: object, ok_codes: tuple[int, ...] = (0,)) -> None:
    process = subprocess.run([str(word) for word in command], capture_output=True, text=True, check=False)
    if process.returncode not in ok_codes:
        raise DiskError(f"{' '.join(map(str, command))}: {process.stderr.strip()}")


def thaw(mountpoint: Path) -> None:
    """Unfreeze the file system at `mountpoint`, if it is frozen."""
    with contextlib.suppress(OSError):
        _ioctl(mountpoint, _THAW)


def _ioctl(mountpoint: Path, request: int, argument: bytes | int = 0) -> None:
    fd = os.open(mountpoint, os.O_RDONLY | os.O_DIRECTORY)
    try:
        fcntl.ioctl(fd, request, argument)
    finally:
        os.close(fd)


class Disk:
    """A disk image, which `make` creates and mounts at `place`."""

    def __init__(self, place: Path) -> None:
        self.place = place
        self._image = place.with_suffix(".disk")

    def make(self) -> None:
        """Create and mount an empty file system. Raises DiskError."""
        self.place.mkdir(parents=True)
        with open(self._image, "xb") as file:
            file.truncate(_SIZE)
        _run("mkfs.ext4", "-q", "-m", 0, self._image)
        self._mount()
        (self.place / "lost+found").rmdir()
        self.place.chmod(0o700)

    def _mount(self) -> None:
        _run("mount", "-o", "loop,errors=remount-ro", self._image, self.place)

    def remount(self) -> None:
        """Unmount, check and mount the file system, as a reboot does. It must not be in use. Raises DiskError."""
        for attempt in range(_UNMOUNT_ATTEMPTS):
            try:
                _run("umount", self.place)
                break
            except DiskError:
                if attempt == _UNMOUNT_ATTEMPTS - 1:
                    raise
                time.sleep(_PAUSE_S)
        # A copy of the mount in another namespace would keep the old file system alive. Removing the mountpoint detaches all
        # such copies.
        self.place.rmdir()
        self.place.mkdir()
        _run("e2fsck", "-p", self._image, ok_codes=(0, 1))
        self._mount()

    # faults

    def fill(self, leave: int) -> None:
        """Fill the disk with a ballast file until only `leave` bytes are free."""
        stat = os.statvfs(self.place)
        fd = os.open(self.place / _BALLAST, os.O_WRONLY | os.O_CREAT)
        try:
            with contextlib.suppress(OSError):  # another process may have used the space meanwhile
                os.posix_fallocate(fd, 0, max(1, stat.f_bavail * stat.f_frsize - leave))
        finally:
            os.close(fd)

    @property
    def free_bytes(self) -> int:
        stat = os.statvfs(self.place)
        return stat.f_bavail * stat.f_frsize

    @property
    def full(self) -> bool:
        return (self.place / _BALLAST).exists()

    def empty(self) -> None:
        """Free the space that `fill` has used."""
        (self.place / _BALLAST).unlink(missing_ok=True)

    def freeze(self) -> None:
        _ioctl(self.place, _FREEZE)

    def thaw(self) -> None:
        thaw(self.place)

    def write_s(self) -> float:
        """Create and remove a file, and return the elapsed seconds."""
        began = time.monotonic()
        (self.place / _KEPT).touch()
        (self.place / _KEPT).unlink()
        return time.monotonic() - began

    def fail(self) -> None:
        """Inject a file system error, which makes the disk read-only until `remount`."""
        device = os.stat(self.place).st_dev
        name = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}").resolve().name
        Path(f"/sys/fs/ext4/{name}/trigger_fs_error").write_text("1")

    @property
    def read_only(self) -> bool:
        """Whether a test write fails with EROFS or EIO."""
        try:
            self.write_s()
        except OSError as error:
            return error.errno in (errno.EROFS, errno.EIO)
        return False

    def prepare_witnesses(self) -> None:
        """Write a synced file that must survive the coming power loss, and unsynced data that must not."""
        for name in (_KEPT, _LOST):
            # An earlier witness can reappear if the disk failed soon after its removal.
            (self.place / name).unlink(missing_ok=True)
            with open(self.place / name, "xb", buffering=0) as file:
                file.write(name.encode())
                if name == _KEPT:
                    os.fsync(file.fileno())
        fd = os.open(self.place, os.O_RDONLY | os.O_DIRECTORY)
        try:
            os.fsync(fd)
        finally:
            os.close(fd)

    def lose_power(self) -> bool:
        """Simulate a power loss, and return whether the synced witness survived and the unsynced one did not.

        Call `prepare_witnesses` first. The disk must not be in use. Raises DiskError.
        """
        _ioctl(self.place, _SHUTDOWN, _NO_FLUSH)
        self.remount()
        contents = {name: self._read_and_remove(name) for name in (_KEPT, _LOST)}
        return contents == {_KEPT: _KEPT.encode(), _LOST: b""}

    def _read_and_remove(self, name: str) -> bytes:
        """Remove a witness file and return its contents, which are empty if the file or its data was lost."""
        try:
            data = (self.place / name).read_bytes()
        except FileNotFoundError:
            return b""
        (self.place / name).unlink()
        return data.rstrip(b"\0")
