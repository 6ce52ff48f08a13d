"""The tasks of one leadership."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from keelfs.base.log import get_logger
from keelfs.base.tasks import BackgroundTasks
from keelfs.core.errors import CorruptState

_log = get_logger(__name__)

_DAMAGE_RETRY_S: Final = 10.0


class LeaderTasks:
    """Runs and supervises the tasks of one leadership.

    A task that fails on damaged metadata is restarted after a pause, because the other volumes still need it. Any other
    exception goes to `on_fatal`.
    """

    def __init__(self, on_fatal: Callable[[BaseException], None]) -> None:
        self._on_fatal = on_fatal
        self._tasks = BackgroundTasks()

    def __len__(self) -> int:
        """The number of running tasks."""
        return len(self._tasks)

    def start(self, name: str, body: Callable[[], Awaitable[None]]) -> None:
        self._tasks.start(self._run(name, body), name)

    def every(self, interval_s: float, name: str, step: Callable[[], None]) -> None:
        """Call `step` after each interval."""

        async def repeat() -> None:
            while True:
                await asyncio.sleep(interval_s)
                step()

        self.start(name, repeat)

    def cancel(self) -> None:
        self._tasks.cancel()

    async def close(self) -> None:
        """Cancel the tasks, and wait until they have ended."""
        await self._tasks.close()

    async def _run(self, name: str, body: Callable[[], Awaitable[None]]) -> None:
        while True:
            try:
                return await body()
            except CorruptState as damage:
                _log.error("a task of the leader failed on damaged metadata; restarting it", task=name, damage=str(damage))
                await asyncio.sleep(_DAMAGE_RETRY_S)
            except Exception as error:
                return self._on_fatal(error)
