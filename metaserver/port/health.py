"""What health checks are told: that a node serves clients, and that it can be administered.

"" is SERVING only at the leader. Meta and Admin are SERVING on every node that knows a leader
and whose state is nearly as new as the log that it knows of.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any, Final

from grpc_health.v1 import health, health_pb2

from keelfs.metaserver.port.ports import ADMIN_SERVICE, META_SERVICE
from keelfs.raft.api import ReplicatorStatus

INTERVAL_S: Final = 0.25
#: Entries that a state may be behind: a second or two of load.
LAG_MAX: Final = 10_000

_SERVING: Final = health_pb2.HealthCheckResponse.SERVING
_NOT_SERVING: Final = health_pb2.HealthCheckResponse.NOT_SERVING


def is_close(status: ReplicatorStatus) -> bool:
    """Whether the node takes part in the cluster: there is a leader, and its state is nearly up to date with the log."""
    return status.leader is not None and status.index_committed - status.index_applied <= LAG_MAX


def can_vote(status: ReplicatorStatus) -> bool:
    """Whether the node counts for the majority now, so that another one may be stopped."""
    return is_close(status) and status.role in ("leader", "follower")


class _Answers(health.aio.HealthServicer):  # type: ignore[misc]
    """The library's Watch writes under a lock that `set` needs. So one client that does not read would freeze the answers."""

    def __init__(self) -> None:
        super().__init__()
        self._changed = asyncio.Event()

    def wake_watchers(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()

    async def Watch(self, request: health_pb2.HealthCheckRequest, context: Any) -> AsyncIterator[Any]:
        sent = None
        while True:
            status = self._server_status.get(request.service, health_pb2.HealthCheckResponse.SERVICE_UNKNOWN)
            if status == sent:
                await self._changed.wait()
            else:
                yield health_pb2.HealthCheckResponse(status=(sent := status))


class HealthService:
    """The answers of the health service. They are NOT_SERVING until `tell` changes them."""

    def __init__(self) -> None:
        self.answers = _Answers()
        self._told: tuple[bool, bool] | None = None

    async def tell(self, *, clients: bool, admin: bool) -> None:
        """Set whether clients are served and whether the node can be administered."""
        if self._told == (clients, admin):
            return
        self._told = (clients, admin)
        for service, serving in (("", clients), (META_SERVICE, admin), (ADMIN_SERVICE, admin)):
            await self.answers.set(service, _SERVING if serving else _NOT_SERVING)
        self.answers.wake_watchers()

    async def stop(self) -> None:
        """Answer NOT_SERVING from now on, whatever `tell` says."""
        await self.answers.enter_graceful_shutdown()
        self.answers.wake_watchers()
