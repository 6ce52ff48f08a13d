"""A node's disk: an ext4 file system of its own, in a file, on a loop device. It can be full, stand still, fail, and lose
power.

What happens is the kernel's own doing, as with a real disk:
- **Power loss** is ext4's shutdown without a flush, which the tests of Linux's file systems use: what was not synced is gone,
  and the journal is replayed at the next mount. (What was handed to the device counts as stored: a device that lies about its
  cache is not played.) Two witnesses prove it each time: one that was synced, and one that was not.
- **A failure** is an error that ext4 is made to see; it goes read-only, as `errors=remount-ro` says.
- **Standing still** is a file system that is frozen: whoever writes waits.

A process that waits for a frozen disk cannot be killed, so whoever cleans up calls `thaw` first.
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

_SIZE: Final = 2 << 30  # of the file, which has holes: nothing is written but what a node writes
_FREEZE, _THAW = 0xC0045877, 0xC0045878  # linux/fs.h
_SHUTDOWN: Final = 0x8004587D  # fs/ext4/ext4.h
_NO_FLUSH: Final = struct.pack("I", 2)
_BALLAST: Final = "ballast"
_KEPT, _LOST = "kept", "lost"
_TRIES: Final = 50  # to unmount: a process that was just started may have inherited a file for a moment
_PAUSE_S: Final = 0.1


class DiskError(HarnessError):
    """A disk cannot be made or broken; with what the command said."""


def why_not() -> str:
    """Why there can be no disks here; "" when there can."""
    if shutil.which("mkfs.ext4") is None:
        return "needs mkfs.ext4 (e2fsprogs)"
    return "" if os.path.exists("/dev/loop-control") else "needs loop devices (/dev/loop-control)"


def _run(*words: object, fine: tuple[int, ...] = (0,)) -> None:
    done = subprocess.run([str(word) for word in words], capture_output=True, text=True, check=False)
    if done.returncode not in fine:
        raise DiskError(f"{' '.join(map(str, words))}: {done.stderr.strip()}")


def thaw(place: Path) -> None:
    """If it is frozen."""
    with contextlib.suppress(OSError):
        _tell(place, _THAW)


def _tell(place: Path, request: int, argument: bytes | int = 0) -> None:
    fd = os.open(place, os.O_RDONLY | os.O_DIRECTORY)
    try:
        fcntl.ioctl(fd, request, argument)
    finally:
        os.close(fd)


class Disk:
    """Mounted at `place` after `make`."""

    def __init__(self, place: Path) -> None:
        self.place = place
        self._image = place.with_suffix(".disk")

    def make(self) -> None:
        """An empty one. Raises DiskError."""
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
        """As a machine does when it starts: a check, then the journal. No process may use it. Raises DiskError."""
        for attempt in range(_TRIES):
            try:
                _run("umount", self.place)
                break
            except DiskError:
                if attempt == _TRIES - 1:
                    raise
                time.sleep(_PAUSE_S)
        # A copy of the mount in another namespace would keep the old file system alive. Removing the mountpoint ends it.
        self.place.rmdir()
        self.place.mkdir()
        _run("e2fsck", "-p", self._image, fine=(0, 1))
        self._mount()

    # what can happen to it

    def fill(self, leave: int) -> None:
        """So many bytes stay free."""
        stat = os.statvfs(self.place)
        fd = os.open(self.place / _BALLAST, os.O_WRONLY | os.O_CREAT)
        try:
            with contextlib.suppress(OSError):  # what is taken meanwhile is taken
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
        """The opposite of `fill`."""
        (self.place / _BALLAST).unlink(missing_ok=True)

    def freeze(self) -> None:
        _tell(self.place, _FREEZE)

    def thaw(self) -> None:
        thaw(self.place)

    def write_s(self) -> float:
        """How long it takes to make a file and to remove it."""
        began = time.monotonic()
        (self.place / _KEPT).touch()
        (self.place / _KEPT).unlink()
        return time.monotonic() - began

    def fail(self) -> None:
        """Nothing can be written until `remount`."""
        device = os.stat(self.place).st_dev
        name = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}").resolve().name
        Path(f"/sys/fs/ext4/{name}/trigger_fs_error").write_text("1")

    @property
    def read_only(self) -> bool:
        """By trying."""
        try:
            self.write_s()
        except OSError as error:
            return error.errno in (errno.EROFS, errno.EIO)
        return False

    def prepare_witnesses(self) -> None:
        """Just before a power loss: something that has to survive it, and something that must not."""
        for name in (_KEPT, _LOST):
            # Of the last time: a disk that failed soon after has it again.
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
        """After `prepare_witnesses`, and with no process on it: whether what was not synced, and only that, is gone.

        Raises DiskError."""
        _tell(self.place, _SHUTDOWN, _NO_FLUSH)
        self.remount()
        found = {name: self._take(name) for name in (_KEPT, _LOST)}
        return found == {_KEPT: _KEPT.encode(), _LOST: b""}

    def _take(self, name: str) -> bytes:
        """What is in the file, which is gone then. A file whose bytes were lost has its name, and nothing in it."""
        try:
            data = (self.place / name).read_bytes()
        except FileNotFoundError:
            return b""
        (self.place / name).unlink()
        return data.rstrip(b"\0")
