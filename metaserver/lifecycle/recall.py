"""Starts the recall of a file or a tree to the default storage class, and measures its progress. mover.py does the work.

The state might not know that a slice is archived (core/lifecycle/slice_classes.py). So a command's first request sets
`check_all`, which checks every slice in the store. Later requests mostly just measure the progress.
"""

from __future__ import annotations

import asyncio
import errno
import stat
from collections.abc import Iterator
from typing import Final

from keelfs.base.paced import paced
from keelfs.core import codec, keys
from keelfs.core.data import extents
from keelfs.core.footprint import find
from keelfs.core.inode import ancestors
from keelfs.core.inode.inode_flags import TRASH
from keelfs.core.inode.permission import EXEC, READ
from keelfs.core.lifecycle import slice_classes
from keelfs.core.lifecycle_entry import ChangeClasses
from keelfs.core.model import Inode
from keelfs.core.paging import Paged
from keelfs.core.reads import is_junction
from keelfs.core.snapshots import history
from keelfs.core.snapshots.namespace import WithSnapshots, split
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.access.subtree import Subtree
from keelfs.metaserver.lifecycle.mover import BATCH_SLICES, VolumeMover
from keelfs.protos import admin_pb2


class TreeRecall:
    """Handles one recall request. `subtree` is what the caller may see, or None if it is unrestricted."""

    def __init__(self, txn: ReadTxn, mover: VolumeMover, subtree: Subtree | None, *, check_all: bool) -> None:
        self._txn = txn
        self._shown = WithSnapshots(txn)
        self._mover = mover
        self._subtree = subtree
        self._check_all = check_all
        self._reply: Final = admin_pb2.RecallFilesReply()
        self._batch: dict[int, tuple[int, bytes]] = {}  # by slice: its size, and the key of a chunk that refers to it

    async def run(self, top: Inode, turns: asyncio.Lock) -> admin_pb2.RecallFilesReply:
        """Start the recalls for the tree at `top`, and return their progress.

        Raises FsError, CorruptState, ReplicationError.
        """
        async for _ in paced(self._walk(top), turns=turns):
            if len(self._batch) >= BATCH_SLICES:
                await self._begin()
        await self._begin()
        return self._reply

    def _walk(self, top: Inode) -> Iterator[None]:
        levels: list[Iterator[int]] = [iter([top.ino])]
        while levels:
            yield
            if (ino := next(levels[-1], None)) is None:
                levels.pop()
            elif (
                (inode := find(self._shown, ino)) is None
                or inode.flags & ~top.flags & TRASH
                or (self._subtree is not None and self._subtree.hides(inode))
            ):
                continue
            elif is_junction(inode):
                self._reply.junctions += 1
            elif not self._may_read(inode):
                self._reply.denied += 1
            elif inode.is_reg:
                yield from self._add_file(inode)
            elif stat.S_ISLNK(inode.mode):
                self._reply.links += 1
            elif inode.is_dir and len(levels) < len(ancestors.LEVELS):
                levels.append(self._children(inode))

    def _children(self, directory: Inode) -> Iterator[int]:
        for key, value in Paged(self._shown).scan(keys.listings(directory.ino)):
            if keys.number_at(key, 9) >= directory.next_cookie:
                return  # skip new entries, or a busy writer could keep the walk here forever
            yield codec.entry_ino(value)

    def _may_read(self, inode: Inode) -> bool:
        needed = READ | EXEC if inode.is_dir else READ if inode.is_reg else 0
        return self._subtree is None or not needed or self._subtree.permits(inode, needed)

    def _add_file(self, inode: Inode) -> Iterator[None]:
        reply = self._reply
        reply.files += 1
        for key, value in Paged(self._shown).scan(keys.chunks(inode.ino)):
            for slice_id, size in extents.in_objects(value):
                length = sum(end - start for start, end in extents.used_ranges(value, slice_id))
                change = slice_classes.change_of(self._txn, inode.volume, slice_id)
                reply.bytes += length
                # A change without a class name is a recall that is already in progress.
                if change is not None and not change.name:
                    reply.waiting_bytes += length
                    if not self._check_all and (failure := self._mover.failure_of(slice_id)):
                        reply.failure = failure.detail
                        reply.failed_bytes += 0 if failure.errno == errno.EAGAIN else length
                elif change is not None or self._check_all or slice_classes.class_of(self._txn, slice_id):
                    reply.waiting_bytes += length
                    self._batch[slice_id] = size, self._owner(inode.ino, keys.short_at(key, 9))
                yield

    def _owner(self, ino: int, index: int) -> bytes:
        """Return the state key of a file's chunk. The file may be in a snapshot."""
        if self._shown.may_be_live(ino) or (view := self._shown.view_of(ino)) is None:
            return keys.chunk(ino, index)
        key = keys.chunk(split(ino)[1], index)
        saved = history.find_version(self._txn, key, view.snapshot.number)
        return key if saved is None else saved[0]

    async def _begin(self) -> None:
        batch, self._batch = self._batch, {}
        if batch:
            sizes, chunks = zip(*batch.values(), strict=True)
            started_count = await self._mover.propose(ChangeClasses(self._mover.volume, "", tuple(batch), sizes, chunks))
            self._reply.has_changed |= started_count < len(batch)
        if batch or self._check_all:
            self._mover.hurry()
