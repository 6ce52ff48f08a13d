"""The file objects of KeelFileSystem: Python's own buffers, with the attributes that users of fsspec expect."""

from __future__ import annotations

import errno
import io
import os
import posixpath
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, cast

from fsspec.spec import AbstractBufferedFile

from keelfs.api import names
from keelfs.api.client import Client
from keelfs.api.errors import OsErrors
from keelfs.api.files import BUFFER_BYTES, RawFile
from keelfs.api.paths import PathResolver
from keelfs.api.protection import Origin, Protector
from keelfs.api.runner import may_wait, runner

if TYPE_CHECKING:
    from collections.abc import Callable

    from fsspec import AbstractFileSystem

    from keelfs.api.async_file import AsyncFile
    from keelfs.api.async_volume import AsyncVolume


@dataclass(frozen=True, slots=True)
class UnnamedFile:
    """A file without a name, which no other program sees. If its process dies, the servers delete it."""

    file: AsyncFile
    volume: AsyncVolume
    path: str  # its path once it is published
    replace: bool
    origins: tuple[Origin, ...] = ()

    async def publish(self) -> None:
        try:
            await self.volume.makedirs(posixpath.dirname(self.path), exist_ok=True)
            with OsErrors(self.path):
                await self.volume.run(self._protect)
            await self.file.publish(self.path, replace=self.replace)
        except OSError as error:
            error.filename = self.file.name
            raise
        finally:
            await self.file.close()

    async def _protect(self, client: Client) -> None:
        paths = PathResolver(client)
        place = await paths.place(self.path)
        old = await names.find_or_none(paths, self.path) if self.replace else None
        origins = self.origins
        if old is not None and place.attr is not None and old.ino != place.attr.ino:
            # A symbolic link is being replaced. The link's creator chose its target, so the target's permissions may restrict
            # access but never widen it.
            origins += (Origin(await Protector(paths).permissions(old), [], True, []),)
            old = None
        await Protector(paths).protect_file(self.file.ino, place.parent, os.fsencode(self.path), old, origins)

    def commit(self) -> None:
        runner().call(self.publish)

    def discard(self) -> None:
        self.file.close_later()


class KeelReader(io.BufferedReader):
    """A file open for reading. `size` is its size in bytes when it was opened.

    It does not use fsspec's caches, because the client does its own read-ahead and caching.
    """

    raw: RawFile

    def __init__(self, file: AsyncFile, fs: AbstractFileSystem, path: str, size: int) -> None:
        super().__init__(RawFile(file, "rb"), BUFFER_BYTES)
        self.fs, self.path, self.size = fs, path, size

    def read_buffer(self, size: int) -> Any:
        """Read into a buffer from pyarrow's memory pool, which avoids the page faults of a new `bytes`.

        pyarrow calls this method instead of `read` if a file has it.
        """
        import pyarrow

        buffer = pyarrow.allocate_buffer(size)
        if size <= BUFFER_BYTES:
            return buffer[: self.readinto(buffer)]
        position = self.tell()
        return buffer[: self.seek(position + self.raw.preadinto(buffer, position)) - position]

    def __reduce_ex__(self, protocol: object) -> tuple[Callable[..., KeelReader], tuple[Any, ...]]:
        return _reopen, (self.fs, self.path, self.tell())


def _reopen(fs: AbstractFileSystem, path: str, position: int) -> KeelReader:
    file: KeelReader = fs.open(path)
    file.seek(position)
    return file


class BlockReader(AbstractBufferedFile):  # type: ignore[misc]  # fsspec has no types
    """A reader for fsspec's `blockcache::`.

    `blockcache::` replaces the attribute `cache` with a sparse local file, and tracks the cached blocks in a set.
    """

    def __init__(self, reader: KeelReader, block_size: int | None, size: int | None) -> None:
        """Wrap a reader. `size` is the size of the local cache file, if there is one."""
        self._reader = reader
        super().__init__(
            reader.fs, reader.path, "rb", block_size, cache_type="none", size=reader.size if size is None else size
        )

    def _fetch_range(self, start: int, end: int) -> bytes:
        data = self._reader.raw.pread(max(end - start, 0), start)
        if start + len(data) < min(end, self.size):
            raise OSError(errno.ESTALE, "The file is shorter than its cached copy; clear the cache", self.full_name)
        return data

    def read(self, length: int | None = -1) -> bytes:
        """Read, and remove blocks that were not fetched from fsspec's set of cached blocks.

        fsspec marks a block as cached even if its fetch fails, so later reads would return zeros.
        """
        remaining = max(self.size - self.loc, 0)
        length = remaining if length is None or length < 0 else min(length, remaining)
        blocks = getattr(self.cache, "blocks", None)
        if blocks is None:
            return cast("bytes", super().read(length))
        # Disable fsspec's multi-range fetcher. It hides errors, and reopens the file for each read, which prevents read-ahead.
        self.cache.multi_fetcher = None
        missing = set(range(self.loc // self.blocksize, (self.loc + length) // self.blocksize + 1)) - blocks
        try:
            data: bytes = super().read(length)
            missing = {number for number in missing if number * self.blocksize >= self.size}
            return data
        finally:
            blocks -= missing

    def close(self) -> None:
        super().close()
        self._reader.close()

    def __reduce__(self) -> tuple[Callable[..., KeelReader], tuple[Any, ...]]:
        return _reopen, (self.fs, self.path, self.tell())


class _RawDraft(RawFile):
    def close(self) -> None:
        """Flush the data to the store, so that a commit only has to give the file its name.

        The handle stays open, because closing it would delete the unnamed file.
        """
        if not self.closed:
            io.RawIOBase.close(self)
            if self._inner.is_attached and not self._inner.closed and may_wait():
                self.fsync()


class DeferredWriter(io.BufferedWriter):
    """A file that is written in a transaction, and appears when the transaction commits."""

    def __init__(self, draft: UnnamedFile) -> None:
        super().__init__(_RawDraft(draft.file, "wb"), BUFFER_BYTES)
        self._draft = draft

    def commit(self) -> None:
        self.close()
        self._draft.commit()

    def discard(self) -> None:
        io.RawIOBase.close(self.raw)  # type: ignore[arg-type]  # it drops the buffer
        self._draft.discard()
