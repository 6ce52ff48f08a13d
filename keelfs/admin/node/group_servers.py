"""Lets the server of the first Raft group run the node's other groups: one thread for each (group_keeper.py).

Without additional groups, this only polls the empty catalog. A clean stop of the first group's server also stops the other
servers. If it fails or is killed, they keep running.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from typing import TYPE_CHECKING, Final

from keelfs.admin.node import group_directory
from keelfs.admin.node.node_settings import NodeSettings
from keelfs.base.errors import ClientError
from keelfs.base.log import get_logger
from keelfs.base.tasks import BackgroundTasks
from keelfs.core.cluster import catalog, mirror
from keelfs.core.cluster.catalog import FIRST
from keelfs.core.errors import CorruptState
from keelfs.metaserver.store.errors import StoreError
from keelfs.raft.errors import ReplicationError

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Sequence

    from keelfs.admin.node.group_keeper import ClusterLayout, GroupKeeper
    from keelfs.base.background import ReadyPipe
    from keelfs.metaserver.config import ServerConfig
    from keelfs.metaserver.server import Server

_log = get_logger(__name__)

_POLL_S: Final = 0.5
_CONFIRM_S: Final = 5.0
_READY_S: Final = 60.0  # report readiness by then, or systemd would stop the first group because another hangs


class GroupServers:
    """Runs a GroupKeeper for each Raft group. Implements group_keeper.FirstGroup.

    `arguments` and `metrics` are the arguments and the metrics address of this `keelfs server`. `ready` is notified once: when
    every group known at startup is serving or has failed to start, or after _READY_S.
    """

    layout: ClusterLayout
    _server: Server
    _loop: asyncio.AbstractEventLoop

    def __init__(self, config: ServerConfig, arguments: Sequence[str], metrics: str, ready: ReadyPipe) -> None:
        self.data = config.data_dir.absolute()
        self.settings = _settings(config)
        self._arguments = arguments
        self._metrics = metrics
        self._ready: ReadyPipe | None = ready
        self._keepers: dict[int, GroupKeeper] = {}
        self._ending = threading.Event()
        self._is_clean_stop = False

    @property
    def has_additional_groups(self) -> bool:
        """Whether the node has additional groups, or has been asked to create some."""
        return bool(group_directory.additional_groups(self.data) or group_directory.requested_count(self.data))

    def is_vote_missing(self) -> bool:
        """Return whether an additional group with a leader may lack this node's vote. Only valid inside `supervising`."""
        layout = self._layout()  # read it afresh, or a new voter would seem ready until the next poll
        return any(
            group not in self._keepers or self._keepers[group].is_vote_missing for group in layout.groups if layout.role(group)
        )

    @contextlib.asynccontextmanager
    async def supervising(self, server: Server) -> AsyncIterator[None]:
        """Keep the other groups running while `server` runs. Call `close` afterwards."""
        self._server, self._loop = server, asyncio.get_running_loop()
        async with BackgroundTasks() as tasks:
            tasks.start(self._watch())
            try:
                yield
                self._is_clean_stop = True
            finally:
                self._ending.set()
        self._interrupt()  # signal them now, so that all groups hand over leadership at the same time

    def close(self) -> None:
        """Wait until the other servers have exited, if this is a clean stop. Raises ClientError, OSError."""
        for keeper in self._keepers.values() if self._is_clean_stop else ():
            if keeper.process is not None:
                while keeper.is_alive():  # it may be starting a server
                    keeper.join(_POLL_S)
                    self._interrupt()
                keeper.process.stop()

    def _interrupt(self) -> None:
        for keeper in self._keepers.values():
            if keeper.process is not None:
                keeper.process.interrupt()

    async def _watch(self) -> None:
        # Start with the groups on disk, because the state lacks the newest groups until the first group has a leader again.
        numbers = set(group_directory.additional_groups(self.data))
        requested_count = group_directory.requested_count(self.data)
        logged_error = ""
        deadline_s = self._loop.time() + _READY_S
        while True:
            try:
                numbers |= {record.number for record in catalog.groups(self._server.store)}
                if numbers:
                    self.layout = self._layout()
                    for group in sorted(numbers - self._keepers.keys()):
                        self._keepers[group] = self._start_keeper(group)
                # A sole member is sure to become the leader, and will then create the groups.
                is_creating = bool(requested_count) and len(self._server.resources.members()) <= 1
                if requested_count and self._server.leader_state is not None:
                    await asyncio.to_thread(self._create, requested_count)
                    requested_count = 0
            except (ClientError, CorruptState, StoreError, OSError) as error:
                is_creating = False
                if str(error) != logged_error:
                    logged_error = str(error)
                    _log.error("the other Raft groups cannot be started", reason=logged_error)
            is_starting = is_creating or any(keeper.is_starting for keeper in self._keepers.values())
            if self._ready is not None and (not is_starting or self._loop.time() > deadline_s):
                self._ready.report_ready()
                self._ready = None
            await asyncio.sleep(_POLL_S)

    def _start_keeper(self, group: int) -> GroupKeeper:
        from keelfs.admin.node.group_keeper import GroupKeeper
        from keelfs.admin.node.group_process import GroupProcess, arguments_for

        process = None
        if group != FIRST:
            arguments = arguments_for(group, self.data, self.settings, self._metrics, self._arguments)
            process = GroupProcess(self.data, group, group_directory.settings(self.settings, group), arguments)
        keeper = GroupKeeper(self, group, process, self._ending)
        keeper.start()
        return keeper

    def _create(self, count: int) -> None:
        """Execute `cluster init --groups`."""
        from keelfs.admin.node import groups
        from keelfs.admin.node.group_keeper import client_of

        with contextlib.closing(client_of(self.settings, self.settings.admin_address)) as client:
            groups.add_up_to(client, count)
        group_directory.request_groups(self.data, 0)

    def _layout(self) -> ClusterLayout:
        from keelfs.admin.node.group_keeper import ClusterLayout

        resources = self._server.resources
        groups = {group.number: group for group in catalog.sound_groups(resources.store)}
        is_mirror = mirror.find(resources.store) is not None
        return ClusterLayout(groups, resources.members(), resources.replicator.identity.node_id, is_mirror)

    def confirmed(self) -> ClusterLayout:
        async def read() -> ClusterLayout:
            async with asyncio.timeout(_CONFIRM_S):
                await self._server.resources.replicator.read_barrier()
            return self._layout()

        try:
            if self._ending.is_set():
                raise TimeoutError
            return asyncio.run_coroutine_threadsafe(read(), self._loop).result(_CONFIRM_S)
        except (ReplicationError, TimeoutError) as error:
            raise ClientError("the first group has no leader that confirms the catalog") from error


def _settings(config: ServerConfig) -> NodeSettings:
    files = (config.tls.ca, config.tls.cert, config.tls.key) if config.tls is not None else ("", "", "")
    advertised = (config.advertise_client, config.advertise_admin, config.advertise_peer)
    return NodeSettings(
        config.name, config.listen, config.admin, config.peer_listen or "", *advertised, *files, config.insecure
    )
