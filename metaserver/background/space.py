"""Checks every second whether the node's disk is short of space, and frees space if it is.

Space is freed by shrinking the changelog and the ballast, a file that only reserves disk space (store/ballast.py).

The state's file never shrinks, so its unused pages count as free space. Otherwise no deletion could end a shortage. A shortage
ends only when the free space exceeds the reserve by a margin, or the server would switch back and forth with every deletion.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
from pathlib import Path
from typing import Final

from keelfs.base.log import get_logger
from keelfs.metaserver.resources import ServerResources
from keelfs.metaserver.store.ballast import Ballast
from keelfs.metaserver.store.errors import StoreError
from keelfs.raft.fitness import Wait

_log = get_logger(__name__)

INTERVAL_S: Final = 1.0


def free_bytes(directory: Path) -> int:
    """Return the bytes that an unprivileged process can still write to the directory's file system."""
    stat = os.statvfs(directory)
    return stat.f_bavail * stat.f_frsize


def room_bytes(resources: ServerResources) -> int:
    """The bytes by which the metadata can still grow."""
    stat = resources.store.stat()
    return free_bytes(resources.config.data_dir) + stat.file_bytes - stat.used_bytes


async def make_room(resources: ServerResources) -> None:
    """Manage the ballast, and shorten the changelog before it causes a shortage, until cancelled. Runs on every node."""
    config, checkpointer = resources.config, resources.pressure
    ballast = Ballast(config.data_dir, config.reserve_bytes)
    while True:
        if checkpointer.full:
            ballast.release_for_checkpoint()
        else:
            ballast.refill()
        await asyncio.sleep(INTERVAL_S)
        try:
            if resources.changelog is not None and _lacking_bytes(resources) > 0:
                async with checkpointer.paused():
                    if (lacking := _lacking_bytes(resources)) > 0:  # a checkpoint may have freed pages meanwhile
                        resources.changelog.shrink(lacking)
        except OSError as error:
            _log.warning("the changelog cannot be shortened", why=str(error))


def _lacking_bytes(resources: ServerResources) -> int:
    """How much space to free, so that neither the state nor the log gets near the reserve. Negative if there is enough."""
    config = resources.config
    for_state = config.reserve_bytes * 3 // 2 - room_bytes(resources)
    for_log = config.reserve_bytes // 2 - free_bytes(config.data_dir)  # the log cannot use the state's unused pages
    return max(for_state, for_log)


async def report_disk(resources: ServerResources) -> None:
    """Report to Raft whether the state's disk is slow or full, until cancelled. Runs on every node of a cluster."""
    checkpointer, replicator = resources.pressure, resources.replicator
    while True:
        await asyncio.sleep(INTERVAL_S)
        replicator.record_wait(Wait.CHECKPOINT, checkpointer.wait_s)
        with contextlib.suppress(OSError, StoreError):  # a broken disk stops the node at its next write
            # Report the disk as full a little earlier than SpaceWatch does. This also keeps a node whose disk is almost full
            # from being chosen as the next leader.
            is_full = checkpointer.full or room_bytes(resources) < resources.config.reserve_bytes * 9 // 8
            replicator.record_wait(Wait.SPACE, math.inf if is_full else 0.0)


class SpaceWatch:
    """Detects a shortage of space. `reason` describes the shortage for users, and is None while there is none."""

    def __init__(self, resources: ServerResources) -> None:
        self._resources = resources
        self._reserve_bytes = resources.config.reserve_bytes
        self.reason: str | None = None

    def check(self) -> bool:
        """Check the space. Returns whether `reason` has changed."""
        reason = self._shortage()
        if reason is not None and self.reason is None:
            _log.error("space is short: only operations that free space are accepted", reason=reason)
        elif reason is None and self.reason is not None:
            _log.info("there is space again")
        before, self.reason = self.reason, reason
        return reason != before

    def available_bytes(self) -> int:
        """Return how many bytes of the reserve are still free."""
        if self._resources.pressure.full_reason:
            return 0
        return min(free_bytes(self._resources.config.data_dir), self._reserve_bytes)

    def _shortage(self) -> str | None:
        if full := self._resources.pressure.full_reason:
            return f"the metadata store is full: {full}"
        free = room_bytes(self._resources)
        needed = self._reserve_bytes if self.reason is None else self._reserve_bytes + self._reserve_bytes // 64
        if free < needed:
            return f"the metadata server's disk is nearly full: {free >> 20} MiB free, {needed >> 20} MiB kept in reserve"
        return None
