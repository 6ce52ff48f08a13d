"""Which answers can give the kernel a larger size of a file. They must wait until no reader can see padding below it."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any, Final

from keelfs.client.attr import Attr, size_of
from keelfs.fuseclient.kernel import codec, replies
from keelfs.fuseclient.kernel import protocol as p
from keelfs.fuseclient.kernel.protocol import Opcode
from keelfs.fuseclient.kernel.route_context import RouteContext
from keelfs.fuseclient.kernel.size_resets import sets_size


def _file_of(ino: int, r: Any, attr: Attr | None) -> int:
    """The inode number of a regular file; 0 for other types."""
    return attr.ino if attr is not None and replies.is_file(attr) else 0


#: By opcode: a function that returns the file whose old pages must be dropped before the answer is sent (notify.py). Answers
#: that contain a file's size wait for the drop. Opens wait too: the kernel sends a GETATTR next, and would ignore its answer if
#: the drop arrived meanwhile. A truncation must not wait: until it is answered, the kernel holds back dirty pages, which would
#: block the drop, as would the READs that wait for it (own_cuts.py). Listings omit the attributes of such files instead.
AFTER_PAGES: Final[dict[int, Callable[[int, Any, Any], int]]] = {
    Opcode.OPEN: lambda ino, r, file: 0 if r.flags & os.O_TRUNC else ino,
    Opcode.CREATE: lambda ino, r, created: created[0].ino,
    Opcode.LINK: _file_of,
    Opcode.LOOKUP: _file_of,
    Opcode.GETATTR: _file_of,
    Opcode.STATX: _file_of,
    Opcode.SETATTR: lambda ino, r, attr: 0 if sets_size(r) else ino,
}


def _size_in(ctx: RouteContext, ino: int, r: Any, attr: Attr | None) -> tuple[int, int]:
    return (0, 0) if attr is None else (attr.ino, size_of(attr))


def _end_of_copy(ctx: RouteContext, ino: int, r: codec.CopyFileRange, count: int) -> tuple[int, int]:
    return ctx.nodes.ino(r.nodeid_out) if count else 0, r.offset_out + count


#: By opcode: a function that returns a file, and the size that the answer may give it in the kernel (last_pages.py).
NEW_SIZES: Final[dict[int, Callable[[RouteContext, int, Any, Any], tuple[int, int]]]] = {
    Opcode.CREATE: lambda ctx, ino, r, created: _size_in(ctx, ino, r, created[0]),
    Opcode.OPEN: lambda ctx, ino, r, _: (ino if r.flags & os.O_ACCMODE else 0, 0),  # the writes that follow it
    Opcode.LINK: _size_in,
    Opcode.LOOKUP: lambda ctx, ino, r, attr: _size_in(ctx, ino, r, None if ctx.resets.has_name(r.name) else attr),
    Opcode.GETATTR: _size_in,
    Opcode.STATX: _size_in,
    Opcode.SETATTR: _size_in,
    Opcode.WRITE: lambda ctx, ino, r, count: (0 if r.write_flags & p.WRITE_CACHE else ino, r.offset + count),
    Opcode.FALLOCATE: lambda ctx, ino, r, _: (0 if r.mode & p.FALLOC_FL_KEEP_SIZE else ino, r.offset + r.length),
    Opcode.COPY_FILE_RANGE: _end_of_copy,
    Opcode.COPY_FILE_RANGE_64: _end_of_copy,
}
