"""fallocate: allocate, zero, punch, remove or insert ranges of a file. Result: inode, count.

Modes and errors are those of fallocate(2), with ext4's rules about the end of the file. `count` gives the bytes processed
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


class _Mode(NamedTuple):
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
    planned = plan(txn, inode, op)
    update = contents.prepare(txn, ctx, inode, size=planned.size, more=planned.growth, kill_priv=op.kill_priv)
    ranges.write(txn, ctx, inode, planned.changes)
    contents.write(txn, ctx, update)
    return Result(0, "", update.inode, count=planned.length)


def plan(txn: ReadTxn, inode: Inode, op: Fallocate) -> ranges.Plan:
    """Return what the operation would do to a regular file. Raises FsError."""
    mode = _MODES.get(op.mode)
    if mode is None:
        raise FsError(errno.EOPNOTSUPP, f"unsupported fallocate mode {op.mode:#x}")
    if not op.length:
        raise FsError(errno.EINVAL, "the range is empty")
    if op.offset + op.length > FILE_SIZE_MAX:
        raise FsError(errno.EFBIG, f"a file has at most {FILE_SIZE_MAX} bytes")
    length = op.length if op.mode in _SHIFTS else ranges.step_length(txn, inode, op.offset, op.length)
    size = mode.size(inode.size, op.offset, length)
    return ranges.Plan(mode.plan(txn, inode, op.offset, length), length, size)


def _same_size(size: int, offset: int, length: int) -> int:
    return size


def _extended_size(size: int, offset: int, length: int) -> int:
    return max(size, offset + length)


def _size_after_collapse(size: int, offset: int, length: int) -> int:
    _require_aligned(offset, length)
    if offset + length >= size:
        raise FsError(errno.EINVAL, "cannot collapse a range that reaches the end of the file; use truncate(2)")
    return size - length


def _size_after_insert(size: int, offset: int, length: int) -> int:
    _require_aligned(offset, length)
    if offset >= size:
        raise FsError(errno.EINVAL, "cannot insert a range at or beyond the end of the file; use truncate(2)")
    if size + length > FILE_SIZE_MAX:
        raise FsError(errno.EFBIG, f"a file has at most {FILE_SIZE_MAX} bytes")
    return size + length


def _require_aligned(offset: int, length: int) -> None:
    if offset % ranges.UNIT or length % ranges.UNIT:
        raise FsError(errno.EINVAL, f"a range to collapse or insert must start and end at a multiple of {ranges.UNIT}")


_MODES: Final = {
    0: _Mode(ranges.allocate, _extended_size),
    KEEP_SIZE: _Mode(ranges.allocate, _same_size),
    PUNCH_HOLE | KEEP_SIZE: _Mode(ranges.punch, _same_size),
    ZERO_RANGE: _Mode(ranges.zero, _extended_size),
    ZERO_RANGE | KEEP_SIZE: _Mode(ranges.zero, _same_size),
    COLLAPSE_RANGE: _Mode(ranges.collapse, _size_after_collapse),
    INSERT_RANGE: _Mode(ranges.insert, _size_after_insert),
}
_SHIFTS: Final = (COLLAPSE_RANGE, INSERT_RANGE)
