"""Finds the files of `keelfs warmup`, and asks the mount for their pieces in parallel (keelfs/client/warmup/requests.py)."""

from __future__ import annotations

import contextlib
import errno
import os
import stat
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple

from keelfs.base.errors import ARCHIVED_ADVICE, ARCHIVED_ERRNO, ClientError, ignoring
from keelfs.base.exit_codes import ExitCode
from keelfs.base.local_files import open_fd
from keelfs.base.part import WHOLE, Part
from keelfs.client.volume_url import SCHEME
from keelfs.client.warmup import requests
from keelfs.client.warmup.requests import PIECE_BYTES, CacheAction, CachedBytes
from keelfs.config.target import keelfs_mounts, located, model_folders

_FAILURES_MAX: Final = 100
#: Neighboring small files go to one thread as a batch, so that different threads wait for different packs.
_BATCH_FILES: Final = 256
_FINISHED_BYTES_MIN: Final = 4 << 20
_NOT_ON_KEELFS: Final = "it is not on a KeelFS mount; name a path at or below a mountpoint"
#: Errors that would affect every file.
_REFUSALS: Final = {
    errno.EPERM: ("only root and the user who mounted the volume may pin and evict", ExitCode.DENIED),
    requests.NO_CACHE: ("the mount has no disk cache; mount with a --cache-size above 0", ExitCode.USAGE),
    requests.NO_GROUP: ("the mount is in no cache group; mount with --cache-group, or leave out --group", ExitCode.USAGE),
}
#: Errors that stop the warm-up, because continuing would be useless.
_STOPS: Final = {
    requests.NO_SPACE: (
        "the cache cannot be written: the mount's --cache-size is too small (a number without a unit counts bytes), "
        "the disk has less free space than --cache-free, or the disk fails; see the mount's log"
    ),
    requests.DISK_OUT: "the cache's disk hangs or fails, so the mount has stopped using it; see the mount's log",
    requests.TOO_MANY_PINS: "pins may take 90% of the cache; release some with --evict, or raise the mount's --cache-size",
    requests.STORE_AWAY: "the object store does not answer; run the command again to continue",
    errno.ENOTCONN: "the mount has exited; mount the volume, and run the command again to continue",
}
_REASONS: Final = {
    errno.ESTALE: "it was replaced meanwhile; run the command again",
    errno.EIO: "its data is damaged, missing or denied in the object store; see the mount's log",
    requests.NOT_IN_GROUP: (
        "no member of the group has a cache, or one cannot fetch the data or has no room; see `keelfs status` and their logs. "
        "If the file is archived, bring it back with `keelfs file recall`"
    ),
    ARCHIVED_ERRNO: ARCHIVED_ADVICE,
    requests.RELAYED: "it shares a block with data that the grant does not allow, so the mount cannot cache it",
    **_STOPS,
}


class WarmupFile(NamedTuple):
    path: str
    size: int
    is_sparse: bool
    identity: tuple[int, int]  # device and inode
    part: Part = WHOLE  # selects which of the file's pieces to warm up

    def has_piece(self, offset: int) -> bool:
        """Whether this part owns a piece. The key is the inode, because a file's paths differ from machine to machine."""
        return self.part.owns(b"%d+%d" % (self.identity[1], offset))


class _Piece(NamedTuple):
    file: WarmupFile
    offset: int

    @property
    def size(self) -> int:
        return min(PIECE_BYTES, self.file.size - self.offset)


@dataclass(slots=True)
class WarmupReport:
    """A warm-up's result, with the same counts as CachedBytes.

    `failures` holds (path, reason) pairs. `stopped` is the reason if the warm-up stopped early.
    """

    stored: int = 0
    cached: int = 0
    pinned: int = 0
    changed: int = 0
    to_copy: int = 0
    copies: int = 0
    has_evicted: bool = False  # the cache has been full at some time
    failed: set[str] = field(default_factory=set)
    failures: list[tuple[str, str]] = field(default_factory=list)
    stopped: str = ""

    def add(self, counts: CachedBytes) -> None:
        self.stored += counts.stored
        self.cached += counts.cached
        self.pinned += counts.pinned
        self.changed += counts.changed
        self.copies += counts.copies
        self.to_copy += counts.to_copy
        self.has_evicted |= bool(counts.evictions)

    def fail(self, path: str, reason: str) -> None:
        if path not in self.failed and len(self.failures) < _FAILURES_MAX:
            self.failures.append((path, reason))
        self.failed.add(path)


