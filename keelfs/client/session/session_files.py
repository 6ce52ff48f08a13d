"""A file for each session of a mount, with which the next mount in the same place ends the sessions of a dead one.

The file has the session's secret, and its process keeps it locked. It is on a local file system, so this kernel knows all its
locks. A session is *abandoned* if its file is not locked, and one of these rows applies:

    the file was written            by a mount          further condition
    since this machine started      without a holder    it is the original file: a copy would have no lock
    since this machine started      with a holder       it is in our state directory, whose takeover records we have replaced
    before that                     of any kind         it is the original file, and this is the same machine

So a mount with a holder writes each file twice: into its state directory, and into one that survives a reboot. In any doubt,
and after any error here, the session is left to expire.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import json
import os
import socket
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from keelfs.base.local_files import open_fd, private
from keelfs.base.log import get_logger
from keelfs.base.process_ids import announce, boot_id, is_announcer_running

if TYPE_CHECKING:
    from collections.abc import Iterator

    from keelfs.client.volume_url import VolumeUrl

SUFFIX: Final = ".session"
FILES_MAX: Final = 256  # in one directory; the oldest unlocked ones beyond that are removed
_LISTED_MAX: Final = 16 * FILES_MAX
_BYTES_MAX: Final = 16 << 10
_READ: Final = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK

_log = get_logger(__name__)


class SessionFile(NamedTuple):
    """The contents of a file. `subdir` and `secret` are hexadecimal; `device` and `inode` are those of the file itself."""

    volume: str
    subdir: str
    session: int
    secret: str
    has_holder: bool
    boot: str
    machine: str
    device: int
    inode: int

    @classmethod
    def read(cls, fd: int) -> SessionFile | None:
        """Read a file. Returns None if it is invalid."""
        with contextlib.suppress(OSError, ValueError, TypeError, RecursionError):
            file = cls(**json.loads(os.pread(fd, _BYTES_MAX, 0)))
            bytes.fromhex(file.subdir), bytes.fromhex(file.secret), str.encode(file.volume)
            if type(file.session) is int and 0 < file.session < 2**63:
                return file
        return None


@functools.cache
def machine_id() -> str:
    """Return a hash that identifies this machine. It includes the hardware, because a clone has the same disk contents."""
    cards = sorted(device.with_name("address") for device in Path("/sys/class/net").glob("*/device"))
    parts = [socket.gethostname().encode()]
    for path in (Path("/etc/machine-id"), Path("/sys/class/dmi/id/product_uuid"), *cards):
        with contextlib.suppress(OSError):
            parts.append(path.read_bytes())
    return hashlib.blake2b(b"\0".join(parts), digest_size=16).hexdigest()


def opened_files(directory: Path, place: str = "") -> Iterator[tuple[Path, int, SessionFile]]:
    """Yield a directory's valid files, each with a descriptor that is open until the next. With `place`, only that place's."""
    for path in _paths(directory, place)[:FILES_MAX]:
        with contextlib.suppress(OSError), open_fd(path, _READ) as fd:
            if (file := SessionFile.read(fd)) is not None:
                yield path, fd, file


def _paths(directory: Path, place: str = "") -> list[Path]:
    with contextlib.suppress(OSError), os.scandir(directory) as entries:
        names = [entry.name for entry in islice(entries, _LISTED_MAX)]
        return [directory / name for name in names if name.startswith(place) and name.endswith(SUFFIX)]
    return []


class SessionFiles:
    """The files of one mount. No method raises OSError.

    `place` identifies the mountpoint. `directory` is private and local, and `state_dir` is that of a mount with a holder.
    `report` is the file from which `keelfs umount` learns of sessions that were left open.
    """

    def __init__(self, place: str, directory: Path | None, state_dir: Path | None = None, report: Path | None = None) -> None:
        self.is_unmounted = False
        self.has_reported = False  # a session was left open after the unmount
        self._place = place
        self._directory = directory
        self._state_dir = state_dir
        self._directories = [path for path in (directory, state_dir) if path is not None]
        self._report = report
        self._own: dict[bytes, list[tuple[Path, int]]] = {}  # paths and descriptors, by secret

    # --- the sessions of predecessors ---

    def abandoned(self) -> list[SessionFile]:
        """Return the abandoned sessions of this place. Only a new mount may call this, before it has a session of its own."""
        found: dict[str, SessionFile] = {}
        for directory in self._directories:
            for _, fd, file in opened_files(directory, self._place):
                with contextlib.suppress(OSError):
                    if self._is_abandoned(directory, fd, file):
                        found[file.secret] = file
        with contextlib.suppress(OSError):
            if self._report is not None:
                self._report.unlink(missing_ok=True)
        with contextlib.suppress(OSError):
            self._prune()
        return list(found.values())

    def _is_abandoned(self, directory: Path, fd: int, file: SessionFile) -> bool:
        status = os.fstat(fd)
        if is_announcer_running(fd) or status.st_ino != file.inode:
            return False
        if file.boot != boot_id():
            return file.machine == machine_id()
        return directory == self._state_dir if file.has_holder else status.st_dev == file.device

    def _prune(self) -> None:
        """Limit the files of places where nothing is mounted again."""
        paths = [] if self._directory is None else _paths(self._directory)
        if len(paths) <= FILES_MAX:
            return
        for path in sorted(paths, key=lambda path: path.lstat().st_mtime_ns)[:-FILES_MAX]:
            with open_fd(path, _READ) as fd:
                if not is_announcer_running(fd):
                    path.unlink()

    def forget(self, file: SessionFile) -> None:
        """Remove the files of an abandoned session that has ended."""
        for directory in self._directories:
            with contextlib.suppress(OSError):
                self._path(directory, bytes.fromhex(file.secret)).unlink()

    # --- the sessions of this process ---

    def add(self, url: VolumeUrl, session: int, secret: bytes) -> None:
        """Record a session, unless this process has already. This replaces the files of an earlier worker."""
        if secret in self._own:
            return
        self._own[secret] = []
        for directory in self._directories:
            try:
                path = self._path(directory, secret)
                self._own[secret].append((path, self._write(path, url, session, secret)))
            except OSError as error:
                _log.info("cannot record the session, so after a crash it has to expire", why=str(error))

    def _write(self, path: Path, url: VolumeUrl, session: int, secret: bytes) -> int:
        path.unlink(missing_ok=True)
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
        try:
            announce(fd)  # first, because only a file with contents can count as abandoned
            status = os.fstat(fd)
            origin = self._state_dir is not None, boot_id(), machine_id(), status.st_dev, status.st_ino
            file = SessionFile(url.volume, url.subdir.hex(), session, secret.hex(), *origin)
            os.write(fd, json.dumps(file._asdict()).encode())
        except OSError:
            os.close(fd)
            raise
        return fd

    def remove(self, secret: bytes) -> None:
        """Remove the files of a session that has ended, unless another worker has replaced them."""
        for path, fd in self._own.pop(secret, ()):
            with contextlib.suppress(OSError):
                if os.path.samestat(os.fstat(fd), path.lstat()):
                    path.unlink()
            os.close(fd)

    def leave_open(self, secret: bytes, message: str) -> None:
        """Leave a session that could not be ended to the next mount. After an unmount, pass `message` to `keelfs umount`."""
        for _, fd in self._own.pop(secret, ()):
            os.close(fd)
        if self.is_unmounted and self._report is not None:
            self.has_reported = True
            with contextlib.suppress(OSError), open(self._report, "a", opener=private) as report:
                print(message, file=report)

    def _path(self, directory: Path, secret: bytes) -> Path:
        return directory / f"{self._place}-{hashlib.blake2b(secret, digest_size=8).hexdigest()}{SUFFIX}"
