"""Tracks pending calls. Each gets exactly one answer: its result, or an error that says whether it may have taken effect."""

from __future__ import annotations

import asyncio
import heapq
import itertools

from keelfs.base.events import wait_at_most
from keelfs.raft.answers import Done
from keelfs.raft.errors import Stopped


class PendingCall:
    """The token that the node returns with its answer. `done` gets the result or an error; `size` is in bytes."""

    __slots__ = ("done", "hint", "size")

    def __init__(self, done: Done, hint: object | None, size: int) -> None:
        self.done = done
        self.hint = hint
        self.size = size


class PendingCalls:
    def __init__(self) -> None:
        #: Why new calls are refused, or None.
        self.stopped: str | None = "the replicator was not started"
        self.open: set[PendingCall] = set()
        self.open_bytes = 0
        self._reads: list[tuple[int, int, PendingCall]] = []  # a heap, by the index that each read waits for
        self._order = itertools.count()
        self._drained: asyncio.Event | None = None

    def require_running(self) -> None:
        """Raise Stopped if the replicator has stopped."""
        if self.stopped is not None:
            raise Stopped(self.stopped)

    def add(self, done: Done, hint: object | None = None, size: int = 0) -> PendingCall:
        call = PendingCall(done, hint, size)
        self.open.add(call)
        self.open_bytes += size
        return call

    def answer(self, token: object, outcome: object) -> None:
        """Complete a call. Does nothing if `fail_all` has already answered it, since the node may still return its token."""
        assert isinstance(token, PendingCall)
        if token in self.open:
            self.open.discard(token)
            self.open_bytes -= token.size
            token.done(outcome)
            if self._drained is not None and not self.open:
                self._drained.set()

    def hold_read(self, token: object, index: int) -> None:
        """Answer a read when the state has reached `index`."""
        assert isinstance(token, PendingCall)
        heapq.heappush(self._reads, (index, next(self._order), token))

    def serve_reads(self, applied: int) -> None:
        """Answer the reads that wait for an index up to `applied`."""
        reads = self._reads
        while reads and reads[0][0] <= applied:
            self.answer(heapq.heappop(reads)[2], applied)

    async def drain(self, reason: str, timeout_s: float) -> None:
        """Refuse new calls, and wait until the pending ones are answered or the timeout expires."""
        self.stopped = self.stopped or reason
        if self.open:
            self._drained = asyncio.Event()
            await wait_at_most(self._drained, timeout_s)

    def fail_all(self, reason: str) -> None:
        """Answer all open and all later calls with Stopped."""
        self.stopped = reason
        for call in list(self.open):
            self.answer(call, Stopped(reason))
        self._reads.clear()