def find_files(paths: Iterable[str], report: WarmupReport) -> Iterator[WarmupFile]:
    """Yield each regular file at or below `paths` once.

    A symbolic link within a given path is followed if it resolves to something below its own directory. A link found during the
    walk is followed if it resolves to a file below the given path. See also `model_folders`.
    """
    seen: set[tuple[int, int]] = set()
    for top in paths:
        mountpoints = tuple(os.path.join(mount.mountpoint, "") for mount in keelfs_mounts(Path(os.path.abspath(top))))
        try:
            real, info = _resolve_argument(top, mountpoints)
        except OSError as error:
            report.fail(top, _NOT_ON_KEELFS if top.startswith(SCHEME) else error.strerror or str(error))
            continue
        pending = [(top, info)]
        device = info.st_dev
        while pending:
            path, info = pending.pop()
            if (identity := (info.st_dev, info.st_ino)) in seen:
                continue
            seen.add(identity)
            try:
                if stat.S_ISDIR(info.st_mode) and (info.st_dev == device or _is_on_keelfs(os.path.realpath(path), mountpoints)):
                    pending += reversed(_entries(path, identity, real))
                elif stat.S_ISREG(info.st_mode):
                    yield WarmupFile(path, info.st_size, info.st_blocks * 512 < info.st_size, identity)
            except OSError as error:
                report.fail(path, error.strerror or str(error))


def files_of_part(files: Iterable[WarmupFile], part: Part, *, by_piece: bool) -> list[WarmupFile]:
    """Return the files of one part.

    With `by_piece`, large files are split among all parts. Otherwise a file belongs to the part that owns its first piece.
    """
    candidates = (file._replace(part=part) for file in files)
    if by_piece:
        return [file for file in candidates if file.size > PIECE_BYTES or file.has_piece(0)]
    return [file._replace(part=WHOLE) for file in candidates if file.has_piece(0)]


def _is_on_keelfs(real: str, mountpoints: tuple[str, ...]) -> bool:
    return os.path.join(real, "").startswith(mountpoints)


def _resolve_argument(top: str, mountpoints: tuple[str, ...]) -> tuple[Path, os.stat_result]:
    """Return the real path and the attributes of a path that the user gave. Raises OSError."""
    path = located(top)
    real, info = _resolve(path)
    if not _is_on_keelfs(str(real), mountpoints):
        raise OSError(errno.EXDEV, _NOT_ON_KEELFS)
    if real != path:
        link = next((prefix for prefix in (*reversed(path.parents), path) if prefix.is_symlink()), path)
        if not _may_follow(link, real, link.parent):
            raise OSError(errno.EXDEV, f"the symbolic link {link} leads out of its directory; if you trust it, name its target")
    return real, info


def _may_follow(link: Path, target: Path, top: Path) -> bool:
    return target.is_relative_to(top) or len({folder.lstat().st_uid for folder in model_folders(link, target)}) == 1


def _resolve(path: str | Path, directory: int | None = None) -> tuple[Path, os.stat_result]:
    """Return the real path and the attributes of `path`. Both describe the same inode, even during concurrent renames."""
    with open_fd(path, os.O_PATH, dir_fd=directory) as fd:
        return Path(os.readlink(f"/proc/self/fd/{fd}")), os.fstat(fd)


def _entries(path: str, identity: tuple[int, int], top: Path) -> list[tuple[str, os.stat_result]]:
    children = []
    with _opened(path, identity, os.O_RDONLY | os.O_DIRECTORY) as fd, os.scandir(fd) as entries:
        real = Path(os.readlink(f"/proc/self/fd/{fd}"))
        for entry in entries:
            with contextlib.suppress(OSError) if entry.is_symlink() else contextlib.suppress(FileNotFoundError):
                if not entry.is_symlink():
                    children.append((os.path.join(path, entry.name), entry.stat(follow_symlinks=False)))
                    continue
                target, info = _resolve(entry.name, fd)
                if stat.S_ISREG(info.st_mode) and info.st_dev == identity[0] and _may_follow(real / entry.name, target, top):
                    children.append((os.path.join(path, entry.name), info))
    return children


