"""The resources that live as long as the server, and are shared by each leadership and the admin services."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from keelfs.core.lifecycle.clock import Cutoffs, cutoffs
from keelfs.metaserver.access.policy import Policy
from keelfs.metaserver.activity.totals import NodeTotals
from keelfs.metaserver.changelog.log import Changelog
from keelfs.metaserver.config import ServerConfig
from keelfs.metaserver.node_time import NodeTime
from keelfs.metaserver.pace import Pace
from keelfs.metaserver.replica.distances import Restart
from keelfs.metaserver.replica.replication import NodeReplicator
from keelfs.metaserver.replica.start_holds import Hold, StartHolds
from keelfs.metaserver.session.admin_calls import AdminCalls
from keelfs.metaserver.session.stalls import Stalls
from keelfs.metaserver.store.checkpointer import Checkpointer
from keelfs.metaserver.store.layered import LayeredStore
from keelfs.metaserver.store.prefetcher import Prefetcher
from keelfs.metaserver.vitals import Vitals
from keelfs.protos.latency import Durations
from keelfs.raft.membership import Member


@dataclass(frozen=True, slots=True)
class ServerResources:
    """Resources that outlive a leadership. `clock` returns monotonic seconds."""

    config: ServerConfig
    store: LayeredStore
    replicator: NodeReplicator
    pressure: Checkpointer
    prefetcher: Prefetcher
    clock: Callable[[], float]
    on_fatal: Callable[[BaseException], None]
    policy: Policy
    time: NodeTime
    starts: StartHolds
    on_damage: Callable[[], None] = lambda: None  # called when a read finds damage, which may be on this node only
    proxied_leader: Callable[[], str] = lambda: ""  # the leader's client address, if the other nodes may serve as proxies
    members: Callable[[], Sequence[Member]] = lambda: ()
    cluster_id: Callable[[], str] = lambda: ""
    changelog: Changelog | None = None
    syncs: Callable[[], Durations] = Durations  # the durations of log syncs since startup
    totals: NodeTotals = field(default_factory=NodeTotals)
    stalls: Stalls = field(default_factory=Stalls)
    vitals: Vitals = field(default_factory=Vitals)
    pace: Pace = field(default_factory=Pace)
    admin_calls: AdminCalls = field(default_factory=AdminCalls)
    restart: Restart = field(default_factory=Restart)

    def addresses(self) -> list[str]:
        """The client addresses of the cluster's nodes. Empty on a single server, whose address clients already know."""
        return [member.client for member in self.members() if member.peer]

    def last_record(self) -> int:
        """The index of the changelog's newest record."""
        return self.changelog.last.index if self.changelog is not None else 0

    def position(self) -> int:
        """Return the index of the changelog's newest record, for a mirror that will wait for that record.

        The changelog then sends the pending records to its readers without the usual batching delay.
        """
        return self.changelog.hurry() if self.changelog is not None else 0

    def cutoffs(self, volume: int) -> Cutoffs:
        """Return a volume's current cutoffs, against which policies compare the ages of files."""
        return cutoffs(self.store, volume, self.time.steady_ns(), self.time.wall_ns())

    def hold(self, volume: int) -> Hold:
        """Return what a volume keeps now, because the Raft group has started."""
        return self.starts.hold(volume, self.time.steady_ns())

    def own_admin(self) -> str:
        """The admin address of this node."""
        node = self.replicator.identity.node_id
        return next((member.admin for member in self.members() if member.incarnation == node), self.config.admin)

    def admins(self) -> str:
        """The nodes' admin addresses for other clusters, comma-separated."""
        return ",".join([member.admin for member in self.members() if member.admin])

    def clients(self) -> str:
        """The nodes' client addresses, to which other clusters refer their users."""
        return ",".join([member.client for member in self.members() if member.client])
