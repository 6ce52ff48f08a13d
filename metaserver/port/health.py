"""The gRPC health service, which reports whether a node serves clients and whether it can be administered.

The service "" is SERVING only on the leader. Meta and Admin are SERVING on every node that knows a leader and keeps up
with its log (pace.py).
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any, Final

from grpc_health.v1 import health, health_pb2

from keelfs.metaserver.pace import Pace
from keelfs.metaserver.port.ports import ADMIN_SERVICE, META_SERVICE
from keelfs.raft.api import ReplicatorStatus

INTERVAL_S: Final = 0.25

_SERVING: Final = health_pb2.HealthCheckResponse.SERVING
_NOT_SERVING: Final = health_pb2.HealthCheckResponse.NOT_SERVING


def is_caught_up(status: ReplicatorStatus, pace: Pace) -> bool:
    """Whether the node takes part in the cluster: there is a leader, and its state is nearly up to date with the log."""
    return status.leader is not None and pace.keeps_up


def can_vote(status: ReplicatorStatus, pace: Pace) -> bool:
    """Whether the node counts for the majority now, so that another one may be stopped."""
    return is_caught_up(status, pace) and status.role in ("leader", "follower")


class _HealthServicer(health.aio.HealthServicer):  # type: ignore[misc]
    """A health servicer with a lock-free Watch.

    The library's Watch writes under a lock that `set` needs, so one client that does not read would block all updates.
    """

    def __init__(self) -> None:
        super().__init__()
        self._changed = asyncio.Event()

    def wake_watchers(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()

    async def Watch(self, request: health_pb2.HealthCheckRequest, context: Any) -> AsyncIterator[Any]:
        last_status = None
        while True:
            status = self._server_status.get(request.service, health_pb2.HealthCheckResponse.SERVICE_UNKNOWN)
            if status == last_status:
                await self._changed.wait()
            else:
                last_status = status
                yield health_pb2.HealthCheckResponse(status=status)


class HealthService:
    """The answers of the health service. They are NOT_SERVING until `set_status` changes them."""

    def __init__(self) -> None:
        self.answers = _HealthServicer()
        self._current: tuple[bool, bool] | None = None

    async def set_status(self, *, clients: bool, admin: bool) -> None:
        """Set whether clients are served and whether the node can be administered."""
        if self._current == (clients, admin):
            return
        self._current = (clients, admin)
        for service, serving in (("", clients), (META_SERVICE, admin), (ADMIN_SERVICE, admin)):
            await self.answers.set(service, _SERVING if serving else _NOT_SERVING)
        self.answers.wake_watchers()

    async def stop(self) -> None:
        """Answer NOT_SERVING from now on, ignoring later calls of `set_status`."""
        await self.answers.enter_graceful_shutdown()
        self.answers.wake_watchers()
