"""Follows the Kubernetes cluster for the dashboard, at a load that does not depend on its visitors.

The first visit starts one list and one watch for each of seven kinds. They end some minutes after the last visit.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable
from typing import Any, Final

from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.tasks import BackgroundTasks
from keelfs.csi import api as kinds
from keelfs.csi.api import Api
from keelfs.csi.informer import Informer
from keelfs.csi.view import records
from keelfs.csi.view.survey import ClusterRecords, Survey

IDLE_S: Final = 600.0
FRESH_S: Final = 2.0
_FRESH_FACTOR: Final = 20  # times the duration of a survey, so that surveys take little of the dashboard's time
_LISTING_S: Final = 10.0  # for how long after their start visits wait for the first lists
_IDLE_CHECK_S: Final = 1.0


class KubernetesObserver:
    """Follows the objects in Kubernetes, on one event loop. `namespace`: of the driver. `clock`: seconds since the epoch."""

    def __init__(self, api: Api, namespace: str, clock: Callable[[], float] = time.time) -> None:
        self.namespace: Final = namespace
        self._api = api
        self._clock = clock
        self._followed: dict[str, Informer[Any]] = {}  # by field of ClusterRecords
        self._following = BackgroundTasks()
        self._visited_s = 0.0
        self._listed_by_s = 0.0  # on the loop's clock
        self._surveys: dict[frozenset[records.Limit], tuple[Survey, float]] = {}  # with the end of their freshness

    @property
    def trouble(self) -> str:
        return next((one.trouble for one in self._followed.values() if one.trouble), "")

    async def wake(self, patience_s: float = _LISTING_S) -> None:
        """Call this first in each visit. Raises ClientError if not everything is listed within `patience_s`."""
        now_s = asyncio.get_running_loop().time()
        self._visited_s = self._clock()
        if not self._following.is_busy:
            self._followed = self._everything()
            self._following.start(self._follow())
            self._listed_by_s = now_s + _LISTING_S
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout_at(min(self._listed_by_s, now_s + patience_s)):
                for one in self._followed.values():
                    if not one.is_listed:
                        await one.changed.wait()
        if not all(one.is_listed for one in self._followed.values()):
            raise ClientError(self.trouble or "the lists of Kubernetes are still loading", exit_code=ExitCode.UNAVAILABLE)

    def survey(self, limits: frozenset[records.Limit]) -> Survey:
        now_s = self._clock()
        self._surveys = {key: kept for key, kept in self._surveys.items() if now_s < kept[1]}
        if limits not in self._surveys:
            found = ClusterRecords(**{name: one.by_uid.values() for name, one in self._followed.items()})
            made = Survey(found, limits, self.namespace, now_s)
            self._surveys[limits] = made, now_s + max(FRESH_S, _FRESH_FACTOR * (self._clock() - now_s))
        return self._surveys[limits][0]

    def _everything(self) -> dict[str, Informer[Any]]:
        api = self._api
        return {
            "pods": Informer(api, kinds.POD, records.Pod.of, fields="status.phase!=Succeeded"),
            "claims": Informer(api, kinds.CLAIM, records.Claim.of),
            "volumes": Informer(api, kinds.PERSISTENT_VOLUME, records.PersistentVolume.of),
            "classes": Informer(api, kinds.STORAGE_CLASS, records.StorageClass.of),
            "nodes": Informer(api, kinds.NODE, records.Node.of),
            "with_driver": Informer(api, kinds.CSI_NODE, records.node_with_driver),
            "events": Informer(api, kinds.EVENT, records.WarningEvent.of, fields="type=Warning"),
        }

    async def _follow(self) -> None:
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(one.run()) for one in self._followed.values()]
            while self._clock() < self._visited_s + IDLE_S:  # noqa: ASYNC110  # the clock is a parameter
                await asyncio.sleep(_IDLE_CHECK_S)
            for task in tasks:
                task.cancel()
