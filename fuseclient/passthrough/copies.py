"""Manages a mount's local copies for passthrough: which files get a copy, how much space copies take, and their eviction.

- A file gets a copy when it is warmed, or in the background after programs have read all of it.
- A warmed file evicts the copies that were opened least recently. A file that was only read evicts only idle copies that were
  not warmed. Otherwise a data set that is larger than the size limit would be copied again in every training epoch.
- A copy in use is never evicted. It grows with its file, and evicts others as a warmed file does. If there is no room, it stops
  growing.
- Creating and removing copies, and measuring free space, run in threads. So a disk that hangs blocks only the files that have a
  copy on it.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import resource
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from keelfs.base.errors import FsError
from keelfs.base.log import get_logger
from keelfs.fuseclient.kernel.replies import is_set_id
from keelfs.fuseclient.passthrough.backing import Registrar
from keelfs.fuseclient.passthrough.copy import LocalCopy, Parts
from keelfs.fuseclient.passthrough.copy_file import CopyFile
from keelfs.fuseclient.passthrough.directory import CopyDirectory
from keelfs.fuseclient.passthrough.handles import KernelHandles
from keelfs.fuseclient.passthrough.records import CHANGING, CopyRecord

#: Smaller files gain little, and each copy needs a descriptor.
FILE_BYTES_MIN: Final = 4 << 20
_COPIES_MAX: Final = 4096
_IDLE_S: Final = 600.0
_TICK_S: Final = 1.0
_WRITE_BACK_TICKS: Final = 5
_SWEEP_TICKS: Final = 60
#: Permanent errors from registering a backing file, with advice for the user.
_REMEDIES: Final = {
    **dict.fromkeys((errno.EPERM, errno.ENOTTY, errno.EOPNOTSUPP), "it needs root, and Linux 6.9 with CONFIG_FUSE_PASSTHROUGH"),
    errno.ELOOP: "--cache-dir is on overlayfs or another stacked file system; choose a directory on a disk",
    errno.EINVAL: "the file system of --cache-dir lacks O_DIRECT or file leases; choose another directory",
}

_log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class CopyLimits:
    """The limits of local copies.

    `read_bytes` is the size of the largest file that gets a copy by being read. `free_share` is the fraction of the disk to
    keep free. `is_plain` returns whether the volume's data may be stored on the disk unencrypted.
    """

    total_bytes: int
    read_bytes: int
    is_plain: Callable[[], bool]
    free_share: float = 0.0


class Copies:
    """Creates, updates and evicts the local copies of one mount. `table` and `in_use` are keyed by inode."""

    def __init__(
        self,
        parts: Parts,
        directory: CopyDirectory,
        registrar: Registrar,
        limits: CopyLimits,
    ) -> None:
        self.handles = KernelHandles(parts.records)
        self.table: dict[int, LocalCopy] = {}
        self.in_use: dict[int, LocalCopy] = {}
        self._parts = parts
        self._directory = directory
        self._registrar = registrar
        self._limits = limits
        self._count_max = min(_COPIES_MAX, resource.getrlimit(resource.RLIMIT_NOFILE)[0] // 2)
        self._making: dict[int, asyncio.Task[bool]] = {}
        self._reserved: dict[int, int] = {}  # the size that each copy has, or is about to have
        self._waiting: set[int] = set()  # files that were read, and get their copies one after the other
        self._one_at_a_time = asyncio.Lock()
        self._is_supported = True
        self._is_closing = False
        self._free_bytes = 0  # as last measured
        self._measuring: asyncio.Future[None] | None = None
        self._removals: set[asyncio.Future[None]] = set()

    async def start(self, *, has_lost_session: bool) -> None:
        """Take over the copies of earlier workers, and start the background work.

        If the session of those workers was lost in a rollback of the cluster's state, copies that may be mapped for writing are
        *fenced*: changes made through their mappings are discarded (copy.py).
        """
        for ino, record in self._parts.records.copies().items():
            try:
                await self._inherit(ino, record, has_lost_session)
            except (FsError, OSError) as error:
                self.table.pop(ino, None)
                if self.handles.backing(ino):
                    _log.error(
                        "a passthrough copy is lost; its open descriptors will not show changes", ino=ino, why=str(error)
                    )
                else:
                    self._parts.records.set_copy(ino, None)
                    await self._parts.in_thread(partial(self._registrar.unregister, record.backing))
        self._parts.start(self._run())

    async def _inherit(self, ino: int, record: CopyRecord, has_lost_session: bool) -> None:
        """Reopen the copy of an earlier worker, and keep it up to date if programs may still be using it."""
        await self._measure()
        path = self._directory.path / str(ino)
        local = await self._parts.in_thread(partial(CopyFile, path, is_new=False, is_exposed=record.is_exposed))
        copy = self.table[ino] = LocalCopy(ino, local, record, self._parts, self._reserve, is_inherited=True)
        was_rolled_back = record.cluster != self._parts.cluster or self._parts.meta.connector.was_told_gone_back
        if has_lost_session and was_rolled_back and record.is_exposed:
            copy.update_record(is_fenced=True)
        if self.handles.backing(ino) or record.is_exposed or local.has_users():
            try:
                fh = await self._parts.io.open_own(ino)
            except FsError:
                await self._parts.in_thread(partial(_discard, local))
                raise
            self.use(copy)
            self._parts.table.release(ino, fh)
            copy.schedule_round()
        elif record.digest == CHANGING:
            self.drop(copy)

    @property
    def has_lost(self) -> bool:
        """Whether data that was written through a memory mapping has been discarded."""
        return self._parts.records.has_lost

    async def write_back(self) -> int:
        """Write back the data that was written through memory mappings. Returns the number of files for which that failed."""
        exposed = [] if self._is_closing else [copy for copy in self.in_use.values() if copy.local.is_exposed]
        successes = await asyncio.gather(*[copy.write_back(partial(self._is_unmapped, copy)) for copy in exposed])
        return successes.count(False)

    async def close(self) -> bool:
        """Write back and remove all copies at unmount. Returns whether all data written through mappings was stored."""
        self._is_closing = True
        stored = [await copy.write_back(lambda: True) for copy in list(self.in_use.values())]
        await self._parts.tasks.close()
        # The threads must finish before their descriptors are closed.
        await asyncio.to_thread(self._parts.threads.shutdown)
        for copy in self.table.values():
            copy.end_use()
            copy.local.close()
        await asyncio.to_thread(self._directory.remove)
        return all(stored) and not self.has_lost

    # making and removing

    async def warm(self, ino: int) -> bool:
        """Give a file a copy if it qualifies and fits. Returns whether it has one."""
        has_copy = await asyncio.shield(self._make_once(ino, is_warmed=True))
        if has_copy and ino in self.table:
            self.table[ino].update_record(is_warmed=True)
        return has_copy

    def is_filled(self, ino: int) -> bool:
        return ino in self.table and self.table[ino].is_filled

    def evict(self, ino: int) -> None:
        """Remove a file's copy, unless it is in use."""
        if ino in self.table and ino not in self.in_use:
            self.drop(self.table[ino])

    def was_read(self, ino: int, size: int) -> None:
        """Schedule a copy of a file that programs have read completely, if the limits allow it."""
        if size <= self._limits.read_bytes and ino not in self._waiting and len(self._waiting) < self._count_max:
            self._waiting.add(ino)
            self._parts.start(self._make_later(ino))

    async def _make_later(self, ino: int) -> None:
        async with self._one_at_a_time:
            self._waiting.discard(ino)
            await self._make_once(ino, is_warmed=False)

    def _make_once(self, ino: int, *, is_warmed: bool) -> asyncio.Task[bool]:
        if ino not in self._making:
            self._making[ino] = self._parts.start(self._make(ino, is_warmed))
        return self._making[ino]

    async def _make(self, ino: int, is_warmed: bool) -> bool:
        try:
            if not self._is_supported or not self._limits.is_plain():
                return False
            with contextlib.ExitStack() as stack:
                stack.callback(self._parts.table.release, ino, await self._parts.io.open_own(ino))
                return await self.verified(ino) is not None or ino in self.table or await self._fill(ino, is_warmed)
        except (FsError, OSError) as error:
            _log.info("a file gets no passthrough copy", ino=ino, why=str(error))
            return False
        finally:
            if ino not in self.table:
                self._reserved.pop(ino, None)
            del self._making[ino]

    async def _fill(self, ino: int, is_warmed: bool) -> bool:
        """Create and fill the copy of an open file. Returns False if the file does not qualify, does not fit, or changes."""
        file = self._parts.cache.files[ino]
        size = file.data.size
        if size < FILE_BYTES_MIN or is_set_id(file.attr) or self.handles.backing(ino) or self._is_written(ino):
            return False
        await self._parts.in_thread(self._directory.renew)
        await self._measure()
        if not self._make_room(size, 1, is_warmed):
            if is_warmed:
                _log.warning("a warmed file gets no passthrough copy; raise --passthrough, or free space on the disk", ino=ino)
            return False
        self._reserved[ino] = size
        await self.removed()
        local = await self._parts.in_thread(partial(CopyFile, self._directory.path / str(ino), is_new=True))
        try:
            record = CopyRecord(await self._parts.in_thread(partial(self._register, local)), is_warmed)
        except OSError as error:
            await self._parts.in_thread(partial(_discard, local))
            if error.errno in _REMEDIES:
                self._is_supported = False
                _log.warning(f"this mount cannot use passthrough: {_REMEDIES[error.errno]}", why=error.strerror)
            raise
        self._parts.records.set_copy(ino, record)
        copy = self.table[ino] = LocalCopy(ino, local, record, self._parts, self._reserve, is_inherited=False)
        copy.used_s = time.monotonic()
        if self._is_written(ino) or not await copy.schedule_round():  # from here on, a write drops the copy
            self.drop(copy)
        return self.table.get(ino) is copy

    def _is_written(self, ino: int) -> bool:
        return self.handles.has_writers(ino) or self._parts.cache.files[ino].dirty

    def _register(self, local: CopyFile) -> int:
        with local.for_kernel() as fd:
            number = self._registrar.register(fd)
        # A new file has no users. If `has_users` finds one, the file leases (F_SETLEASE) on which it relies do not work on this
        # disk, and the copy would seem to be in use forever.
        if local.has_users():
            self._registrar.unregister(number)
            raise OSError(errno.EINVAL, "a file lease was refused")
        return number

    def _reserve(self, ino: int, size: int) -> bool:
        """Reserve space for a copy of `size` bytes, and return whether it fits.

        Only a copy that is in use may grow beyond its reservation.
        """
        copy = self.table[ino]
        extra_bytes = size - max(copy.local.size, self._reserved.get(ino, 0))
        fits = extra_bytes <= 0 or (copy.is_in_use and self._make_room(extra_bytes, 0, is_warmed=True))
        if fits:
            self._reserved[ino] = size
        return fits

    def _make_room(self, size: int, count: int, is_warmed: bool) -> bool:
        """Evict copies until `size` more bytes and `count` more copies fit. If they cannot, evict nothing and return False."""
        sizes = {ino: copy.local.size for ino, copy in self.table.items()}
        reserved_bytes = sum(max(reserved - sizes.get(ino, 0), 0) for ino, reserved in self._reserved.items())
        missing_bytes = size + reserved_bytes - min(self._limits.total_bytes - sum(sizes.values()), self._free_bytes)
        excess_copies = len(self.table) + count - self._count_max
        victims = []
        for copy in sorted(self.table.values(), key=lambda candidate: (candidate.record.is_warmed, candidate.used_s)):
            is_idle = not copy.record.is_warmed and time.monotonic() - copy.used_s > _IDLE_S
            if (missing_bytes > 0 or excess_copies > 0) and copy.is_filled and not copy.is_in_use and (is_warmed or is_idle):
                victims.append(copy)
                missing_bytes -= sizes[copy.ino]
                excess_copies -= 1
        if missing_bytes > 0 or excess_copies > 0:
            return False
        for copy in victims:
            self.drop(copy)
        return True

    def drop(self, copy: LocalCopy) -> None:
        """Remove a copy. It must not be in use by a handle or a mapping."""
        if self.table.get(copy.ino) is copy:
            del self.table[copy.ino]
            self.in_use.pop(copy.ino, None)
            self._reserved.pop(copy.ino, None)
            removal = self._parts.in_thread(partial(_unlink, copy.local))
            self._removals.add(removal)
            removal.add_done_callback(self._removals.discard)
            self._parts.records.set_copy(copy.ino, None)
            copy.close(self._registrar.unregister)

    async def removed(self) -> None:
        """Wait until the files of dropped copies are unlinked, so that their names can be reused."""
        if self._removals:
            await asyncio.wait(self._removals)

    def _measure(self) -> asyncio.Future[None]:
        """Update `_free_bytes` in a thread. Concurrent calls share one measurement, so a hung disk blocks only one thread."""

        def measure() -> None:
            try:
                self._free_bytes = self._directory.available_bytes(self._limits.free_share)
            except OSError:
                self._free_bytes = 0

        if self._measuring is None or self._measuring.done():
            self._measuring = self._parts.in_thread(measure)
        return asyncio.shield(self._measuring)

    # use

    async def verified(self, ino: int) -> LocalCopy | None:
        """The copy of an open file, if it is complete and current. An outdated one is dropped, unless it is in use."""
        copy = self.table.get(ino)
        if copy is None or not copy.is_filled:
            return None
        is_current = await copy.caught_up()
        if not copy.is_in_use and (not is_current or self._parts.cache.files[ino].dirty):
            self.drop(copy)
        copy.used_s = time.monotonic()
        return copy if is_current and self.table.get(ino) is copy else None

    def use(self, copy: LocalCopy) -> None:
        copy.use()
        self.in_use[copy.ino] = copy

    def maintain(self, copy: LocalCopy, *, writes_back: bool = False) -> None:
        """Start an update or a write-back of a copy in use, if one is needed. If the copy has no users left, end its use."""
        ino, local = copy.ino, copy.local
        if not local.is_exposed and not self.handles.backing(ino) and not local.has_users():
            if copy.record.digest == CHANGING or self._parts.cache.files[ino].unlinked:
                self.drop(copy)
            elif not copy.is_busy:
                del self.in_use[ino]
                copy.end_use()
        elif not copy.is_busy:
            if local.is_exposed and (writes_back or self._is_unmapped(copy)):
                copy.write_back(partial(self._is_unmapped, copy))
            elif not copy.is_current:
                copy.schedule_round()

    async def end_fence(self, ino: int) -> None:
        """Lift the fence of a copy now if no program has it open or mapped for writing any more."""
        if (copy := self.in_use.get(ino)) is not None and copy.is_fenced and self._is_unmapped(copy):
            await copy.write_back(partial(self._is_unmapped, copy))

    def _is_unmapped(self, copy: LocalCopy) -> bool:
        return not self.handles.has_writers(copy.ino) and not copy.local.has_users(writers=True)

    def _maintain_directory(self) -> None:
        """Mark this mount's directory as alive, and remove the directories of dead mounts. Blocks."""
        with contextlib.suppress(OSError):
            self._directory.renew()
            self._directory.sweep(time.time())

    async def _run(self) -> None:
        ticks = 0
        while True:
            if not ticks % _SWEEP_TICKS:
                self._parts.in_thread(self._maintain_directory)
            await asyncio.sleep(_TICK_S)
            ticks += 1
            if self.table:  # keep the free space up to date, because a copy may have to grow
                self._measure()
            for copy in list(self.in_use.values()):
                self.maintain(copy, writes_back=not ticks % _WRITE_BACK_TICKS)
            if not self._limits.is_plain():
                for ino in list(self.table):
                    self.evict(ino)


def _unlink(local: CopyFile) -> None:
    with contextlib.suppress(OSError):
        local.unlink()


def _discard(local: CopyFile) -> None:
    _unlink(local)
    local.close()
