"""Takes part in the other mounts' truncations of the files that the kernel reads through its page cache.

The mount reports such a file once it changes or has a writer here, and the leader then announces its truncations
(metaserver/session/followers.py). The mount locks the inode in the kernel, lets the truncation go ahead, and gives the kernel
the new size before it unlocks. So the kernel's size is never beyond the end of the file while a write is running.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from itertools import batched
from typing import TYPE_CHECKING

from keelfs.base.tasks import BackgroundTasks
from keelfs.client.attr import Attr
from keelfs.client.files.writers import FRAME_INODES_MAX
from keelfs.client.operations import KernelFiles
from keelfs.protos import meta_pb2 as pb
from keelfs.protos.lease_times import ANNOUNCED_S

if TYPE_CHECKING:
    from keelfs.client.session.meta_api import MetaApi


class Following:
    def __init__(self, meta: MetaApi, fetch: Callable[[int], Awaitable[Attr]]) -> None:
        """`fetch` returns a file's newest attributes. It must not wait for other mounts, which may be waiting for this one."""
        self._meta = meta
        self._fetch = fetch
        self._reported: dict[int, KernelFiles] = {}
        self._announced: dict[int, asyncio.Future[None]] = {}  # by number; each completes when its truncation is over
        self._tasks = BackgroundTasks()
        meta.events.stream_started.subscribe(self._start_again)

    def begin(self, ino: int, kernel: KernelFiles) -> None:
        if ino not in self._reported and kernel.can_reset(ino):
            self._reported[ino] = kernel
            self._meta.report_writers(pb.Writers(followed=[ino]))

    def end(self, ino: int) -> None:
        if self._reported.pop(ino, None) is not None:
            self._meta.report_writers(pb.Writers(unfollowed=[ino]))

    def notified(self, truncation: pb.Truncation) -> None:
        if not truncation.is_over:
            is_over = self._announced[truncation.number] = asyncio.get_running_loop().create_future()
            self._tasks.start(self._take_part(truncation.ino, truncation.number, is_over))
        elif (announced := self._announced.pop(truncation.number, None)) is not None:
            announced.set_result(None)

    async def _take_part(self, ino: int, number: int, is_over: asyncio.Future[None]) -> None:
        is_ready = False

        def report_ready() -> None:
            nonlocal is_ready
            if not is_ready:
                is_ready = True
                self._meta.report_writers(pb.Writers(ready=[number]))

        async def while_locked() -> Attr:
            report_ready()
            await asyncio.wait([is_over], timeout=2 * ANNOUNCED_S)  # the leader's own limit, in case it has gone
            return await self._fetch(ino)

        try:
            if (kernel := self._reported.get(ino)) is not None:
                await kernel.resize(ino, while_locked)
                if not kernel.can_reset(ino):
                    self.end(ino)
        finally:
            report_ready()

    def _start_again(self) -> None:
        """The reports and the announcements have ended with the last stream."""
        announced, self._announced = self._announced, {}
        for is_over in announced.values():
            is_over.set_result(None)
        for inodes in batched(self._reported, FRAME_INODES_MAX, strict=False):
            self._meta.report_writers(pb.Writers(followed=inodes))
