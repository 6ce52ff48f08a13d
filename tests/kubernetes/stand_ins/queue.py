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
    """Raised to retry the work later without recording an event."""


@dataclass(frozen=True)
class Duty:
    """One control loop: it calls `act` for each object of `kind` for which `is_due` is true."""

    kind: ResourceKind
    is_due: Callable[[Json], Any]
    act: Callable[[Json], Awaitable[None]]  # raises ClientError to be called again
    failure: str  # the `reason` field of the Kubernetes event that reports a ClientError from `act`
    #: An object is queued immediately only if the value of this function changes.
    watched: Callable[[Json], Any] = lambda resource: resource["metadata"]["resourceVersion"]


class Queue:
    def __init__(self, api: Api, duty: Duty, retry_max_s: float) -> None:
        self._api, self._duty, self._retry_max_s = api, duty, retry_max_s
        self._ready: asyncio.Queue[tuple[str, str]] = asyncio.Queue()
        self._changed: set[tuple[str, str]] = set()
        self._running: set[tuple[str, str]] = set()
        self._failures: Counter[tuple[str, str]] = Counter()
        self._last_watched: dict[str, Any] = {}  # by uid

    async def run(self, workers: int) -> None:
        await asyncio.gather(
            Informer(self._api, self._duty.kind, self._on_change).run(), *(self._work() for _ in range(workers))
        )

    def _on_change(self, resource: Json) -> None:
        uid, watched = resource["metadata"]["uid"], self._duty.watched(resource)
        if self._duty.is_due(resource) and self._last_watched.get(uid) != watched:
            self._last_watched[uid] = watched
            self._add((resource["metadata"]["name"], resource["metadata"].get("namespace", "")))

    def _add(self, key: tuple[str, str]) -> None:
        if key not in self._changed and key not in self._running:
            self._ready.put_nowait(key)
        self._changed.add(key)

    async def _work(self) -> None:
        while True:
            key, resource = await self._ready.get(), None
            self._changed.remove(key)
            self._running.add(key)
            try:
                if (resource := await self._api.get(self._duty.kind, *key)) and self._duty.is_due(resource):
                    await self._duty.act(resource)
                del self._failures[key]
            except ClientError as error:
                print(self._duty.failure, key, error, flush=True)
                asyncio.get_running_loop().call_later(min(2 ** self._failures[key], self._retry_max_s), self._add, key)
                self._failures[key] += 1
                if resource and not isinstance(error, Postponed):
                    await self._api.event(resource, self._duty.failure, str(error), warning=True)
            self._running.remove(key)
            if key in self._changed:
                self._ready.put_nowait(key)
