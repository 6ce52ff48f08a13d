"""Namespace operations that need several requests, or must emulate the kernel's checks. All raise FsError."""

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
from keelfs.client.files.permission import access_mask_for
from keelfs.client.operations import OPEN_KILL_PRIV, DirItem

_OPEN_TRIES: Final = 4
_CONCURRENT_REMOVALS: Final = 256


async def open_file(paths: PathResolver, path: AnyPath, flags: int, mode: int) -> tuple[int, int]:
    """Open as open(2) does, and return (inode, handle). O_DIRECT is always added, because there is no page cache."""
    flags |= os.O_DIRECT | (OPEN_KILL_PRIV if paths.caller.uid else 0)
    creates, tries = bool(flags & os.O_CREAT), 0
    while True:
        resolved = await paths.place(path, follow=not flags & os.O_EXCL, creates=creates)
        if not creates:
            resolved.existing()
        try:
            if resolved.attr is not None:
                return resolved.attr.ino, await _open_existing(paths, resolved, flags)
            paths.require_writable()
            attr, opened = await paths.files.io.create(
                resolved.parent.ino, resolved.name, mode & 0o7777, umask(), flags, paths.caller
            )
            return attr.ino, opened.fh
        except FsError as error:
            tries += 1
            if tries == _OPEN_TRIES or not (is_gone(error) or error.errno == errno.ELOOP):
                raise
            paths = paths.again()  # another client has changed the name


async def _open_existing(paths: PathResolver, resolved: ResolvedPath, flags: int) -> int:
    attr, access_mask = resolved.existing(), access_mask_for(flags)
    if flags & os.O_EXCL:
        raise FsError(errno.EEXIST)
    if is_directory(attr):
        if access_mask == os.R_OK:
            await paths.require(attr, access_mask)
        raise FsError(errno.EISDIR)
    if not stat.S_ISREG(mode_of(attr)):
        raise FsError(errno.ENXIO, "pipes, sockets and devices need a mount")
    if flags & os.O_CREAT:
        paths.require_trusted(resolved.parent, attr, "regular")
    if access_mask & os.W_OK:
        paths.require_writable()
    await paths.require(attr, access_mask)
    # Forget the file's cached pages. Otherwise the file system would assume that the kernel has the data, and that no read
    # follows.
    paths.files.client_at(attr.ino).files.cache.pages.drop(attr.ino)
    return (await paths.files.io.open(attr.ino, flags, paths.caller._replace(enforce=False))).fh


async def open_unnamed(paths: PathResolver, directory: AnyPath, flags: int, mode: int) -> tuple[int, int]:
    """Create a file without a name (O_TMPFILE), and return the inode and the handle."""
    parent = await paths.find(directory)
    paths.require_writable()
    attr, opened = await paths.files.io.tmpfile(parent.ino, mode & 0o7777, umask(), flags | os.O_DIRECT, paths.caller)
    return attr.ino, opened.fh


async def mkdir(paths: PathResolver, path: AnyPath, mode: int) -> None:
    resolved = await paths.free(path, directory=True)
    await shielded(paths.files.names.mkdir(resolved.parent.ino, resolved.name, mode & 0o7777, umask(), paths.caller))


async def makedirs(paths: PathResolver, path: bytes, mode: int, *, exist_ok: bool) -> None:
    """Create a directory and its missing parents. As in os.makedirs, only the last one gets `mode`."""
    missing = [path]
    while (ancestor := posixpath.dirname(missing[-1].rstrip(b"/"))).strip(b"/") and await find_or_none(paths, ancestor) is None:
        missing.append(ancestor)
    for ancestor in reversed(missing[1:]):
        with ignoring(errno.EEXIST):
            await mkdir(paths, ancestor, 0o777)
    try:
        await mkdir(paths, path, mode)
    except FsError as error:
        attr = await find_or_none(paths, path) if exist_ok and error.errno == errno.EEXIST else None
        if attr is None or not is_directory(attr):
            raise


async def find_or_none(paths: PathResolver, path: AnyPath) -> Attr | None:
    """Return the attributes of a path, or None if it does not exist. Inconclusive errors, such as EACCES, are raised."""
    try:
        return await paths.find(path)
    except FsError as error:
        if error.errno not in (errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.EXDEV, errno.ENAMETOOLONG):
            raise
        return None


async def unlink(paths: PathResolver, path: AnyPath) -> None:
    resolved = await paths.place(path)
    paths.require_writable()
    if is_directory(resolved.existing()) and resolved.needs_directory:
        raise FsError(errno.EISDIR)
    await shielded(paths.files.names.unlink(resolved.parent.ino, resolved.name, paths.caller))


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
    """Link an unnamed file at `path`. Its data must already be durable."""
    resolved = await paths.place(path)
    files, caller = paths.files, paths.caller
    if resolved.needs_directory or (resolved.attr is not None and is_directory(resolved.attr)):
        raise FsError(errno.EISDIR if replace else errno.EEXIST)
    parent = resolved.parent.ino
    if resolved.attr is None or not replace:
        try:
            await files.names.link(ino, parent, resolved.name, caller)
            return
        except FsError as error:
            if error.errno != errno.EEXIST or not replace:
                raise
    if not (terms := files.client_at(ino).meta.terms).read_write:
        raise terms.wrong_mode()
    await files.names.link_over(ino, parent, resolved.name, caller)


async def remove_tree(paths: PathResolver, path: AnyPath) -> None:
    """Remove a tree by inode, so that a new symbolic link cannot redirect the removal.

    A failure inside the tree raises OSError with the path of that entry.
    """
    top, files = await paths.place(path), paths.files
    if top.name in DOTS:
        raise FsError(errno.EINVAL, "the root, `.` and `..` cannot be removed")
    paths.require_writable()
    if not is_directory(top.existing()):
        raise FsError(errno.ENOTDIR)
    # A stack of (parent, name, path for errors, whether the directory has been emptied).
    pending = [(top.parent.ino, top.name, os.fsdecode(path), False)]
    while pending:
        parent, name, error_path, is_empty = pending.pop()
        if is_empty:
            await _unless_gone(error_path, files.names.rmdir(parent, name, paths.caller))
        else:
            pending.append((parent, name, error_path, True))
            with contextlib.suppress(FileNotFoundError), OsErrors(error_path):
                await _remove_files(paths, parent, name, error_path, pending)


async def _remove_files(
    paths: PathResolver, parent: int, name: bytes, error_path: str, pending: list[tuple[int, bytes, str, bool]]
) -> None:
    """Remove the files of a directory, and push its subdirectories onto `pending`."""
    if (directory := await result_of(paths.files.names.lookup(parent, name, paths.caller))) is None:
        return
    non_directories = []
    for item in await listing(paths, directory):
        if stat.S_ISDIR(item.type << 12):
            pending.append((directory.ino, item.name, posixpath.join(error_path, os.fsdecode(item.name)), False))
        else:
            non_directories.append(item)
    if pending[-1][0] == directory.ino:
        await paths.require(directory, os.X_OK)
    await for_each(non_directories, partial(_unlink_item, paths, directory.ino, error_path), _CONCURRENT_REMOVALS)


async def _unlink_item(paths: PathResolver, parent: int, error_path: str, item: DirItem) -> None:
    await _unless_gone(
        posixpath.join(error_path, os.fsdecode(item.name)), paths.files.names.unlink(parent, item.name, paths.caller)
    )


async def _unless_gone(error_path: str, removal: Coroutine[None, None, None]) -> None:
    with contextlib.suppress(FileNotFoundError), OsErrors(error_path):
        await shielded(removal)
