"""Logs the steps that protect the trash from before format 11, after the first one (core/ops/record_ways.py)."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Final

from keelfs.core import entry as ops
from keelfs.core import keys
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
            if self._txn.get(keys.UNRECORDED) is None:
                await self._raised.wait()
            elif not await self._step():
                await asyncio.sleep(_RETRY_S)

    async def _step(self) -> bool:
        with contextlib.suppress(ReplicationError):
            async with self._share.step(BACKLOG_FULL):  # until its step, a change of permissions can reveal an entry
                return not (await self._writes.call(ops.RecordWays(), overtakes=True)).errno
        return False
