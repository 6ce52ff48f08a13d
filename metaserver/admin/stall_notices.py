"""Notifies the other nodes, through their admin ports, of requests that have stalled this node (session/stalls.py)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Final

from keelfs.base.log import get_logger
from keelfs.metaserver.config import ServerConfig
from keelfs.metaserver.mirror.other_cluster import CallFailed, connected
from keelfs.metaserver.session.stalls import Stalls
from keelfs.protos import admin_pb2, admin_pb2_grpc
from keelfs.raft.membership import Member

_log = get_logger(__name__)

_TRIES: Final = 5
_CALL_S: Final = 2.0


async def run(stalls: Stalls, config: ServerConfig, members: Callable[[], Sequence[Member]]) -> None:
    """Send notices until cancelled."""
    async with asyncio.TaskGroup() as tasks:
        while True:
            stall = await stalls.to_report.get()
            for member in members():
                if member.admin and member.name != config.name:
                    tasks.create_task(_notify(config, member, stall))


async def _notify(config: ServerConfig, member: Member, stall: admin_pb2.Stall) -> None:
    for attempt in range(_TRIES):
        await asyncio.sleep(attempt)
        try:
            async with connected(member.admin, config.tls) as channel:
                await admin_pb2_grpc.AdminStub(channel).NoteStall(stall, timeout=_CALL_S)
        except CallFailed as error:
            reason = str(error)
        else:
            return
    _log.warning("a node could not be notified of a stall", node=member.name, why=reason)