@contextlib.contextmanager
def _opened(path: str, identity: tuple[int, int], flags: int = os.O_PATH) -> Iterator[int]:
    """Open a path. Raises ESTALE if it no longer resolves to the inode `identity`."""
    with open_fd(path, flags) as fd:
        info = os.fstat(fd)
        if (info.st_dev, info.st_ino) != identity:
            raise OSError(errno.ESTALE, _REASONS[errno.ESTALE])
        yield fd


def run(
    files: Sequence[WarmupFile], action: CacheAction, jobs: int, report: WarmupReport, advance: Callable[[int], None]
) -> None:
    """Apply the action to all files, and add the answers to `report`. `advance` gets the bytes of each piece. Raises
    ClientError."""
    _Run(_batches(files), action, report, advance).complete(jobs)


def finish(files: Sequence[WarmupFile], report: WarmupReport) -> None:
    """Tell the mount which large files are complete now, and count their passthrough copies."""
    batches = [[_Piece(file, 0)] for file in files if file.size >= _FINISHED_BYTES_MIN and file.path not in report.failed]
    _Run(iter(batches), CacheAction.FINISH, report, lambda _: None).complete(4)
    if report.to_copy:  # count only at the end, because later copies may have evicted earlier ones
        recount = WarmupReport()
        _Run(iter(batches), CacheAction.CHECK, recount, lambda _: None).complete(4)
        report.copies = recount.copies


class _Run:
    def __init__(
        self, batches: Iterator[list[_Piece]], action: CacheAction, report: WarmupReport, advance: Callable[[int], None]
    ) -> None:
        self._batches = batches
        self._action = action
        self._report = report
        self._advance = advance
        self._lock = threading.Lock()
        self._error: BaseException | None = None

    def complete(self, jobs: int) -> None:
        # Use daemon threads, so that after Ctrl-C the command does not wait for the mount's replies.
        threads = [threading.Thread(target=self._work, daemon=True) for _ in range(jobs)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        if self._error is not None:
            raise self._error

    def _work(self) -> None:
        try:
            while True:
                with self._lock:
                    batch = next(self._batches, None)
                if batch is None:
                    return
                for piece in batch:
                    if self._error is not None or self._report.stopped:
                        return
                    self._request_piece(piece)
        except Exception as error:
            self._error = error

    def _request_piece(self, piece: _Piece) -> None:
        path = piece.file.path
        try:
            with _opened(path, piece.file.identity) as fd:
                answer = CachedBytes.decode(os.getxattr(f"/proc/self/fd/{fd}", requests.name_of(self._action, piece.offset)))
        except OSError as error:
            code = error.errno or errno.EIO
            if code in _REFUSALS:
                raise ClientError(f"{path}: {_REFUSALS[code][0]}", exit_code=_REFUSALS[code][1]) from error
            with self._lock:
                self._report.fail(path, _REASONS.get(code) or os.strerror(code))
                self._report.stopped = self._report.stopped or _STOPS.get(code, "")
        else:
            with self._lock:
                self._report.add(answer)
        self._advance(piece.size)


def _batches(files: Iterable[WarmupFile]) -> Iterator[list[_Piece]]:
    batch: list[_Piece] = []
    size = 0
    for piece in (_Piece(file, offset) for file in files for offset in _offsets(file) if file.has_piece(offset)):
        batch.append(piece)
        size += piece.size
        if 2 * size >= PIECE_BYTES or len(batch) == _BATCH_FILES:
            yield batch
            batch, size = [], 0
    yield batch


def _offsets(file: WarmupFile) -> Iterator[int]:
    """Yield the offsets of the pieces that may hold data. A sparse file can have too many pieces to request them all."""
    offset = 0
    if file.is_sparse and file.size > PIECE_BYTES:
        with (
            contextlib.suppress(OSError),  # the request for the piece will report the error
            _opened(file.path, file.identity) as fd,
            open(f"/proc/self/fd/{fd}", "rb", buffering=0) as handle,
        ):
            while (data := _next_data(handle.fileno(), offset)) is not None:
                offset = data - data % PIECE_BYTES
                yield offset
                offset += PIECE_BYTES
            return
    yield from range(offset, file.size, PIECE_BYTES)


def _next_data(fd: int, offset: int) -> int | None:
    with ignoring(errno.ENXIO, of=OSError):
        return os.lseek(fd, offset, os.SEEK_DATA)
    return None
