"""Acknowledges invalidations to the service, which holds back the answers to other mounts' changes until then.

Each frame with invalidations has a number, its *notice*. Acknowledgements are cumulative, so a frame is acknowledged only when
its own invalidations and those of all earlier frames are in effect.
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
    """Acknowledges the invalidations of one stream."""

    def __init__(self, sender: RequestSender, events: SessionEvents) -> None:
        self._holds_until = 0  # the last notice that invalidated a file whose open the service does not know of yet
        self._sender = sender
        self._events = events
        self._pending: dict[int, bool] = {}  # notices in order, and whether they are in effect
        self._tasks = BackgroundTasks()

    def take(self, frame: pb.ServerFrame) -> None:
        """Acknowledge a frame, now or when its invalidations are in effect."""
        # The service does not know of a cached open, so it could free a removed file that is open here (invariant L6). To
        # prevent that, the acknowledgement announces with `holds_follow` that an Open request follows.
        if any(self._events.holds_follow.ask(frame.notifications)):
            self._holds_until = frame.notice
        # Wait until the kernel has dropped the old state too. Otherwise the other mount's change could return while programs
        # here still see that state.
        waits = [wait for wait in self._events.in_effect.ask(frame.notifications) if wait is not None]
        self._pending[frame.notice] = not waits
        if not waits:
            self._report()
        else:
            waiting = waits[0] if len(waits) == 1 else _wait_for_all(waits)
            self._tasks.add(asyncio.ensure_future(waiting)).add_done_callback(partial(self._finished, frame.notice))

    def close(self) -> None:
        """Cancel the pending acknowledgements of a stream that has ended."""
        self._tasks.cancel()

    def _finished(self, notice: int, task: asyncio.Future[None]) -> None:
        if not task.cancelled():
            self._pending[notice] = True
            self._report()

    def _report(self) -> None:
        pending, acknowledged = self._pending, 0
        holds_follow = next(iter(pending)) <= self._holds_until
        # Stop at the first frame that is not in effect, because a later notice would acknowledge that frame too.
        while pending and pending[first := next(iter(pending))]:
            del pending[first]
            acknowledged = first
        if acknowledged:
            self._sender.write(pb.ClientFrame(acknowledged=acknowledged, holds_follow=holds_follow).SerializeToString())


async def _wait_for_all(waits: list[Awaitable[None]]) -> None:
    """Wait for all awaitables.

    This wrapper is needed because a cancelled `gather` future does not report `cancelled()`. `_finished` would then acknowledge
    a frame whose invalidations are not in effect.
    """
    await asyncio.gather(*waits)
