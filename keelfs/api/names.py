"""Operations on names that take more than one request, or have rules of their own in the kernel. All raise FsError."""

from __future__ import annotations

import contextlib
import errno
import os
import posixpath
import stat
from collections.abc import Coroutine
from functools import partial
from typing import Final

from keelfs.api.entries import listing
from keelfs.api.errors import AnyPath, OsErrors
from keelfs.api.parallel import for_each
from keelfs.api.paths import DOTS, PathResolver, ResolvedPath, is_directory, is_gone, umask
from keelfs.base.eager import shielded
from keelfs.base.errors import FsError, ignoring
from keelfs.base.tasks import result_of
from keelfs.client.attr import Attr, mode_of
from keelfs.client.files.namespace import RENAME_NOREPLACE
from keelfs.client.files.permission import wanted_by
from keelfs.client.operations import OPEN_KILL_PRIV, DirItem

_OPEN_TRIES: Final = 4
_REMOVALS: Final = 256  # at a time


async def open_file(paths: PathResolver, path: AnyPath, flags: int, mode: int) -> tuple[int, int]:
    """Open as open(2) does, and return the inode and the handle. O_DIRECT tells the file system there is no page cache."""
    flags |= os.O_DIRECT | (OPEN_KILL_PRIV if paths.caller.uid else 0)
    creates, tries = bool(flags & os.O_CREAT), 0
    while True:
        place = await paths.place(path, follow=not flags & os.O_EXCL, creates=creates)
        if not creates:
            place.existing()
        try:
            if place.attr is not None:
                return place.attr.ino, await _open_existing(paths, place, flags)
            paths.require_writable()
            attr, opened = await paths.files.io.create(
                place.parent.ino, place.name, mode & 0o7777, umask(), flags, paths.caller
            )
            return attr.ino, opened.fh
        except FsError as error:
            tries += 1
            if tries == _OPEN_TRIES or not (is_gone(error) or error.errno == errno.ELOOP):
                raise
            paths = paths.again()  # another client has changed the name


async def _open_existing(paths: PathResolver, place: ResolvedPath, flags: int) -> int:
    attr, wanted = place.existing(), wanted_by(flags)
    if flags & os.O_EXCL:
        raise FsError(errno.EEXIST)
    if is_directory(attr):
        if wanted == os.R_OK:
            await paths.require(attr, wanted)
        raise FsError(errno.EISDIR)
    if not stat.S_ISREG(mode_of(attr)):
        raise FsError(errno.ENXIO, "pipes, sockets and devices need a mount")
    if flags & os.O_CREAT:
        paths.require_trusted(place.parent, attr, "regular")
    if wanted & os.W_OK:
        paths.require_writable()
    await paths.require(attr, wanted)
    paths.files.client_at(attr.ino).files.cache.pages.drop(attr.ino)  # or the file system assumes that no read follows
    return (await paths.files.io.open(attr.ino, flags, paths.caller._replace(enforce=False))).fh


async def open_unnamed(paths: PathResolver, directory: AnyPath, flags: int, mode: int) -> tuple[int, int]:
    """Create a file without a name (O_TMPFILE), and return the inode and the handle."""
    parent = await paths.find(directory)
    paths.require_writable()
    attr, opened = await paths.files.io.tmpfile(parent.ino, mode & 0o7777, umask(), flags | os.O_DIRECT, paths.caller)
    return attr.ino, opened.fh


async def mkdir(paths: PathResolver, path: AnyPath, mode: int) -> None:
    place = await paths.free(path, directory=True)
    await shielded(paths.files.names.mkdir(place.parent.ino, place.name, mode & 0o7777, umask(), paths.caller))


async def makedirs(paths: PathResolver, path: bytes, mode: int, *, exist_ok: bool) -> None:
    """Create a directory and its missing parents. As in os.makedirs, only the last one gets `mode`."""
    missing = [path]
    while (above := posixpath.dirname(missing[-1].rstrip(b"/"))).strip(b"/") and await found(paths, above) is None:
        missing.append(above)
    for above in reversed(missing[1:]):
        with ignoring(errno.EEXIST):
            await mkdir(paths, above, 0o777)
    try:
        await mkdir(paths, path, mode)
    except FsError as error:
        attr = await found(paths, path) if exist_ok and error.errno == errno.EEXIST else None
        if attr is None or not is_directory(attr):
            raise


