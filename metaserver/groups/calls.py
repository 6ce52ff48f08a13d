"""Calls from this server to the leaders of the cluster's other Raft groups, on their admin ports."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from keelfs.metaserver.errors import MetaserverError
from keelfs.metaserver.groups import addresses
from keelfs.metaserver.mirror.other_cluster import OtherCluster
from keelfs.metaserver.resources import ServerResources
from keelfs.protos import admin_pb2, admin_pb2_grpc


class UnknownGroup(MetaserverError):
    """The group shares no node with this one, and the first group has not reported its addresses yet."""


class GroupCalls:
    """One leadership's calls to other Raft groups. Always call `aclose` when done."""

    def __init__(self, resources: ServerResources) -> None:
        self._resources = resources
        self.reported_groups: dict[int, admin_pb2.RaftGroup] = {}  # as last reported by the first group
        self._groups: dict[int, OtherCluster] = {}

    def learn(self, groups: Iterable[admin_pb2.RaftGroup]) -> None:
        """Store the first group's list of groups, which has the addresses of all their nodes."""
        self.reported_groups = {group.number: group for group in groups}

    async def call(self, group: int, method: str, request: Any, timeout_s: float) -> Any:
        """Call a method of the Admin service. `timeout_s` is for each node. A call without an answer is repeated at the next
        node, so it must be idempotent. Raises CallFailed, UnknownGroup."""
        derived = addresses.of_group(self._resources, group)
        shared_nodes = derived.admin if derived.group == group else ()
        reported_nodes = self.reported_groups.get(group, admin_pb2.RaftGroup()).admin
        nodes = dict.fromkeys((*shared_nodes, *reported_nodes))
        if not nodes:
            raise UnknownGroup(f"the addresses of Raft group {group} are unknown, because the first group does not answer")
        if group not in self._groups:
            self._groups[group] = OtherCluster("", self._resources.config.tls, admin_pb2_grpc.AdminStub)
        self._groups[group].source = ",".join(nodes)
        return await self._groups[group].call(method, request, timeout_s)

    async def aclose(self) -> None:
        while self._groups:
            await self._groups.popitem()[1].aclose()
