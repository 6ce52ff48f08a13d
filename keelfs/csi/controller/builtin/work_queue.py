"""Runs a function for each key whose objects have changed: never twice at a time for one key, and again after a failure."""

from __future__ import annotations

import asyncio
import weakref
from collections.abc import Awaitable, Callable
from typing import Final

from keelfs.base.errors import ClientError
from keelfs.base.log import get_logger
from keelfs.base.retry import Backoff, RetryPolicy
from keelfs.csi.api import Json
from keelfs.csi.controller.builtin.objects import at

WORKERS: Final = 32
_SHARE: Final = 8  # of one namespace, whose clones or dead servers must not hold up the others
RETRY: Final = RetryPolicy(1.0, 60.0)

_log = get_logger(__name__)


class WorkQueue:
    def __init__(self, reconcile: Callable[[str], Awaitable[None]], retry: RetryPolicy = RETRY) -> None:
        self._reconcile = reconcile
        self._retry = retry
        self._ready: asyncio.Queue[tuple[str, str]] = asyncio.Queue()
        self._changed: dict[str, asyncio.Event] = {}  # of the keys that are queued, running or waiting after a failure
        self._workers = asyncio.Semaphore(WORKERS)
        self._shares: weakref.WeakValueDictionary[str, asyncio.Semaphore] = weakref.WeakValueDictionary()

    def add(self, key: str, one: Json | None = None) -> None:
        """A change shortens the wait after a failure."""
        if key in self._changed:
            self._changed[key].set()
        else:
            self._changed[key] = asyncio.Event()
            self._ready.put_nowait((key, _namespace_of(one)))

    async def run(self) -> None:
        """Until it is cancelled."""
        async with asyncio.TaskGroup() as tasks:
            while True:
                tasks.create_task(self._settle(*await self._ready.get()))

    async def _settle(self, key: str, namespace: str) -> None:
        changed, backoff = self._changed[key], Backoff(self._retry)
        share = self._shares.setdefault(namespace, asyncio.Semaphore(_SHARE))
        while True:
            async with share, self._workers:
                changed.clear()
                is_done = await self._attempt(key)
            if is_done and not changed.is_set():
                del self._changed[key]
                return
            if not is_done:
                await asyncio.sleep(self._retry.first_s)  # even after a change: the attempt itself may have made it
                try:
                    async with asyncio.timeout(backoff.next() - self._retry.first_s):
                        await changed.wait()
                except TimeoutError:
                    pass

    async def _attempt(self, key: str) -> bool:
        try:
            await self._reconcile(key)
        except ClientError as error:
            _log.warning("will try again", object=key, why=str(error))
        except Exception:  # one odd object must not stop the others
            _log.exception("will try again after an unexpected failure", object=key)
        else:
            return True
        return False


def _namespace_of(one: Json | None) -> str:
    """Of the object, or of the claim or VolumeSnapshot that it belongs to."""
    owner = at(one, "spec", "claimRef") or at(one, "spec", "volumeSnapshotRef") or at(one, "metadata")
    return at(owner, "namespace") or ""
