"""Everything that exists while this node is a proxy. It outlasts leaders, and may run beside this node's own leadership."""

from __future__ import annotations

from keelfs.core.cluster import mirror
from keelfs.core.entry import Item, ReceiveVolume, Result
from keelfs.metaserver.leader.serving_state import ServingState
from keelfs.metaserver.proxy.proxied_sessions import ProxiedSessions
from keelfs.metaserver.proxy.shared_leases import SharedLeases
from keelfs.metaserver.proxy.uplink import CurrentLink
from keelfs.metaserver.replica.observers import Handlers, Observer
from keelfs.metaserver.replica.writes import Writes
from keelfs.metaserver.resources import ServerResources
from keelfs.raft.api import ClusterControl


class ProxyState(ServingState):
    """`cluster` tells which node leads, and when it was last heard."""

    def __init__(self, resources: ServerResources, cluster: ClusterControl) -> None:
        super().__init__(resources, None)
        self._link = link = CurrentLink()
        tables = self.tables
        self._proxied = ProxiedSessions(
            resources, tables.shown, link, cluster, self.sessions, tables.interest, tables.acknowledgements, tables.open_files
        )
        self.streams = self._make_streams(SharedLeases(tables.shown, resources.store, link), None, self._proxied, None)

    def _make_writes(self, source: mirror.Mirror | None) -> Writes:
        return self._local_writes("this mount was started while the cluster had no leader, and can only read its snapshot")

    def owns_data(self) -> bool:
        return False

    @property
    def observers(self) -> tuple[Observer, ...]:
        return self.tables.permits, self.streams, self.tables.interest, self

    @property
    def handlers(self) -> Handlers:
        return {ReceiveVolume: self._on_received}

    def _on_received(self, _: Item, result: Result) -> None:
        """A volume that comes back may have got exclusive leases elsewhere, which have not ended the shared ones here."""
        if result.first and (uplink := self._link.get()) is not None:
            uplink.shared.clear()

    def begin(self) -> None:
        super().begin()
        self._tasks.start("link", self._proxied.run)
