"""The directories and files of one transfer, on a client of the Python API.

Everything goes by inode, and no symbolic link is followed. So nothing outside is reached, whatever
other clients do meanwhile. All methods raise FsError. Changes of the file system must not be cancelled: see `completed`.
"""

from __future__ import annotations

import contextlib
import errno
import os
import stat
from collections.abc import AsyncGenerator, AsyncIterator
from typing import Final, NamedTuple

from keelfs.api.entries import NO_CHANGES, batches
from keelfs.api.paths import Paths, is_directory, umask
from keelfs.base.errors import FsError
from keelfs.base.tasks import result_of
from keelfs.client.attr import Attr, times_of
from keelfs.client.operations import FATTR_MTIME
from keelfs.config.target import IS_LINK
from keelfs.transfer.parallel import completed

_PIECE_BYTES: Final = 1 << 20


class Open(NamedTuple):
    ino: int
    fh: int


def mtime_of(attr: Attr) -> int:
    return times_of(attr)[1]


def _no_link(name: bytes, attr: Attr) -> Attr:
    if stat.S_ISLNK(attr.fields.mode):
        raise FsError(errno.ENOTDIR, f"{os.fsdecode(name)} {IS_LINK}")
    return attr


class Tree:
    def __init__(self, paths: Paths) -> None:
        self._paths = paths
        self._files = paths.files
        self._caller = paths.caller
        self._umask = umask()

    async def top(self, path: bytes) -> Attr:
        """What the user has named."""
        attr = await self._paths.find(b"/")
        for name in filter(None, path.split(b"/")):
            if not is_directory(attr):
                raise FsError(errno.ENOTDIR)
            await self._paths.require(attr, os.X_OK)
            if (found := await self.find(attr.ino, name)) is None:
                raise FsError(errno.ENOENT)
            attr = _no_link(name, found)
        return attr

    async def top_directory(self, path: bytes, *, make: bool) -> int:
        """Like `directory`, for the path that the user has named."""
        ino = (await self._paths.find(b"/")).ino
        for name in filter(None, path.split(b"/")):
            ino = await self.directory(ino, name, make=make)
        return ino

    async def find(self, parent: int, name: bytes) -> Attr | None:
        self._files.check_lease()
        return await result_of(self._files.lookup(parent, name, self._caller))

    async def directory(self, parent: int, name: bytes, *, make: bool) -> int:
        """The directory with this name, or 0 if it is missing and not to be made. A `parent` 0 is missing, too."""
        found = await self.find(parent, name) if parent else None
        if found is None and make:
            try:
                found = await completed(self._files.mkdir(parent, name, 0o777, self._umask, self._caller))
            except FsError as error:
                if error.errno != errno.EEXIST or (found := await self.find(parent, name)) is None:
                    raise
        if found is None:
            return 0
        if not is_directory(_no_link(name, found)):
            raise FsError(errno.ENOTDIR, os.fsdecode(name))
        await self._paths.require(found, os.X_OK)
        return found.ino

    async def entries(self, directory: Attr) -> AsyncGenerator[tuple[bytes, Attr], None]:
        await self._paths.require(directory, os.R_OK | os.X_OK)
        async with contextlib.aclosing(batches(self._paths, directory.ino, plus=True)) as listing:
            async for items in listing:
                for item in items:
                    if (attr := item.attr or await self.find(directory.ino, item.name)) is not None:
                        yield item.name, attr

    async def attributes(self, file: Open) -> Attr:
        self._files.check_lease()
        return await result_of(self._files.getattr(file.ino, file.fh))

    @contextlib.asynccontextmanager
    async def reading(self, ino: int) -> AsyncIterator[Open]:
        file = Open(ino, (await self._files.open(ino, os.O_RDONLY, self._caller)).fh)
        try:
            yield file
        finally:
            self._files.release(*file)

    async def read(self, file: Open, offset: int, length: int) -> bytes:
        """Fewer bytes only if the file is shorter."""
        pieces: list[bytes] = []
        for at in range(offset, offset + length, _PIECE_BYTES):
            pieces += map(bytes, await result_of(self._files.read(*file, at, min(_PIECE_BYTES, offset + length - at))))
        return b"".join(pieces)

    @contextlib.asynccontextmanager
    async def unnamed(self, parent: int, mode: int) -> AsyncIterator[Open]:
        """A new file. Unless it is published, the server removes it, also after a crash."""
        attr, opened = await completed(self._files.tmpfile(parent, mode, self._umask, os.O_RDWR, self._caller))
        try:
            yield Open(attr.ino, opened.fh)
        finally:
            self._files.release(attr.ino, opened.fh)

    async def write(self, file: Open, offset: int, data: bytes) -> None:
        view, at = memoryview(data), 0
        while at < len(view):  # a write is short just below a quota
            at += await result_of(self._files.write(*file, offset + at, view[at : at + _PIECE_BYTES], False))

    async def share(self, source: Open, offset: int, length: int, file: Open) -> None:
        """Make a range of `source` the contents of an empty file, without copying data."""
        at = 0
        while at < length:
            count = await self._files.copy_range(*source, offset + at, *file, at, length - at, self._caller)
            if not count:
                raise FsError(errno.EIO, "written data was lost")
            at += count

    async def publish(self, file: Open, mtime_ns: int, parent: int, name: bytes, *, replace: bool) -> None:
        """Store an unnamed file, and give it its time and then its name."""
        files, caller = self._files, self._caller
        await result_of(files.fsync(*file, False))
        await files.setattr(file.ino, NO_CHANGES._replace(valid=FATTR_MTIME, mtime_ns=mtime_ns), file.fh, caller)
        await (files.link_over if replace else files.link)(file.ino, parent, name, caller)
