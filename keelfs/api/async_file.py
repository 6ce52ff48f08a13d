"""An open file, for `async` code and below the blocking file objects (files.py)."""

from __future__ import annotations

import asyncio
import ctypes
import errno
import io
import mmap
import operator
import os
from functools import partial
from typing import TYPE_CHECKING, Final, Self

from keelfs.api import names, xattrs
from keelfs.api.entries import NO_CHANGES, new_times, stat_of
from keelfs.api.errors import OsErrors
from keelfs.api.file_handle import FileHandle
from keelfs.api.lent import THREAD_BYTES, Lent
from keelfs.api.parallel import for_each
from keelfs.api.paths import PathResolver
from keelfs.api.runner import on_loop, runner
from keelfs.base import buffers
from keelfs.base.eager import shielded
from keelfs.base.errors import FsError, ignoring
from keelfs.client.attr import size_of
from keelfs.client.data.file_data import FILE_SIZE_MAX
from keelfs.client.operations import FATTR_KILL_SUIDGID, FATTR_SIZE

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable, Sequence

    from typing_extensions import Buffer

    from keelfs.api.client import Client, SharedClient
    from keelfs.api.errors import AnyPath

Range = tuple[int | None, int | None]

#: A long write is done in parts of this size, so that it needs little memory and lets other calls run.
PART_BYTES: Final = 4 << 20
#: Of a long read. The client fetches the blocks of one part in parallel. Many small parts would make it read beyond the end.
_READ_PART_BYTES_MAX: Final = 32 << 20
RANGES: Final = 32  # at a time
_LIBC: Final = ctypes.CDLL(None)
_FLAGS: Final = {
    "r": os.O_RDONLY,
    "w": os.O_WRONLY | os.O_CREAT | os.O_TRUNC,
    "x": os.O_WRONLY | os.O_CREAT | os.O_EXCL,
    "a": os.O_WRONLY | os.O_CREAT | os.O_APPEND,
}


def flags_of(mode: str) -> int:
    """The flags of open(2) for a mode of the built-in `open`. Raises ValueError."""
    letters = set(mode)
    kinds = letters & _FLAGS.keys()
    if len(kinds) != 1 or len(letters) != len(mode) or letters - kinds - set("+bt") or letters >= set("bt"):
        raise ValueError(f"invalid mode: {mode!r}")
    flags = _FLAGS[kinds.pop()]
    return flags & ~os.O_ACCMODE | os.O_RDWR if "+" in letters else flags


