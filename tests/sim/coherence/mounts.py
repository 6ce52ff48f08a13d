"""The clients of a simulated cluster, and the calls that programs make on them."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import math
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Any

from keelfs.api.async_volume import AsyncVolume
from keelfs.base.errors import FsError
from keelfs.client.session.events import DORMANT
from tests.sim.coherence.hosts import Host, pause

#: The user and group ID of the current call.
CALLER = ContextVar("caller", default=0)


class Killed(Exception):
    """The mount has died, so the call may or may not take effect."""


class Mount:
    """One process of the Python API with exclusive leases. The process that replaces it gets a new `number`."""

    def __init__(self, host: Host, number: int, url: str, preferred_node: str) -> None:
        self.host, self.number = host, number
        self.volume = AsyncVolume(url, prefer_node=preferred_node, leases=True, cache_size=0, insecure=True)
        self.attaching = host.create_task(self._attach())
        self.may_conflict = False  # it has changed files that another mount has changed too
        self.has_rival = False  # another mount is trying to take its lock
        self.expiries = 0  # how often its session has expired
        self.died_s = math.inf
        self._calls: dict[asyncio.Task, asyncio.Future] = {}

    @property
    def is_proxied(self) -> bool:
        return self.volume._connection.current.meta.dialer.is_proxied

    @property
    def session(self) -> int:
        return self.volume._connection.current.meta.session_id

    @property
    def last_change(self) -> int:
        """The number of the newest change under a lease."""
        return self.volume._connection.current.meta.router.journal.last

    @property
    def has_unsent_changes(self) -> bool:
        return self.volume._connection.current.meta.router.journal.is_queueing

    def has_written_back(self, number: int) -> bool:
        return self.volume._connection.current.meta.router.journal.has_answers(number)

    async def _attach(self) -> None:
        while True:
            with contextlib.suppress(OSError):  # unlike a reconnect, the first attach gives up during an outage
                await self.volume.connect()
                break
            await pause(1)
        self.volume._connection.current.meta.events.reset.subscribe(self._count_expiry)

    def _count_expiry(self, reason: str) -> None:
        self.expiries += reason == DORMANT

    async def call(self, function: Callable[..., Awaitable[Any]], *arguments: Any, user: int = 0) -> Any:
        """Run `function(volume, *arguments)` on this mount's host, for a program on another host. Raises Killed."""

        async def run() -> Any:
            CALLER.set(user)
            await self.attaching
            return await function(self.volume, *arguments)

        if self.host.is_dead:
            raise Killed
        task = self.host.create_task(run())
        self._calls[task] = completion = asyncio.get_running_loop().create_future()
        task.add_done_callback(lambda _: self._calls.pop(task).set_result(None))
        await completion
        return task.result()

    async def sync(self) -> None:
        """Make all changes so far durable, like `sync MOUNTPOINT`."""
        while True:
            try:
                return await self.call(AsyncVolume.run, lambda client: client.files.syncfs())
            except FsError as error:
                # A late change that conflicts is set aside, and the next sync reports that. The other changes must be kept.
                if error.errno != errno.EIO or not (self.may_conflict or (self.has_rival and self.expiries)):
                    raise
                await pause(0.1)

    def kill(self, *, silently: bool = False) -> None:
        self.died_s = self.host.world.now
        self.host.kill(silently=silently)
        for completion in self._calls.values():
            completion.set_exception(Killed())
