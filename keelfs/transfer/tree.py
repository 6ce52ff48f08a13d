"""The directories and files of one transfer, on a client of the Python API.

Files are addressed by inode, and only `resolve_link` follows symbolic links. So no other method can escape from the tree,
whatever other clients do meanwhile. All methods raise FsError. Calls that change the file system must not be cancelled: see
`run_to_completion`.
"""

from __future__ import annotations

import contextlib
import errno
import os
import stat
from collections.abc import AsyncGenerator, Sequence
from pathlib import Path
from typing import Final

from keelfs.api.entries import NO_CHANGES, batches
from keelfs.api.file_handle import PIECE_BYTES, FileHandle
from keelfs.api.paths import PathResolver, is_directory, umask
from keelfs.api.protection import Protector
from keelfs.base.buffers import Buffer
from keelfs.base.errors import FsError, ignoring
from keelfs.base.tasks import result_of
from keelfs.client.attr import Attr, lacks_xattrs, times_of
from keelfs.client.operations import FATTR_MTIME
from keelfs.config.target import IS_LINK, model_folders
from keelfs.transfer.parallel import run_to_completion
from keelfs.transfer.report import Skipped

_BAD_LINKS: Final = {
    errno.ENOENT: "whose target is missing",
    errno.ENOTDIR: "whose target is missing",
    errno.ELOOP: "that leads into a loop",
    errno.EXDEV: "that is absolute, or leads out of the volume or your grant",
}


def mtime_of(attr: Attr) -> int:
    return times_of(attr)[1]


def _path(*parts: bytes) -> Path:
    return Path(os.fsdecode(b"/".join(parts).lstrip(b"/")))


def _reject_symlink(name: bytes, attr: Attr) -> Attr:
    if stat.S_ISLNK(attr.fields.mode):
        raise FsError(errno.ENOTDIR, f"{os.fsdecode(name)} {IS_LINK}")
    return attr