def parts_of_read(buffer_bytes: int) -> tuple[int, int]:
    """The size of a long read's parts, and how many are under way. Read-ahead leaves them a quarter of the buffer."""
    size = min(max(buffer_bytes // 8 // PART_BYTES, 1) * PART_BYTES, _READ_PART_BYTES_MAX)
    return size, max(buffer_bytes // 4 // size, 1)


class AsyncFile:
    """A binary file without a buffer. Methods that name an offset may run concurrently; the others share `tell()`. Writes store
    all of their data or raise. Close the file to make the data durable and visible to others."""

    closed = True  # for `__del__`
    _order_lock: asyncio.Lock | None = None

    def __init__(self, connection: SharedClient, client: Client, name: AnyPath, ino: int, fh: int, flags: int) -> None:
        self.name = os.fspath(name)
        self.ino = ino
        self.flags = flags
        self.position = 0
        self._connection, self._client, self._handle = connection, client, FileHandle(client.files, ino, fh)
        self._runner = runner()
        self._volume = client.files.client_at(ino).meta.url.volume
        self._kills_privileges = client.caller().uid != 0
        self.closed = False

    def readable(self) -> bool:
        return self.flags & os.O_ACCMODE != os.O_WRONLY

    def writable(self) -> bool:
        return self.flags & os.O_ACCMODE != os.O_RDONLY

    def tell(self) -> int:
        return self.position

    async def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        """Set the position, and return the new one."""
        return self._set_position(offset, whence, (await self.stat()).st_size if whence == os.SEEK_END else 0)

    def _set_position(self, offset: int, whence: int, size: int) -> int:
        """Seek in a file of this size, and return the new position."""
        start = {os.SEEK_SET: 0, os.SEEK_CUR: self.position, os.SEEK_END: size}.get(whence)
        if start is None or start + offset < 0:
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL), self.name)
        self.position = start + operator.index(offset)
        return self.position

    async def read(self, size: int = -1) -> bytes:
        """Read `size` bytes, fewer only at the end. -1: all that are left."""
        data = await self.pread(size, self.position)
        self.position += len(data)
        return data

    async def write(self, data: Buffer) -> int:
        """Write at the current position, and return the number of bytes."""
        with Lent.of_data(data) as content:
            self.position = await self._write_at(content, self.position)
        return content.size

    async def pwrite(self, data: Buffer, offset: int) -> int:
        """Write at an offset, as os.pwrite does."""
        with Lent.of_data(data) as content:
            await self._write_at(content, offset)
        return content.size

    @on_loop
    async def _pieces(self, size: int, offset: int) -> Sequence[buffers.Buffer]:
        """Read with one request. The result refers to the client's memory, which never changes, so any thread can copy it."""
        with OsErrors(self.name):
            return await (await self._ready(reads=True, offset=offset)).read_once(offset, size)

    @on_loop
    async def pread(self, size: int, offset: int) -> bytes:
        """Read at an offset, as os.pread does. `size` -1: to the end. A long read fetches its blocks in parallel."""
        with OsErrors(self.name):
            handle = await self._ready(reads=True, offset=offset)
            if not 0 <= size < THREAD_BYTES:
                left = max(size_of(await handle.getattr()) - offset, 0)
                size = left if size < 0 else min(size, left)
            if size < THREAD_BYTES:
                return buffers.as_bytes(await handle.read_once(offset, size))
        whole = buffers.allocate_bytes(size)
        with whole.getbuffer() as view:
            if size > PART_BYTES:
                _ask_for_huge_pages(view)
            count = await self.preadinto(view, offset)
        whole.truncate(count)
        return whole.getvalue()

    async def preadinto(self, buffer: Buffer, offset: int) -> int:
        """Like `pread`, into a writable buffer. Returns the number of bytes."""
        with Lent(buffer) as target:
            return await self._read_into(target, offset)

    @on_loop
    async def _read_into(self, target: Lent, offset: int) -> int:
        count, (part_bytes, width) = target.size, parts_of_read(self._client.config.buffer_bytes)
        last = max(count - PART_BYTES, 0) // part_bytes * part_bytes  # it takes a short rest too, which would not be cached

        async def fill_part(at: int) -> None:
            nonlocal count
            end = count if at == last else min(at + part_bytes, count)
            if at < end and (reached := await target.fill(at, await self._pieces(end - at, offset + at))) < end:
                count = min(count, reached)

        with OsErrors(self.name):
            await self._ready(reads=True, offset=offset)
        await for_each(range(0, last + 1, part_bytes), fill_part, width)
        return count

    @on_loop
    async def read_range(self, start: int | None, stop: int | None) -> bytes:
        """The bytes that the slice [start:stop] selects."""
        start = start or 0
        if start < 0 or (stop is not None and stop < 0):
            start, stop, _ = slice(start, stop).indices((await self.stat()).st_size)
        return await self.pread(-1 if stop is None else max(stop - start, 0), start)

    async def read_ranges(self, ranges: Iterable[Range]) -> list[bytes]:
        """Read each (start, stop) as `read_range` does, in parallel."""
        return await self._read_ranges(list(ranges))

    @on_loop
    async def _read_ranges(self, ranges: list[Range]) -> list[bytes]:
        found = [b""] * len(ranges)

        async def read(at: int) -> None:
            found[at] = await self.read_range(*ranges[at])

        await for_each(range(len(ranges)), read, RANGES)
        return found

    @on_loop
    async def _write_at(self, data: Lent, offset: int) -> int:
        """Write, and return the offset after the data."""
        with OsErrors(self.name):
            done = 0
            while True:
                handle = await self._ready(writes=True, offset=offset)
                with data.used() as view, view[done : done + PART_BYTES] as part:  # or an error's traceback would keep it
                    writing = handle.write_once(offset, part, kill_privileges=self._kills_privileges)
                count = await writing
                offset, done = offset + count, done + count
                if done == data.size:
                    return (
                        handle.files.client_at(self.ino).files.cache.files[self.ino].data.size
                        if self.flags & os.O_APPEND
                        else offset
                    )
                await asyncio.sleep(0)

    @on_loop
    async def copy_from(self, source: AsyncFile) -> None:
        """Copy all of `source` to the start of this file. Files of one volume object share the data, as by copy_file_range."""
        size, at = (await source.stat()).st_size, 0
        with OsErrors(source.name, self.name):
            handle, other = await self._ready(writes=True), await source._ready(reads=True)
            with ignoring(errno.EOPNOTSUPP, errno.EXDEV):
                if handle.files is other.files:
                    at = await handle.share(0, other, 0, size, self._client.caller())
        while at < size and (data := await source.pread(PART_BYTES, at)):
            at = await self._write_at(Lent(data), at)

    @on_loop
    async def stat(self) -> os.stat_result:
        """The file's attributes, as from os.fstat."""
        with OsErrors(self.name):
            return stat_of(await (await self._ready()).getattr())

    @on_loop
    async def truncate(self, size: int | None = None) -> int:
        """Cut or extend the file to `size`, by default to the position. Returns the size."""
        size = self.position if size is None else size
        valid = FATTR_SIZE | (FATTR_KILL_SUIDGID if self._kills_privileges else 0)
        with OsErrors(self.name):
            handle = await self._ready(writes=True, offset=require_size(size))
            allowed = self._client.caller()._replace(enforce=False)  # an open file keeps its rights
            await shielded(handle.setattr(NO_CHANGES._replace(valid=valid, size=size), allowed))
        return size

    @on_loop
    async def utime(self, times: tuple[float, float] | None = None, *, ns: tuple[int, int] | None = None) -> None:
        """Set the access and modification times, as os.utime does."""
        with OsErrors(self.name):
            handle, paths = await self._ready(), PathResolver(self._client)
            paths.require_writable()
            await shielded(handle.setattr(new_times(times, ns), paths.caller))

    @on_loop
    async def setxattr(self, attribute: AnyPath, value: bytes, flags: int = 0) -> None:
        """Set an extended attribute, as os.setxattr does."""
        with OsErrors(self.name):
            handle, paths = await self._ready(), PathResolver(self._client)
            await xattrs.put(paths, await handle.getattr(), attribute, value, flags)

    @on_loop
    async def fsync(self) -> None:
        """Make all data written so far durable, and visible to others."""
        with OsErrors(self.name):
            await (await self._ready()).fsync()

    @on_loop
    async def publish(self, path: AnyPath, *, replace: bool = True) -> None:
        """Store a file from `open_unnamed`, and give it a name. Readers see the old file or all of the new one. Without
        `replace`, an existing name is FileExistsError."""
        await self.fsync()
        with OsErrors(path):
            await self._ready(writes=True)
            await shielded(names.publish(PathResolver(self._client), self.ino, path, replace=replace))

    @on_loop
    async def close(self) -> None:
        """Store the written data. The file is closed even if that fails."""
        if self.closed:
            return
        self.closed = True
        if self.is_attached:
            with self._handle, OsErrors(self.name):
                await self._handle.flush()

    def put_later(self, data: bytes, offset: int) -> None:
        """Write without waiting, in any thread. `close_later` comes after it."""
        runner().start(partial(self._in_order, partial(self._write_at, Lent(data), offset)))

    async def _in_order(self, work: Callable[[], Awaitable[object]]) -> None:
        self._order_lock = self._order_lock or asyncio.Lock()
        async with self._order_lock:
            await work()

    def close_later(self) -> None:
        """Close without waiting, in any thread."""
        if self._runner.is_current:
            self._runner.start(partial(self._in_order, self.close))
        else:
            self.closed = True

    @property
    def is_attached(self) -> bool:
        """Whether the handle belongs to the current session of this process."""
        return self._client is self._connection.current

    async def _ready(self, *, reads: bool = False, writes: bool = False, offset: int = 0) -> FileHandle:
        """Check a call, and return the handle for it. After a fork, open the file in the child's session."""
        if (reads and not self.readable()) or (writes and not self.writable()):
            raise io.UnsupportedOperation(f"File not open for {'reading' if reads else 'writing'}")
        if operator.index(offset) < 0:  # a float would damage the unstored data
            raise FsError(errno.EINVAL)
        if not self.closed and not self.is_attached:
            if self.writable() and not self._connection.is_closed:
                raise FsError(errno.EBADF, "only the process that has opened a file for writing can use it")
            client = await self._connection.client()
            client.files.recall(self.ino, self._volume)
            handle = FileHandle(client.files, self.ino, await client.files.io.open_own(self.ino, os.O_DIRECT))
            if self.closed or self._client is client:  # another call was faster
                handle.close()
            else:
                self._client, self._handle, self._runner = client, handle, runner()
        if self.closed:
            raise ValueError("I/O operation on closed file")
        self._client.files.check_lease()
        return self._handle

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def __del__(self) -> None:
        if not self.closed:
            self.close_later()


def _ask_for_huge_pages(fresh: memoryview) -> None:
    """Ask for huge pages, or the page faults of fresh memory cost more than reading, verifying and copying the data."""
    start = ctypes.addressof(ctypes.c_char.from_buffer(fresh))
    skipped = -start % mmap.PAGESIZE
    _LIBC.madvise(ctypes.c_void_p(start + skipped), ctypes.c_size_t(len(fresh) - skipped), mmap.MADV_HUGEPAGE)


def require_size(size: int) -> int:
    if not 0 <= operator.index(size) <= FILE_SIZE_MAX:
        raise FsError(errno.EINVAL if size < 0 else errno.EFBIG)
    return size
