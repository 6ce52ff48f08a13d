"""Connects the built-in controllers to the objects that they watch."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import TYPE_CHECKING

from keelfs.csi.api import CLAIM, CONFIG_MAP, PERSISTENT_VOLUME, SNAPSHOT, SNAPSHOT_CONTENT
from keelfs.csi.controller.builtin import binder, health
from keelfs.csi.controller.builtin.claims import volume_name
from keelfs.csi.controller.builtin.objects import is_ours
from keelfs.csi.controller.builtin.provisioner import ATTEMPT, Provisioner
from keelfs.csi.controller.builtin.resizer import Resizer
from keelfs.csi.controller.builtin.snapshotter import Snapshotter
from keelfs.csi.controller.builtin.work_queue import WorkQueue
from keelfs.csi.names import DRIVER
from keelfs.csi.watched import Watched, name_of

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from keelfs.csi.api import Api
    from keelfs.csi.controller.service import Controller


@dataclass(frozen=True, slots=True)
class Builtin:
    api: Api
    service: Controller
    bind_snapshots: bool
    check_s: float  # between two checks of all objects, and of the health of claims

    async def run(self) -> None:
        """Until it is cancelled."""
        api, service = self.api, self.service
        claims = Watched(api, CLAIM, volume_name)
        volumes = Watched(api, PERSISTENT_VOLUME, lambda one: name_of(one) if is_ours(one) else "")
        attempts = Watched(api, CONFIG_MAP, namespace=api.namespace, labels=ATTEMPT)
        contents = Watched(api, SNAPSHOT_CONTENT, lambda one: name_of(one) if one["spec"]["driver"] == DRIVER else "")
        watched = [claims, volumes, attempts, contents]
        queues = [
            _queue(Provisioner(api, service, claims, attempts, volumes).reconcile, claims, attempts, volumes),
            _queue(Resizer(api, service, claims).reconcile, claims),
            _queue(Snapshotter(api, service, contents).reconcile, contents),
        ]
        if self.bind_snapshots:
            watched.append(Watched(api, SNAPSHOT, binder.snapshot_key))
            queues += _binding(api, watched[-1], contents)
        async with asyncio.TaskGroup() as tasks:
            for work in (*(one.run() for one in watched), *(one.run() for one in queues)):
                tasks.create_task(work)
            while True:
                await asyncio.sleep(self.check_s)
                for one in watched:
                    one.resync()
                await health.check(api, claims.objects, volumes.objects)


def _queue(reconcile: Callable[[str], Awaitable[None]], *sources: Watched) -> WorkQueue:
    queue = WorkQueue(reconcile)
    for source in sources:
        source.listeners.append(queue.add)
    return queue


def _binding(api: Api, snapshots: Watched, contents: Watched) -> list[WorkQueue]:
    both = binder.Binder(api, snapshots, contents)
    binding, releasing = _queue(both.bind, snapshots), _queue(both.release, contents)
    contents.listeners.append(lambda _, content: binding.add(binder.key_of_owner(content)))
    snapshots.listeners.append(lambda _, snapshot: releasing.add(binder.content_name(snapshot)))
    return [binding, releasing]
