"""Elects one of several controllers, with a Lease. Clocks need not agree: a candidate times how long the Lease stays unchanged.

The election avoids double work. Safety does not depend on it, because every operation can run twice at the same time.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any

from keelfs.base.log import get_logger
from keelfs.csi.api import LEASE, Api, ApiError, Json, timestamp

_log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class Election:
    api: Api
    name: str  # of the Lease
    identity: str  # a process that restarts with the same one leads again at once
    term_s: float = 15.0

    async def lead(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run `work` whenever this process leads, until this is cancelled."""
        while True:
            lease = await self._campaign()
            _log.info("this controller leads", identity=self.identity)
            try:
                async with asyncio.TaskGroup() as tasks:
                    working = tasks.create_task(work())
                    await self._keep(lease)
                    working.cancel()
                _log.warning("this controller no longer leads", identity=self.identity)
            except asyncio.CancelledError:
                await self._resign()
                raise

    async def _campaign(self) -> Json:
        clock, seen, since_s = asyncio.get_running_loop().time, "", 0.0
        while True:
            try:
                lease = await self.api.get(LEASE, self.name, self.api.namespace)
                if lease is None:
                    metadata = {"name": self.name, "namespace": self.api.namespace}
                    return await self.api.create(LEASE, {"metadata": metadata, "spec": self._held()})
                if lease["metadata"]["resourceVersion"] != seen:
                    seen, since_s = lease["metadata"]["resourceVersion"], clock()
                if _holder(lease) in ("", self.identity) or clock() > since_s + self.term_s:
                    return await self.api.replace(LEASE, lease | {"spec": self._held()})
            except ApiError as error:
                _log.warning("cannot take part in the election", why=str(error))
            await asyncio.sleep(self.term_s / 5)

    async def _keep(self, lease: Json) -> None:
        """Returns when a renewal has failed, before the term ends."""
        clock = asyncio.get_running_loop().time
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self.term_s * 0.8) as term:
                while True:
                    await asyncio.sleep(self.term_s / 5)
                    asked_s = clock()
                    with contextlib.suppress(ApiError):
                        lease = await self.api.replace(LEASE, lease | {"spec": self._held()})
                        term.reschedule(asked_s + self.term_s * 0.8)

    async def _resign(self) -> None:
        with contextlib.suppress(ApiError, TimeoutError):
            async with asyncio.timeout(self.term_s / 5):
                lease = await self.api.get(LEASE, self.name, self.api.namespace)
                if lease is not None and _holder(lease) == self.identity:
                    await self.api.replace(LEASE, lease | {"spec": {}})

    def _held(self) -> Json:
        now_s = time.time()
        renewed = f"{timestamp(now_s).removesuffix('Z')}.{int(now_s % 1 * 1e6):06}Z"
        return {"holderIdentity": self.identity, "leaseDurationSeconds": max(1, round(self.term_s)), "renewTime": renewed}


def _holder(lease: Json) -> str:
    return str(lease.get("spec", {}).get("holderIdentity", ""))
