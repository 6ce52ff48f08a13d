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
    """Sorts children by what they hold."""

    size: int
    inodes: int
    cookie: int  # no two are equal, so that nothing behind it is compared
    name: bytes
    ino: int
    type: int
    files: int
    dirs: int


async def summary(
    txn: ReadTxn, ino: int, depth: int, entries: int, read_max: int = sys.maxsize, scope: GrantScope | None = None
) -> admin_pb2.SummaryReply:
    """The usage below a directory. For the first `depth` levels it includes the largest `entries` children of each directory,
    and the others as one sum. Depth 0 reads a single account, however large the tree. Of each directory, about `read_max`
    entries are read. A directory that the users of `scope` may not list counts among the others. Raises AdminError, FsError."""
    if depth > DEPTH_MAX or entries > ENTRIES_MAX:
        raise AdminError(errno.EINVAL, "too-much", f"a summary has at most {DEPTH_MAX} levels and {ENTRIES_MAX} entries each")
    inode = reads.getattr(txn, ino)
    reply = admin_pb2.SummaryReply()
    if not inode.is_dir or not inode.nlink:
        cost = cost_of(inode)
        reply.nodes.add(ino=ino, type=inode.mode >> 12, bytes=cost.bytes, files=cost.files)
        return reply
    held = quotas.of_directory(txn, ino)
    reply.nodes.add(ino=ino, type=_DIRECTORY_TYPE, bytes=held.bytes, files=held.files, dirs=held.dirs)
    level = [0]
    for _ in range(depth):
        following: list[int] = []
        for at in level:
            if len(reply.nodes) + entries > NODES_MAX:
                reply.truncated = True
                return reply
            following += await _add_children(txn, reply, at, entries, read_max, scope)
        level = following
    return reply


async def _add_children(
    txn: ReadTxn, reply: admin_pb2.SummaryReply, at: int, entries: int, read_max: int, scope: GrantScope | None
) -> list[int]:
    """Add the children of a directory that is in the reply already. Returns the positions of those that are directories."""
    largest: list[_Size] = []
    rest = [0, 0, 0]
    after = 0
    while True:
        try:
            page = reads.readdir(txn, reply.nodes[at].ino, after, PAGE, attrs=True)
        except FsError as error:
            if error.errno in _MISSING:
                return []  # removed meanwhile
            raise
        if scope is not None and not scope.shows_usage(reads.getattr(txn, reply.nodes[at].ino)):
            return []  # closed meanwhile
        for child, inode in _sizes(txn, page):
            after, is_shown = child.cookie, scope is None or scope.shows_usage(inode)
            if is_shown and len(largest) < entries:
                heapq.heappush(largest, child)
            else:
                dropped = heapq.heappushpop(largest, child) if is_shown else child
                rest = [rest[0] + dropped.size, rest[1] + dropped.files, rest[2] + dropped.dirs + _is_directory(dropped)]
        if page.eof:
            break
        if (read_max := read_max - PAGE) <= 0:
            reply.partial, rest = True, _without(reply.nodes[at], largest)
            break
        await asyncio.sleep(0)
    found = []
    for one in sorted(largest, reverse=True):
        if _is_directory(one):
            found.append(len(reply.nodes))
        reply.nodes.add(parent=at, name=one.name, ino=one.ino, type=one.type, bytes=one.size, files=one.files, dirs=one.dirs)
    if any(rest):
        reply.nodes.add(parent=at, bytes=rest[0], files=rest[1], dirs=rest[2])
    return found


def _without(whole: admin_pb2.SummaryNode, children: list[_Size]) -> list[int]:
    """The bytes, files and directories that remain. The figures are of different moments, so a difference may be negative."""
    return [
        max(whole.bytes - sum(one.size for one in children), 0),
        max(whole.files - sum(one.files for one in children), 0),
        max(whole.dirs - sum(one.dirs + _is_directory(one) for one in children), 0),
    ]


def _is_directory(one: _Size) -> bool:
    return one.type == _DIRECTORY_TYPE


def _sizes(txn: ReadTxn, page: reads.Page) -> Iterator[tuple[_Size, Inode]]:
    for name, cookie, dentry, inode in page.entries:
        assert inode is not None
        if inode.is_dir:
            held = quotas.of_directory(txn, inode.ino)
            cost = (held.bytes, held.files, held.dirs)
        else:
            cost = cost_of(inode)
        yield _Size(cost[0], cost[1] + cost[2], cookie, name, inode.ino, dentry.type, cost[1], cost[2]), inode
