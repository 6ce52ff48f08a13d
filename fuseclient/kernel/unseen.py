"""Cleans up after an operation whose caller was killed before it completed.

The request was answered with an error, so the kernel does not know whether the change was made, and has released the
directory's lock. When the operation completes, the kernel's cached names and attributes of the affected files are invalidated,
and any file that the operation opened is closed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, Final

from keelfs.base.errors import FsError
from keelfs.base.log import get_logger
from keelfs.fuseclient.kernel import codec
from keelfs.fuseclient.kernel.protocol import Opcode
from keelfs.fuseclient.kernel.route_context import RouteContext
from keelfs.fuseclient.kernel.routes import close_created, close_directory, close_file
from keelfs.fuseclient.kernel.waiting import Pending

log = get_logger(__name__)

_CLOSE: Final[dict[int, Callable[[RouteContext, int, Any], None]]] = {
    Opcode.OPEN: close_file,
    Opcode.OPENDIR: close_directory,
    Opcode.CREATE: close_created,
    Opcode.TMPFILE: close_created,
}


def _named(ctx: RouteContext, ino: int, r: codec.Named | codec.Create | codec.Mkdir) -> None:
    ctx.notifier.expire_entry(ino, r.name)


def _renamed(ctx: RouteContext, ino: int, r: codec.Rename) -> None:
    ctx.notifier.expire_entry(ino, r.name)
    ctx.notifier.expire_entry(ctx.nodes.ino(r.newdir), r.newname)


def _linked(ctx: RouteContext, ino: int, r: codec.Link) -> None:
    ctx.notifier.expire_entry(ino, r.name)
    ctx.notifier.invalidate_inode(ctx.nodes.ino(r.oldnodeid), data=False)


def _changed(ctx: RouteContext, ino: int, r: object) -> None:
    ctx.notifier.invalidate_inode(ino, data=True)
    ctx.operations.io.forget_size(ino)


def _copied(ctx: RouteContext, ino: int, r: codec.CopyFileRange) -> None:
    _changed(ctx, ctx.nodes.ino(r.nodeid_out), r)


_INVALIDATE: Final[dict[int, Callable[[RouteContext, int, Any], None]]] = {
    Opcode.SYMLINK: _named,
    Opcode.MKNOD: _named,
    Opcode.MKDIR: _named,
    Opcode.UNLINK: _named,
    Opcode.RMDIR: _named,
    Opcode.CREATE: _named,
    Opcode.RENAME: _renamed,
    Opcode.RENAME2: _renamed,
    Opcode.LINK: _linked,
    Opcode.OPEN: _changed,  # the open may have truncated the file
    Opcode.WRITE: _changed,
    Opcode.SETATTR: _changed,
    Opcode.SETXATTR: _changed,
    Opcode.REMOVEXATTR: _changed,
    Opcode.IOCTL: _changed,
    Opcode.FALLOCATE: _changed,
    Opcode.COPY_FILE_RANGE: _copied,
    Opcode.COPY_FILE_RANGE_64: _copied,
}


def close_opened(ctx: RouteContext, opcode: int, ino: int, value: Any) -> None:
    """Close the handle that the operation opened, if any. The kernel never got the handle, so it will not release it."""
    close = _CLOSE.get(opcode)
    if close is not None:
        close(ctx, ino, value)


def invalidate_affected(ctx: RouteContext, opcode: int, ino: int, request: Any) -> None:
    """Invalidate the names and inodes that the operation may have changed.

    Call this even if the operation failed, because the change may still have been applied.
    """
    invalidate = _INVALIDATE.get(opcode)
    if invalidate is not None:
        invalidate(ctx, ino, request)


def clean_up(abandoned: Pending) -> None:
    """Clean up after an operation whose caller was released with EINTR. Failures are only logged."""
    future, route, ino, request, _, ctx, *_ = abandoned
    try:
        close_opened(ctx, route.opcode, ino, future.result())
    except (asyncio.CancelledError, FsError) as failure:
        log.debug("%s failed after its caller was interrupted: %s", route.opcode.name, failure)
    except Exception:
        log.exception("%s failed after its caller was interrupted", route.opcode.name)
    invalidate_affected(ctx, route.opcode, ino, request)