class TransferTree:
    def __init__(self, paths: PathResolver) -> None:
        self._paths = paths
        self._files = paths.files
        self._caller = paths.caller
        self.uid = paths.caller.uid
        self._umask = umask()

    async def top(self, path: bytes) -> Attr:
        """Resolve the path that the user specified, without following symbolic links."""
        attr = await self._paths.find(b"/")
        for name in filter(None, path.split(b"/")):
            if not is_directory(attr):
                raise FsError(errno.ENOTDIR)
            await self._paths.require(attr, os.X_OK)
            if (child := await self.find(attr.ino, name)) is None:
                raise FsError(errno.ENOENT)
            attr = _reject_symlink(name, child)
        return attr

    async def resolve_link(self, top: bytes, names: Sequence[bytes]) -> Attr:
        """Resolve the symbolic link at `names` below `top` to a regular file. Raises Skipped if it cannot be exported."""
        link = _path(top, *names)
        try:
            place = await self._paths.place(link, follow=True)
            target = place.existing()
        except FsError as error:
            if error.errno not in _BAD_LINKS:
                raise
            raise Skipped(f"a symbolic link {_BAD_LINKS[error.errno]}") from None
        if not stat.S_ISREG(target.fields.mode):
            raise Skipped("a symbolic link to a directory or special file; only links to regular files are followed")
        if not (real := _path(*place.way, place.name)).is_relative_to(_path(top)):
            owners = {(await self._paths.find(folder, follow=False)).fields.uid for folder in model_folders(link, real)}
            if len(owners) != 1:
                raise Skipped("a symbolic link that leads out of the exported directory; if you trust it, export its target")
        return target

    async def top_directory(self, path: bytes, *, make: bool) -> int:
        """Like `directory`, for the path that the user has named."""
        ino = (await self._paths.find(b"/")).ino
        for name in filter(None, path.split(b"/")):
            ino = await self.directory(ino, name, make=make)
        return ino

    async def find(self, parent: int, name: bytes) -> Attr | None:
        self._files.check_lease()
        return await result_of(self._files.names.lookup(parent, name, self._caller))

    async def directory(self, parent: int, name: bytes, *, make: bool) -> int:
        """Return the inode of a subdirectory, creating the subdirectory if `make` is set.

        Return 0 if it is missing. Without `make`, `parent` may also be 0 for a missing directory.
        """
        attr = await self.find(parent, name) if parent else None
        if attr is None and make:
            try:
                attr = await run_to_completion(self._files.names.mkdir(parent, name, 0o777, self._umask, self._caller))
            except FsError as error:
                if error.errno != errno.EEXIST or (attr := await self.find(parent, name)) is None:
                    raise
        if attr is None:
            return 0
        if not is_directory(_reject_symlink(name, attr)):
            raise FsError(errno.ENOTDIR, os.fsdecode(name))
        await self._paths.require(attr, os.X_OK)
        return attr.ino

    async def entries(self, directory: Attr) -> AsyncGenerator[tuple[bytes, Attr]]:
        await self._paths.require(directory, os.R_OK | os.X_OK)
        async with contextlib.aclosing(batches(self._paths, directory.ino, plus=True)) as listing:
            async for items in listing:
                for item in items:
                    if (attr := item.attr or await self.find(directory.ino, item.name)) is not None:
                        yield item.name, attr

    async def attributes(self, file: FileHandle) -> Attr:
        self._files.check_lease()
        return await file.getattr()

    async def attribute(self, attr: Attr, name: bytes) -> bytes:
        """The value of an extended attribute; empty if it is missing, or the user may not read it."""
        if not lacks_xattrs(attr):
            with ignoring(errno.ENODATA, errno.EACCES):
                return await result_of(self._files.attributes.getxattr(attr.ino, name, self._caller))
        return b""

    async def set_attribute(self, attr: Attr, name: bytes, value: bytes) -> None:
        await run_to_completion(self._files.attributes.setxattr(attr.ino, name, value, 0, self._caller))

    async def open(self, ino: int) -> FileHandle:
        """Open a file for reading."""
        return FileHandle(self._files, ino, (await self._files.io.open(ino, os.O_RDONLY, self._caller)).fh)

    async def create_unnamed(self, parent: int, mode: int, flags: int = 0) -> FileHandle:
        """Create a file without a name. Unless it is published, the server removes it, also after a crash."""
        attr, opened = await run_to_completion(
            self._files.io.tmpfile(parent, mode, self._umask, os.O_RDWR | flags, self._caller)
        )
        return FileHandle(self._files, attr.ino, opened.fh)

    async def share(self, source: FileHandle, offset: int, length: int, file: FileHandle) -> None:
        """Make a range of `source` the contents of an empty file, without copying data."""
        if await file.share(0, source, offset, length, self._caller) < length:
            raise FsError(errno.EIO, "written data was lost")

    async def publish(self, file: FileHandle, mtime_ns: int, parent: int, name: bytes, *, replace: bool) -> None:
        """Set the mtime of a synced, unnamed file, and link it as `name`.

        If it replaces a file, it first takes over that file's permissions.
        """
        await file.setattr(NO_CHANGES._replace(valid=FATTR_MTIME, mtime_ns=mtime_ns), self._caller)
        if replace:
            directory = await result_of(self._files.attributes.getattr(parent, None))
            await Protector(self._paths).protect_file(file.ino, directory, name, await self.find(parent, name))
        link = self._files.names.link_over if replace else self._files.names.link
        await link(file.ino, parent, name, self._caller)


class Contents:
    """Reads an open file, and raises Skipped unless it still has the data version of `attr`."""

    def __init__(self, tree: TransferTree, file: FileHandle, attr: Attr) -> None:
        self._tree = tree
        self._file = file
        self.attr = attr

    async def read(self, offset: int, length: int) -> list[Buffer]:
        """Read a range as views of the client's buffers: joining them would copy every byte."""
        end, pieces = min(offset + length, self.attr.fields.size), list[Buffer]()
        for position in range(offset, end, PIECE_BYTES):
            pieces += await self._file.read_once(position, min(PIECE_BYTES, end - position))
        current = await self._tree.attributes(self._file)
        if sum(map(len, pieces)) != end - offset or current.data_version != self.attr.data_version:
            raise Skipped("the file changed while it was read; repeat the command")
        return pieces
