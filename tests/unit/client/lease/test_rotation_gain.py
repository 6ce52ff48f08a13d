"""Whether lease rotation speeds up a job, in simulated time.

The mounts' rules and the leader's queues are real. A change is modeled as a delay.
"""

from __future__ import annotations

import asyncio
import random
import selectors
from collections import Counter
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from keelfs.client.lease.rotation import Rotation
from keelfs.client.session.events import SessionEvents
from keelfs.metaserver.lease import rotations
from keelfs.protos import meta_pb2 as pb
from keelfs.raft.answers import settle
from tests.kit.waiting import let_pass_async

DIRECTORY = 7
LOCAL_S, REMOTE_S = 0.002, 0.015


class SkippedTime(selectors.SelectSelector):
    """Advances a clock where the event loop would sleep."""

    now_s = 0.0

    def select(self, timeout: float | None = None) -> list[Any]:
        assert timeout is not None, "a deadlock"
        self.now_s += timeout
        return []

    def loop(self) -> asyncio.AbstractEventLoop:
        loop: Any = asyncio.SelectorEventLoop(self)
        loop.time = lambda: self.now_s
        return loop


class Job:
    """A simulated job with one program on each mount.

    `delay_s` returns the extra time that the servers take for a change sent at a given time.
    """

    def __init__(self, mounts: int, compute_s: float, seconds: int, delay_s: Callable[[float], float] = lambda _: 0.0) -> None:
        self._time, self._queues, self._chance = SkippedTime(), rotations.Rotations(), random.Random(1)
        self._mounts, self._compute_s, self._seconds, self._delay_s = mounts, compute_s, seconds, delay_s
        self._changed_s: list[float] = []
        self.steps: Counter[int] = Counter()
        with asyncio.Runner(loop_factory=self._time.loop) as runner:
            runner.run(self._run())

    @property
    def speedup(self) -> float:
        """The throughput in the job's second half, relative to sending every change to the servers."""
        changes = sum(self._seconds / 2 <= at_s < self._seconds for at_s in self._changed_s)
        return changes * (self._compute_s + REMOTE_S) / (self._mounts * self._seconds / 2)

    async def _run(self) -> None:
        await asyncio.gather(*map(self._program, range(self._mounts)))
        await let_pass_async(1, "the mounts notice that their programs have ended")
        assert not self._queues.directories

    async def _program(self, session: int) -> None:
        sender = SimpleNamespace(send=lambda request, change: self._answer(session, request.rotate_lease.action))
        state = SimpleNamespace(last_id=0, unanswered=0)
        link: Any = SimpleNamespace(events=SessionEvents(), session=state, sender=sender)
        mount_rotation = Rotation(link)
        while self._time.now_s < self._seconds:
            await let_pass_async(self._compute_s * self._chance.uniform(0.5, 1.5), "the program computes")
            self._queues.pause_overdue(sent_s := self._time.now_s)
            if mount_rotation.has_quantum:
                await let_pass_async(LOCAL_S, "a local change")
                mount_rotation.changes += 1
            else:
                state.unanswered = 1
                await self._turn(session)
                await let_pass_async(REMOTE_S + self._delay_s(self._time.now_s), "the servers decide")
                state.unanswered = 0
                mount_rotation.changed_elsewhere(DIRECTORY, overlaps=True)
                mount_rotation.count_remote_change(DIRECTORY, sent_s)
            self._changed_s.append(self._time.now_s)

    async def _turn(self, session: int) -> None:
        released: asyncio.Future[None] = asyncio.Future()
        if self._queues.defer_until_quantum(session, lambda: settle(released, None)):
            await released

    async def _answer(self, session: int, step: int) -> pb.Response:
        self.steps[step] += 1
        if step == pb.RotateLease.ENQUEUE:
            self._queues.enqueue(session, DIRECTORY, self._time.now_s)
        elif step == pb.RotateLease.GIVE_UP and self._queues.size(session):
            self._queues.pause(DIRECTORY, self._time.now_s)
        else:
            self._queues.leave(session, self._time.now_s)
        await self._turn(session)
        return pb.Response(rotation_size=self._queues.size(session))


def test_a_rotation_that_speeds_mounts_up_lasts_until_they_finish() -> None:
    job = Job(3, compute_s=0, seconds=5)
    assert job.speedup > 2
    assert (job.steps[pb.RotateLease.LEAVE], job.steps[pb.RotateLease.GIVE_UP]) == (3, 0)


@pytest.mark.full
@pytest.mark.parametrize("mounts", [2, 4])
def test_mounts_give_up_a_rotation_that_slows_them(mounts: int) -> None:
    job = Job(mounts, compute_s=0.02, seconds=30)
    assert job.steps[pb.RotateLease.GIVE_UP]
    assert job.speedup > 0.95


def test_one_server_stall_does_not_make_a_rotation_look_beneficial() -> None:
    assert Job(4, 0.02, seconds=30, delay_s=lambda now_s: 3 * (0.1 < now_s < 3)).speedup > 0.9


@pytest.mark.full
def test_a_rotation_is_reevaluated_after_slow_servers_recover(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rotations, "AGE_MAX_S", 5)
    assert Job(4, 0.02, seconds=40, delay_s=lambda now_s: 0.15 * (now_s < 5)).speedup > 0.85
