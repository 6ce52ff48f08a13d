"""Logs the steps that protect the trash from before format 11, after the first one (core/ops/record_ways.py)."""

from __future__ import annotations

import asyncio
from typing import Final

from keelfs.core import entry as ops
from keelfs.core import keys
from keelfs.core.errors import FsError
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.replica.background_share import BACKLOG_FULL, BackgroundShare
from keelfs.metaserver.replica.observers import Handlers
from keelfs.metaserver.replica.writes import Writes
from keelfs.raft.errors import ReplicationError

_RETRY_S: Final = 1.0


class OldTrash:
    def __init__(self, txn: ReadTxn, writes: Writes, share: BackgroundShare) -> None:
        self._txn = txn
        self._writes = writes
        self._share = share
        self._raised = asyncio.Event()

    @property
    def handlers(self) -> Handlers:
        return {ops.RaiseFormat: lambda _item, _result: self._raised.set()}

    async def run(self) -> None:
        """Continue the walk, also that of an earlier leader, until cancelled."""
        while True:
            self._raised.clear()
            try:
                await self.finish()
            except FsError, ReplicationError:
                await asyncio.sleep(_RETRY_S)
            else:
                await self._raised.wait()

    async def finish(self) -> None:
        """Log the remaining steps. Several callers share them. Raises FsError, ReplicationError."""
        while self._txn.get(keys.UNRECORDED) is not None:
            await self._step()

    async def _step(self) -> None:
        async with self._share.step(BACKLOG_FULL):  # until its step, a change of permissions can reveal an entry
            result = await self._writes.call(ops.RecordWays(), overtakes=True)
        if result.errno:
            raise FsError(result.errno, f"the old trash is not protected yet, so repeat the command: {result.detail}")
