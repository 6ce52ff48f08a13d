"""Polls a cluster for its health, activity and mounts, across changes of leader."""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import asdict
from typing import Any, Final, NamedTuple

from keelfs.admin.node import cluster_view
from keelfs.admin.node.cluster_view import ClusterView
from keelfs.admin.node.group_activity import Leaders
from keelfs.admin.node.health import judge
from keelfs.base.console import fields_of
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.protos import activity_pb2, admin_pb2
from keelfs.rpc.admin_client import AdminClient, client_for

_LEADER_TIMEOUT_S: Final = 10.0
_ELECTION_S: Final = 1.0  # a longer wait would leave an outdated view on the screen


class Reading(NamedTuple):
    """One poll of the cluster. `view` is None if no node answers. If `error` is set, `overview` and `mounts` are empty."""

    time_s: float
    view: ClusterView | None
    overview: activity_pb2.OverviewReply
    mounts: activity_pb2.MountsReply
    error: ClientError | None = None
    missing: tuple[str, ...] = ()  # a message for each Raft group that has a leader but did not answer


class ClusterPoller:
    """Polls a cluster at the admin `addresses`, and keeps its connections open until `close`.

    `target` selects the TLS settings, as in `client_for`. An empty `volume` means all volumes.
    """

    def __init__(self, addresses: Sequence[str], target: str, volume: str) -> None:
        self._addresses = list(addresses)
        self._target = target
        self._volume = volume
        self._groups: Sequence[admin_pb2.RaftGroup] = ()
        self._clients: dict[tuple[tuple[str, ...], float], AdminClient] = {}

    def close(self) -> None:
        for client in list(self._clients.values()):  # a copy, because a poll in progress may add clients
            client.close()

    def _client(self, addresses: tuple[str, ...], timeout_s: float) -> AdminClient:
        if (addresses, timeout_s) not in self._clients:
            self._clients[addresses, timeout_s] = client = client_for(addresses, timeout_s, target=self._target)
            client.election_s = _ELECTION_S
        return self._clients[addresses, timeout_s]

    def _node(self, address: str) -> nullcontext[AdminClient]:
        return nullcontext(self._client((address,), cluster_view.DEADLINE_S))

    def read(self, sort: str, limit: int) -> Reading:
        view = None
        try:
            view = cluster_view.query_all_groups(self._addresses, self._node, self._groups)
            self._addresses = list(dict.fromkeys([*self._addresses, *(node.admin for node in view.nodes)]))
            self._groups = view.listed
            if not any(group.leader for group in view.groups):
                raise ClientError("only a leader knows the activity, and there is none now", exit_code=ExitCode.UNAVAILABLE)
            request = activity_pb2.MountsRequest(volume=self._volume, sort=sort, limit=limit)
            if view.others and not self._volume:
                groups = Leaders(
                    view.with_leaders, lambda addresses: nullcontext(self._client(tuple(addresses), _LEADER_TIMEOUT_S))
                )
                overview, mounts = groups.overview(), groups.mounts(request)
                return Reading(time.time(), view, overview.value, mounts.value, None, tuple(overview.notes() or mounts.notes()))
            # Any leader will do, because it refers the call to the volume's Raft group.
            leaders = [group.leader_first[0] for group in view.groups if group.leader]
            leader = self._client(tuple(leaders), _LEADER_TIMEOUT_S)
            return Reading(time.time(), view, leader.overview(self._volume), leader.mounts(request))
        except ClientError as error:
            return Reading(time.time(), view, activity_pb2.OverviewReply(), activity_pb2.MountsReply(), error)


def describe(reading: Reading) -> dict[str, Any]:
    """Return a complete reading as JSON (schema in docs/reference/json.md)."""
    assert reading.view is not None
    verdict = judge(reading.view)
    health = {"health": verdict.level.value, "leader": reading.view.leader, "problems": [*map(asdict, verdict.problems)]}
    overview = fields_of(reading.overview, "counts")  # omit the raw counts, which only serve to merge rates
    if not overview["groups"]:
        del overview["groups"]
    return health | overview | {"mounts": [fields_of(mount, "counts") for mount in reading.mounts.mounts]}
