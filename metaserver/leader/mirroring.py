"""The leader's dealings with other clusters: its source, its mirrors, and the cluster that it has replaced."""

from __future__ import annotations

import asyncio
from typing import Final

from keelfs.core.cluster import mirror, succession
from keelfs.core.entry import Fence
from keelfs.metaserver.leader.tasks import LeaderTasks
from keelfs.metaserver.mirror import new_source
from keelfs.metaserver.mirror.follower import Follower
from keelfs.metaserver.mirror.forwarded_sessions import ForwardedSessions
from keelfs.metaserver.mirror.known_mirrors import Mirrors
from keelfs.metaserver.mirror.mirror_store import Copying
from keelfs.metaserver.mirror.other_cluster import OtherCluster
from keelfs.metaserver.mirror.progress_reports import Reports
from keelfs.metaserver.mirror.promotion import Predecessor, Siblings
from keelfs.metaserver.replica.writes import Writes
from keelfs.metaserver.resources import ServerResources
from keelfs.metaserver.session.sessions import Sessions

_MIRRORS_INTERVAL_S: Final = 1.0


class Mirroring:
    """A leader's ties to other clusters. `source`: what it mirrored when the leadership began; None if it is no mirror. Only a
    mirror has a `follower`, `reports` and `forwarded_sessions`. Only a promoted mirror has a `predecessor`."""

    def __init__(self, resources: ServerResources, source: mirror.Mirror | None, writes: Writes, sessions: Sessions) -> None:
        store, config = resources.store, resources.config
        self._resources = resources
        self.source: Final = source
        self.followed_by: Final = Mirrors(
            store, writes, resources.clock, resources.last_record, retention_s=config.mirror_retention_s
        )
        self.copying: Final = Copying(store, resources.replicator, config, resources.time.steady_ns)
        self.follower: Follower | None = None
        self.reports: Reports | None = None
        self.forwarded_sessions: ForwardedSessions | None = None
        self.predecessor: Predecessor | None = None
        if source is not None:
            self.follower = Follower(resources, self._follow_successor)
            self.reports = Reports(resources, source, self.follower)
            self.forwarded_sessions = self._make_forwarded_sessions(source, sessions, self.follower, self.reports)
        elif (turn := succession.predecessor(store)) is not None and turn.own == resources.cluster_id():
            self.predecessor = Predecessor(resources, turn)

    def start(self, tasks: LeaderTasks) -> None:
        if self.follower is not None:
            assert self.forwarded_sessions is not None
            assert self.reports is not None
            tasks.start("follower", self.follower.run)
            tasks.start("copying", self.copying.run)
            tasks.start("forwarded sessions", self.forwarded_sessions.run)
            tasks.start("reports to the source", self.reports.run)
        else:
            tasks.every(_MIRRORS_INTERVAL_S, "mirrors", self.followed_by.look)
        if self.predecessor is not None:
            tasks.start("predecessor", self.predecessor.run)
            tasks.start("other mirrors", Siblings(self._resources).run)

    async def close(self) -> None:
        if self.forwarded_sessions is not None:
            await self.forwarded_sessions.close()

    def _make_forwarded_sessions(
        self, source: mirror.Mirror, sessions: Sessions, follower: Follower, reports: Reports
    ) -> ForwardedSessions:
        """Build a mirror's forwarded sessions, whose changes go to the source itself. If records come through another mirror,
        contact with that one says nothing about the source, and the follower must not switch to the source's leader."""
        resources = self._resources
        if source.through:
            is_reachable, found = (lambda: not reports.trouble), (lambda _: None)
        else:
            is_reachable, found = (lambda: not follower.source_report.trouble), follower.prefer
        cluster = OtherCluster(source.source, resources.config.tls)
        return ForwardedSessions(resources.store, sessions, cluster, is_reachable, found, resources.clock)

    async def _follow_successor(self, proposing: asyncio.Lock, fence: Fence) -> bool:
        """Follow the source's successor. If the successor is this cluster, a promotion is in progress: do nothing."""
        if fence.cluster == self._resources.cluster_id():
            return False
        await new_source.turn(self._resources, proposing, fence.source)
        return True
