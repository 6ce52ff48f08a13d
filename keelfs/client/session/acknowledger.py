"""Acknowledges invalidations to the service, which holds back the answers to other mounts' changes until then.

The frames with invalidations are numbered. One number acknowledges all frames up to it, so a frame is reported when its own
invalidations and those of all earlier ones are in effect.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from functools import partial

from keelfs.base.tasks import BackgroundTasks
from keelfs.client.session.events import SessionEvents
from keelfs.client.session.sender import RequestSender
from keelfs.protos import meta_pb2 as pb


class Acknowledger:
    """For one stream."""

    def __init__(self, sender: RequestSender, events: SessionEvents) -> None:
        self._holds_until = 0  # the last notice that concerned a file without a hold
        self._sender = sender
        self._events = events
        self._pending: dict[int, bool] = {}  # notices in order, and whether they are in effect
        self._tasks = BackgroundTasks()

    def take(self, frame: pb.ServerFrame) -> None:
        """Acknowledge a frame, now or when its invalidations are in effect."""
        if any(self._events.holds_follow.ask(frame.notifications)):
            self._holds_until = frame.notice
        waits = [one for one in self._events.in_effect.ask(frame.notifications) if one is not None]
        self._pending[frame.notice] = not waits
        if not waits:
            self._report()
        else:
            waiting = waits[0] if len(waits) == 1 else _all(waits)
            self._tasks.add(asyncio.ensure_future(waiting)).add_done_callback(partial(self._finished, frame.notice))

    def close(self) -> None:
        """The stream has ended."""
        self._tasks.cancel()

    def _finished(self, notice: int, task: asyncio.Future[None]) -> None:
        if not task.cancelled():
            self._pending[notice] = True
            self._report()

    def _report(self) -> None:
        pending, acknowledged = self._pending, 0
        holds_follow = next(iter(pending)) <= self._holds_until
        while pending and pending[first := next(iter(pending))]:
            del pending[first]
            acknowledged = first
        if acknowledged:
            self._sender.write(pb.ClientFrame(acknowledged=acknowledged, holds_follow=holds_follow).SerializeToString())


async def _all(waits: list[Awaitable[None]]) -> None:
    """A bare `gather` does not count as cancelled after `cancel`, so its frame would be acknowledged."""
    await asyncio.gather(*waits)
