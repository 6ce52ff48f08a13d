"""fallocate: allocate, zero, punch, remove or insert ranges of a file. Result: inode, count.

Modes and errors are those of fallocate(2), with ext4's rules about the end of the file. `count` is the number of bytes done
from the start: all of them, unless very many chunks or extents change. The caller then asks for the rest.

Allocated bytes are charged to the volume at once, even beyond the end of the file (KEEP_SIZE). A truncation frees those again.
"""

from __future__ import annotations

import errno
from collections.abc import Callable
from typing import Final, NamedTuple

from keelfs.core.context import Context, load_for
from keelfs.core.data import ranges
from keelfs.core.data.ranges import ChunkChange
from keelfs.core.entry import Fallocate, Result
from keelfs.core.errors import FsError
from keelfs.core.inode.inode_flags import require_mutable, require_unprotected
from keelfs.core.model import FILE_SIZE_MAX, Inode
from keelfs.core.tree import contents
from keelfs.core.txn import ReadTxn, WriteTxn

KEEP_SIZE: Final = 1
PUNCH_HOLE: Final = 2
COLLAPSE_RANGE: Final = 8
ZERO_RANGE: Final = 16
INSERT_RANGE: Final = 32


class _Form(NamedTuple):
    """A mode of fallocate. `plan` takes (txn, inode, offset, length). `size` maps (size, offset, length) to the new size."""

    plan: Callable[[ReadTxn, Inode, int, int], list[ChunkChange]]
    size: Callable[[int, int, int], int]


def apply(txn: WriteTxn, ctx: Context, op: Fallocate) -> Result:
    inode = load_for(txn, ctx, op.ino)
    contents.require_regular(inode, errno.ENODEV)
    if inode.flags:
        require_mutable(inode)
        if op.mode & ~KEEP_SIZE:
            require_unprotected(inode)
    form = _FORMS.get(op.mode)
    if form is None:
        raise FsError(errno.EOPNOTSUPP, f"fallocate mode {op.mode:#x}")
    if not op.length:
        raise FsError(errno.EINVAL, "a range has at least one byte")
    if op.offset + op.length > FILE_SIZE_MAX:
        raise FsError(errno.EFBIG, f"a file has at most {FILE_SIZE_MAX} bytes")
    length = op.length if op.mode in _SHIFTS else ranges.reach(txn, inode, op.offset, op.length)
    size = form.size(inode.size, op.offset, length)
    changes = form.plan(txn, inode, op.offset, length)
    more = sum(change.allocated for change in changes)
    decided = contents.prepare(txn, ctx, inode, size=size, more=more, kill_priv=op.kill_priv)
    ranges.write(txn, ctx, inode, changes)
    contents.write(txn, ctx, decided)
    return Result(0, "", decided.inode, count=length)


def _kept(size: int, offset: int, length: int) -> int:
    return size


def _grown(size: int, offset: int, length: int) -> int:
    return max(size, offset + length)


def _collapsed(size: int, offset: int, length: int) -> int:
    _require_units(offset, length)
    if offset + length >= size:
        raise FsError(errno.EINVAL, "the end of the file is cut off by truncate(2)")
    return size - length


def _inserted(size: int, offset: int, length: int) -> int:
    _require_units(offset, length)
    if offset >= size:
        raise FsError(errno.EINVAL, "the file is made longer by truncate(2)")
    if size + length > FILE_SIZE_MAX:
        raise FsError(errno.EFBIG, f"a file has at most {FILE_SIZE_MAX} bytes")
    return size + length


def _require_units(offset: int, length: int) -> None:
    if offset % ranges.UNIT or length % ranges.UNIT:
        raise FsError(errno.EINVAL, f"what moves the rest of a file starts and ends at a multiple of {ranges.UNIT}")


_FORMS: Final = {
    0: _Form(ranges.allocate, _grown),
    KEEP_SIZE: _Form(ranges.allocate, _kept),
    PUNCH_HOLE | KEEP_SIZE: _Form(ranges.punch, _kept),
    ZERO_RANGE: _Form(ranges.zero, _grown),
    ZERO_RANGE | KEEP_SIZE: _Form(ranges.zero, _kept),
    COLLAPSE_RANGE: _Form(ranges.collapse, _collapsed),
    INSERT_RANGE: _Form(ranges.insert, _inserted),
}
_SHIFTS: Final = (COLLAPSE_RANGE, INSERT_RANGE)
