"""A server's components over an in-memory store and a log that commits immediately, for testing one component."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from unittest.mock import AsyncMock

from keelfs.core import entry as ops
from keelfs.core import reads
from keelfs.core.entry import Result
from keelfs.metaserver.replica.applier import Applier
from keelfs.metaserver.replica.background_share import BackgroundShare
from keelfs.metaserver.replica.observers import Observers
from keelfs.metaserver.replica.writes import WriteLimits, Writes
from tests.kit.state_in_memory import MemoryStore
from tests.kit.waiting import until


class InstantLog:
    """A replicator that applies an entry before `submit` returns. If `error` is set, proposals fail with it instead."""

    busy = False

    def __init__(self, state: Applier) -> None:
        self._state = state
        self._index = 0
        self.error: Exception | None = None
        self.failures = 0
        self.applied: list[object] = []

    def submit(self, payload, hint, done):
        if self.error is not None:
            self.failures += 1
            done(self.error)
            return
        self._index += 1
        self.applied += [item.op for item in hint.items]
        done(self._state.apply(self._index, 1, payload, hint))

    def flush(self):
        """There is nothing to sync."""


class Bench:
    """Store, log and writes, with a volume."""

    def __init__(self) -> None:
        self.store = MemoryStore()
        self.state = Applier(self.store)
        self.state.observers = Observers()  # as on a leader, whose tables observe the applied entries
        self.log = InstantLog(self.state)
        self.now_s = 1000.0
        self.writes = Writes(self.log, self.store, lambda: int(self.now_s * 1e9), limits=WriteLimits(defer_s=0))
        self.share = BackgroundShare(self.writes, AsyncMock())
        self.seq = 0

    async def make_volume(self) -> int:
        result = await self.writes.call(ops.CreateVolume("vol", '{"store":"file:///x"}', 0, 0, 0o755))
        assert not result.errno, result
        self.volume = reads.volume_by_name(self.store, "vol")
        return self.volume.id

    def clock(self) -> float:
        return self.now_s

    async def open_session(self) -> int:
        result = await self.writes.call(ops.OpenSession(self.volume.id, self.volume.root, b"s" * 32, "test"))
        assert not result.errno, result
        return result.first

    async def change(self, session: int, op: ops.Op) -> ops.Result:
        """Apply one operation of a session, as if a client had sent it."""
        self.seq += 1
        future = asyncio.get_running_loop().create_future()
        self.writes.submit(ops.Item(session, self.seq, 0, op), b"", future.set_result)
        return await future


async def settle(condition) -> None:
    """Let callbacks run until the condition holds."""
    for _ in range(1000):
        if condition():
            return
        await asyncio.sleep(0)
    # On a busy machine, paced work pauses for real time, which no fixed number of loop iterations is sure to cover.
    await until(condition)


class SlowLog:
    """A replicator whose entries commit only when the test calls `land`."""

    busy = False

    def __init__(self) -> None:
        self.proposed: list[tuple[bytes, object, Callable]] = []
        self.flushes = 0

    def submit(self, payload, hint, done):
        self.proposed.append((payload, hint, done))

    def flush(self):
        self.flushes += 1

    def land(self, at=-1):
        _, hint, done = self.proposed[at]
        done([Result(first=item.seq) for item in hint.items])

    def fail(self, error, at=-1):
        self.proposed[at][2](error)
