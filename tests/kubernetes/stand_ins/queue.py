"""The work queue of a Kubernetes controller: first in, first out, whatever the namespace."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

from keelfs.base.errors import ClientError
from keelfs.csi.api import Api, Json, ResourceKind
from keelfs.csi.informer import Informer


class Postponed(ClientError):
    """The work is tried again later, and no event says so."""


@dataclass(frozen=True)
class Duty:
    kind: ResourceKind
    is_due: Callable[[Json], Any]
    act: Callable[[Json], Awaitable[None]]  # raises ClientError to be called again
    failure: str  # the reason of the event then
    #: Only a change of this value queues an object at once.
    watched: Callable[[Json], Any] = lambda one: one["metadata"]["resourceVersion"]


class Queue:
    def __init__(self, api: Api, duty: Duty, retry_max_s: float) -> None:
        self._api, self._duty, self._retry_max_s = api, duty, retry_max_s
        self._ready: asyncio.Queue[tuple[str, str]] = asyncio.Queue()
        self._changed: set[tuple[str, str]] = set()
        self._running: set[tuple[str, str]] = set()
        self._failures: Counter[tuple[str, str]] = Counter()
        self._seen: dict[str, Any] = {}  # by uid

    async def run(self, workers: int) -> None:
        await asyncio.gather(Informer(self._api, self._duty.kind, self._see).run(), *(self._work() for _ in range(workers)))

    def _see(self, one: Json) -> None:
        uid, watched = one["metadata"]["uid"], self._duty.watched(one)
        if self._duty.is_due(one) and self._seen.get(uid) != watched:
            self._seen[uid] = watched
            self._add((one["metadata"]["name"], one["metadata"].get("namespace", "")))

    def _add(self, key: tuple[str, str]) -> None:
        if key not in self._changed and key not in self._running:
            self._ready.put_nowait(key)
        self._changed.add(key)

    async def _work(self) -> None:
        while True:
            key, one = await self._ready.get(), None
            self._changed.remove(key)
            self._running.add(key)
            try:
                if (one := await self._api.get(self._duty.kind, *key)) and self._duty.is_due(one):
                    await self._duty.act(one)
                del self._failures[key]
            except ClientError as error:
                print(self._duty.failure, key, error, flush=True)
                asyncio.get_running_loop().call_later(min(2 ** self._failures[key], self._retry_max_s), self._add, key)
                self._failures[key] += 1
                if one and not isinstance(error, Postponed):
                    await self._api.event(one, self._duty.failure, str(error), warning=True)
            self._running.remove(key)
            if key in self._changed:
                self._ready.put_nowait(key)
