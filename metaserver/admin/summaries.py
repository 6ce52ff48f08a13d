"""Summarizes the usage below a directory, with its largest children (docs/concepts/quotas.md).

A directory can have any number of entries, so it is read in pages that let requests run in between. The figures in one answer
may be from different moments; each one is exact.
"""

from __future__ import annotations

import asyncio
import errno
import heapq
import sys
from collections.abc import Iterator
from typing import Final, NamedTuple

from keelfs.core import reads
from keelfs.core.errors import FsError
from keelfs.core.inode.usage import cost_of
from keelfs.core.model import Inode
from keelfs.core.space import quotas
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.admin.tenant import GrantScope
from keelfs.metaserver.errors import AdminError
from keelfs.protos import admin_pb2

PAGE: Final = 500
DEPTH_MAX: Final = 16
ENTRIES_MAX: Final = 1000
NODES_MAX: Final = 20_000
_DIRECTORY_TYPE: Final = 4
_MISSING: Final = (errno.ENOENT, errno.ESTALE)


class _Size(NamedTuple):
    """A directory entry with its usage. The tuples sort by usage."""

    size: int
    inodes: int
    cookie: int  # unique, so the later fields are never compared
    name: bytes
    ino: int
    type: int
    files: int
    dirs: int


async def summary(
    txn: ReadTxn, ino: int, depth: int, entries: int, read_max: int = sys.maxsize, scope: GrantScope | None = None
) -> admin_pb2.SummaryReply:
    """Return the usage below a directory. Raises AdminError, FsError.

    For the first `depth` levels, the reply lists the `entries` largest children of each directory, and sums up the others.
    Depth 0 reads a single account, however large the tree. At most about `read_max` entries of each directory are read. A
    directory that the users of `scope` may not list is only included in the sum of the others.
    """
    if depth > DEPTH_MAX or entries > ENTRIES_MAX:
        raise AdminError(errno.EINVAL, "too-much", f"a summary has at most {DEPTH_MAX} levels and {ENTRIES_MAX} entries each")
    inode = reads.getattr(txn, ino)
    reply = admin_pb2.SummaryReply()
    if not inode.is_dir or not inode.nlink:
        cost = cost_of(inode)
        reply.nodes.add(ino=ino, type=inode.mode >> 12, bytes=cost.bytes, files=cost.files)
        return reply
    account = quotas.of_directory(txn, ino)
    reply.nodes.add(ino=ino, type=_DIRECTORY_TYPE, bytes=account.bytes, files=account.files, dirs=account.dirs)
    level = [0]
    for _ in range(depth):
        next_level: list[int] = []
        for position in level:
            if len(reply.nodes) + entries > NODES_MAX:
                reply.truncated = True
                return reply
            next_level += await _add_children(txn, reply, position, entries, read_max, scope)
        level = next_level
    return reply


async def _add_children(
    txn: ReadTxn, reply: admin_pb2.SummaryReply, position: int, entries: int, read_max: int, scope: GrantScope | None
) -> list[int]:
    """Add the children of a directory that is in the reply already. Returns the positions of those that are directories."""
    largest: list[_Size] = []
    rest = [0, 0, 0]
    after = 0
    while True:
        try:
            page = reads.readdir(txn, reply.nodes[position].ino, after, PAGE, attrs=True)
        except FsError as error:
            if error.errno in _MISSING:
                return []  # removed meanwhile
            raise
        if scope is not None and not scope.shows_usage(reads.getattr(txn, reply.nodes[position].ino)):
            return []  # the caller lost access meanwhile
        for child, inode in _sizes(txn, page):
            after = child.cookie
            is_shown = scope is None or scope.shows_usage(inode)
            if is_shown and len(largest) < entries:
                heapq.heappush(largest, child)
            else:
                dropped = heapq.heappushpop(largest, child) if is_shown else child
                rest = [rest[0] + dropped.size, rest[1] + dropped.files, rest[2] + dropped.dirs + _is_directory(dropped)]
        if page.eof:
            break
        if (read_max := read_max - PAGE) <= 0:
            reply.partial, rest = True, _without(reply.nodes[position], largest)
            break
        await asyncio.sleep(0)
    subdirectories = []
    for entry in sorted(largest, reverse=True):
        if _is_directory(entry):
            subdirectories.append(len(reply.nodes))
        reply.nodes.add(
            parent=position,
            name=entry.name,
            ino=entry.ino,
            type=entry.type,
            bytes=entry.size,
            files=entry.files,
            dirs=entry.dirs,
        )
    if any(rest):
        reply.nodes.add(parent=position, bytes=rest[0], files=rest[1], dirs=rest[2])
    return subdirectories


def _without(whole: admin_pb2.SummaryNode, children: list[_Size]) -> list[int]:
    """Return the bytes, files and directories of `whole` that are not in `children`.

    The figures were read at different times, so negative differences are clamped to 0.
    """
    return [
        max(whole.bytes - sum(entry.size for entry in children), 0),
        max(whole.files - sum(entry.files for entry in children), 0),
        max(whole.dirs - sum(entry.dirs + _is_directory(entry) for entry in children), 0),
    ]


def _is_directory(entry: _Size) -> bool:
    return entry.type == _DIRECTORY_TYPE


def _sizes(txn: ReadTxn, page: reads.Page) -> Iterator[tuple[_Size, Inode]]:
    for name, cookie, dentry, inode in page.entries:
        assert inode is not None
        if inode.is_dir:
            account = quotas.of_directory(txn, inode.ino)
            cost = (account.bytes, account.files, account.dirs)
        else:
            cost = cost_of(inode)
        yield _Size(cost[0], cost[1] + cost[2], cookie, name, inode.ino, dentry.type, cost[1], cost[2]), inode
