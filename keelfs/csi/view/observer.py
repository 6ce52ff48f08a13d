"""Watches the Kubernetes cluster for the dashboard, with a load that is independent of the number of visitors.

The first visit starts one list and one watch for each of seven resource kinds. They stop a few minutes after the last visit.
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
# A survey of the cluster (survey.py) is cached for this multiple of the time that it took. This bounds the share of time spent
# on surveys.
_FRESH_FACTOR: Final = 20
_LISTING_S: Final = 10.0  # how long after the informers start a visit still waits for their first lists
_IDLE_CHECK_S: Final = 1.0


class KubernetesObserver:
    """Watches Kubernetes objects. It must be used from a single event loop.

    `namespace` is the driver's namespace. `clock` returns seconds since the epoch.
    """

    def __init__(self, api: Api, namespace: str, clock: Callable[[], float] = time.time) -> None:
        self.namespace: Final = namespace
        self._api = api
        self._clock = clock
        self._informers: dict[str, Informer[Any]] = {}  # by field of ClusterRecords
        self._following = BackgroundTasks()
        self._visited_s = 0.0
        self._listed_by_s = 0.0  # on the loop's clock
        self._surveys: dict[frozenset[records.Limit], tuple[Survey, float]] = {}  # each with its expiry time

    @property
    def error(self) -> str:
        return next((informer.error for informer in self._informers.values() if informer.error), "")

    async def wake(self, timeout_s: float = _LISTING_S) -> None:
        """Start the watches if necessary, and wait for their first lists. Call this at the start of each visit.

        Raises ClientError if the lists are not complete within `timeout_s`.
        """
        now_s = asyncio.get_running_loop().time()
        self._visited_s = self._clock()
        if not self._following.is_busy:
            self._informers = self._new_informers()
            self._following.start(self._follow())
            self._listed_by_s = now_s + _LISTING_S
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout_at(min(self._listed_by_s, now_s + timeout_s)):
                for informer in self._informers.values():
                    if not informer.is_listed:
                        await informer.changed.wait()
        if not all(informer.is_listed for informer in self._informers.values()):
            raise ClientError(self.error or "the lists of Kubernetes are still loading", exit_code=ExitCode.UNAVAILABLE)

    def survey(self, limits: frozenset[records.Limit]) -> Survey:
        now_s = self._clock()
        self._surveys = {key: cached for key, cached in self._surveys.items() if now_s < cached[1]}
        if limits not in self._surveys:
            cluster_records = ClusterRecords(**{name: informer.by_uid.values() for name, informer in self._informers.items()})
            survey = Survey(cluster_records, limits, self.namespace, now_s)
            self._surveys[limits] = survey, now_s + max(FRESH_S, _FRESH_FACTOR * (self._clock() - now_s))
        return self._surveys[limits][0]

    def _new_informers(self) -> dict[str, Informer[Any]]:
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
            tasks = [group.create_task(informer.run()) for informer in self._informers.values()]
            while self._clock() < self._visited_s + IDLE_S:  # noqa: ASYNC110  # the clock is a parameter
                await asyncio.sleep(_IDLE_CHECK_S)
            for task in tasks:
                task.cancel()
