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
    """The group shares no node with this one, and the first group has not said yet where it is."""


class GroupCalls:
    """One leadership's calls to other Raft groups. Call `aclose` in any case."""

    def __init__(self, resources: ServerResources) -> None:
        self._resources = resources
        self.told: dict[int, admin_pb2.RaftGroup] = {}  # by the first group
        self._groups: dict[int, OtherCluster] = {}

    def learn(self, groups: Iterable[admin_pb2.RaftGroup]) -> None:
        """Take the first group's list, which has all nodes."""
        self.told = {one.number: one for one in groups}

    async def call(self, group: int, method: str, request: Any, timeout_s: float) -> Any:
        """Call a method of the Admin service. `timeout_s` is for each node. A call without an answer is repeated at the next
        node, so it must be idempotent. Raises CallFailed, UnknownGroup."""
        near = addresses.of_group(self._resources, group)
        nodes = dict.fromkeys(
            (*(near.admin if near.group == group else ()), *self.told.get(group, admin_pb2.RaftGroup()).admin)
        )
        if not nodes:
            raise UnknownGroup(f"the addresses of Raft group {group} are unknown, because the first group does not answer")
        if group not in self._groups:
            self._groups[group] = OtherCluster("", self._resources.config.tls, admin_pb2_grpc.AdminStub)
        self._groups[group].source = ",".join(nodes)
        return await self._groups[group].call(method, request, timeout_s)

    async def aclose(self) -> None:
        while self._groups:
            await self._groups.popitem()[1].aclose()
