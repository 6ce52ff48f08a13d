"""A mount whose uploads the test runs one by one."""

from __future__ import annotations

import asyncio
from typing import Any

from keelfs.client.blocks.settings import DataSettings
from keelfs.objects.block import SEGMENT_BYTES
from tests.unit.client.data.manual_mount import ManualMount

BLOCK = SEGMENT_BYTES


class World(ManualMount):
    def __init__(self, **settings: Any) -> None:
        settings = {"inline_bytes": 512, "buffer_bytes": 60 * BLOCK, **settings}
        super().__init__(DataSettings("vol", block_bytes=BLOCK, **settings))
        self.service.now_ns = lambda: 5

    async def settle(self) -> None:
        """Let all ready tasks run, but run no thread job."""
        for _ in range(20):
            await asyncio.sleep(0)

    async def upload(self, count: int) -> None:
        """Run jobs until the store has `count` objects."""
        await self.settle()
        while len(self.store.objects) < count:
            self.threads.step()
            await self.settle()