async def found(paths: PathResolver, path: AnyPath) -> Attr | None:
    """The attributes at a path, or None. Unlike os.path.exists, raises errors that leave the answer open, such as EACCES."""
    try:
        return await paths.find(path)
    except FsError as error:
        if error.errno not in (errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.EXDEV, errno.ENAMETOOLONG):
            raise
        return None


async def unlink(paths: PathResolver, path: AnyPath) -> None:
    place = await paths.place(path)
    paths.require_writable()
    if is_directory(place.existing()) and place.needs_directory:
        raise FsError(errno.EISDIR)
    await shielded(paths.files.names.unlink(place.parent.ino, place.name, paths.caller))


async def rename(paths: PathResolver, path: AnyPath, path2: AnyPath, *, replace: bool) -> None:
    source, target = await paths.place(path), await paths.place(path2)
    if source.name in DOTS or target.name in DOTS:
        raise FsError(errno.EBUSY if replace or source.name in DOTS else errno.EEXIST)
    paths.require_writable()
    if source.attr is None:
        raise FsError(errno.ENOENT)
    if target.attr is not None and not replace:
        raise FsError(errno.EEXIST)
    if (source.needs_directory or target.needs_directory) and not is_directory(source.attr):
        raise FsError(errno.ENOTDIR)
    flags = 0 if replace else RENAME_NOREPLACE
    await shielded(
        paths.files.names.rename(source.parent.ino, source.name, target.parent.ino, target.name, flags, paths.caller)
    )


async def publish(paths: PathResolver, ino: int, path: AnyPath, *, replace: bool) -> None:
    """Give a file whose data is stored a name."""
    place, files, caller = await paths.place(path), paths.files, paths.caller
    if place.needs_directory or (place.attr is not None and is_directory(place.attr)):
        raise FsError(errno.EISDIR if replace else errno.EEXIST)
    parent = place.parent.ino
    if place.attr is None or not replace:
        try:
            await files.names.link(ino, parent, place.name, caller)
            return
        except FsError as error:
            if error.errno != errno.EEXIST or not replace:
                raise
    if not (terms := files.client_at(ino).meta.terms).read_write:
        raise terms.wrong_mode()
    await files.names.link_over(ino, parent, place.name, caller)


async def remove_tree(paths: PathResolver, path: AnyPath) -> None:
    """Remove a tree by inode, so that a new symbolic link cannot redirect the removal. Raises OSError for a path below."""
    top, files = await paths.place(path), paths.files
    if top.name in DOTS:
        raise FsError(errno.EINVAL, "the root, `.` and `..` cannot be removed")
    paths.require_writable()
    if not is_directory(top.existing()):
        raise FsError(errno.ENOTDIR)
    pending = [(top.parent.ino, top.name, os.fsdecode(path), False)]  # the last field: its entries have been dealt with
    while pending:
        parent, name, shown, is_empty = pending.pop()
        if is_empty:
            await _unless_gone(shown, files.names.rmdir(parent, name, paths.caller))
        else:
            pending.append((parent, name, shown, True))
            with contextlib.suppress(FileNotFoundError), OsErrors(shown):
                await _empty(paths, parent, name, shown, pending)


async def _empty(
    paths: PathResolver, parent: int, name: bytes, shown: str, pending: list[tuple[int, bytes, str, bool]]
) -> None:
    """Remove the files of a directory, and add its directories to `pending`."""
    if (directory := await result_of(paths.files.names.lookup(parent, name, paths.caller))) is None:
        return
    others = []
    for item in await listing(paths, directory):
        if stat.S_ISDIR(item.type << 12):
            pending.append((directory.ino, item.name, posixpath.join(shown, os.fsdecode(item.name)), False))
        else:
            others.append(item)
    if pending[-1][0] == directory.ino:
        await paths.require(directory, os.X_OK)
    await for_each(others, partial(_unlink_item, paths, directory.ino, shown), _REMOVALS)


async def _unlink_item(paths: PathResolver, parent: int, shown: str, item: DirItem) -> None:
    await _unless_gone(posixpath.join(shown, os.fsdecode(item.name)), paths.files.names.unlink(parent, item.name, paths.caller))


async def _unless_gone(shown: str, removal: Coroutine[None, None, None]) -> None:
    with contextlib.suppress(FileNotFoundError), OsErrors(shown):
        await shielded(removal)
