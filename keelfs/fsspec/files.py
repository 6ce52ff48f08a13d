"""The file objects of KeelFileSystem: Python's own buffers, with the attributes that users of fsspec expect."""

from __future__ import annotations

import io
import posixpath
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from keelfs.api.files import BUFFER_BYTES, RawFile
from keelfs.api.runner import may_wait, runner

if TYPE_CHECKING:
    from collections.abc import Callable

    from fsspec import AbstractFileSystem

    from keelfs.api.async_file import AsyncFile
    from keelfs.api.async_volume import AsyncVolume


@dataclass(frozen=True, slots=True)
class Draft:
    """A file without a name, which no other program sees. If its process dies, the servers delete it."""

    file: AsyncFile
    volume: AsyncVolume
    path: str  # that it will have
    replace: bool

    async def publish(self) -> None:
        try:
            await self.volume.makedirs(posixpath.dirname(self.path), exist_ok=True)
            await self.file.publish(self.path, replace=self.replace)
        except OSError as error:
            error.filename = self.file.name
            raise
        finally:
            await self.file.close()

    def commit(self) -> None:
        runner().call(self.publish)

    def discard(self) -> None:
        self.file.close_later()


class Reader(io.BufferedReader):
    """It has none of fsspec's caches: the client reads ahead and caches by itself. `size`: when it was opened."""

    raw: RawFile

    def __init__(self, file: AsyncFile, fs: AbstractFileSystem, path: str, size: int) -> None:
        super().__init__(RawFile(file, "rb"), BUFFER_BYTES)
        self.fs, self.path, self.size = fs, path, size

    def read_buffer(self, size: int) -> Any:
        """pyarrow prefers this to `read`. Its pool reuses memory, whereas each new page of a `bytes` costs a fault."""
        import pyarrow

        buffer = pyarrow.allocate_buffer(size)
        if size <= BUFFER_BYTES:
            return buffer[: self.readinto(buffer)]
        position = self.tell()
        return buffer[: self.seek(position + self.raw.preadinto(buffer, position)) - position]

    def __reduce_ex__(self, protocol: object) -> tuple[Callable[..., Reader], tuple[Any, ...]]:
        return _reopen, (self.fs, self.path, self.tell())


def _reopen(fs: AbstractFileSystem, path: str, position: int) -> Reader:
    file: Reader = fs.open(path)
    file.seek(position)
    return file


class _RawDraft(RawFile):
    def close(self) -> None:
        """The handle stays open, or the file would end. Its data is stored now, so that a commit has only names to give."""
        if not self.closed:
            io.RawIOBase.close(self)
            if self._inner.is_attached and not self._inner.closed and may_wait():
                self.fsync()


class DeferredWriter(io.BufferedWriter):
    """A file of a transaction."""

    def __init__(self, draft: Draft) -> None:
        super().__init__(_RawDraft(draft.file, "wb"), BUFFER_BYTES)
        self._draft = draft

    def commit(self) -> None:
        self.close()
        self._draft.commit()

    def discard(self) -> None:
        io.RawIOBase.close(self.raw)  # type: ignore[arg-type]  # it drops the buffer
        self._draft.discard()
