"""All queries that pages send to the cluster. Each answer has a bounded size."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any, Concatenate, Final

from keelfs.admin.node import cluster_view
from keelfs.admin.node.all_groups import Gathered
from keelfs.admin.node.group_activity import Leaders
from keelfs.admin.volume import trash_view
from keelfs.base.errors import ClientError
from keelfs.core.access import grant
from keelfs.dashboard import change_search, snapshots, usage
from keelfs.dashboard.answers import Question, is_refusal
from keelfs.dashboard.clients import VisitorAccess
from keelfs.protos import activity_pb2, admin_pb2
from keelfs.rpc.admin_client import AdminClient

TILES_MAX: Final = 100
QUOTAS_MAX: Final = 2000


def _of_cluster[T](call: Callable[Concatenate[AdminClient, ...], T], *, scans: bool = False) -> Question[T]:
    def ask(access: VisitorAccess, *arguments: object) -> T:
        with access.client() as client:
            return call(client, *arguments)

    return Question(ask, scans)


def _of_groups[T](
    of_one: Callable[Concatenate[AdminClient, ...], T],
    of_all: Callable[Concatenate[Leaders, ...], Gathered[T]],
    *,
    scans: bool = False,
) -> Question[T]:
    """Build a question that calls `of_one` if the cluster has one Raft group, and `of_all` if it has several."""

    def ask(access: VisitorAccess, *arguments: object) -> T | Gathered[T]:
        if groups := access.clients.find_groups(access.client):
            return of_all(Leaders(groups, access.client), *arguments)
        with access.client() as client:
            return of_one(client, *arguments)

    return Question(ask, scans)


def _by_group[T](call: Callable[[AdminClient], T]) -> Question[dict[int, T]]:
    """Build a question for each Raft group's answer, by its number. The only group of a cluster has the number 0."""

    def of_one(client: AdminClient) -> dict[int, T]:
        return {0: call(client)}

    def of_all(leaders: Leaders) -> Gathered[dict[int, T]]:
        return leaders.ask(call)

    return _of_groups(of_one, of_all)


def _health(access: VisitorAccess) -> cluster_view.ClusterView:
    refusals: list[ClientError] = []

    @contextlib.contextmanager
    def connect(node: str) -> Iterator[AdminClient]:
        try:
            with access.client(node) as client:
                yield client
        except ClientError as error:
            refusals.extend(filter(is_refusal, [error]))
            raise

    try:
        view = cluster_view.query_all_groups(access.clients.addresses, connect, access.clients.groups)
    except ClientError:
        # Raise the refusal itself. The caught error has no errno, so the cluster would count as unreachable.
        if refusals:
            raise refusals[0] from None
        raise
    if len(view.nodes) > 1:
        access.clients.prefer_nodes(view.leader_first)
    return view


def _grants(client: AdminClient) -> tuple[grant.Grant, ...]:
    return tuple(map(grant.decode, client.own_grants()))


def _mounts(client: AdminClient | Leaders, volume: str, search: str, sort: str, offset: int, limit: int) -> Any:
    return client.mounts(activity_pb2.MountsRequest(volume=volume, search=search, sort=sort, offset=offset, limit=limit))


def _mount(client: AdminClient | Leaders, session: int) -> Any:
    return client.mounts(activity_pb2.MountsRequest(session=session))


def _quotas(client: AdminClient, volume: str) -> list[admin_pb2.Quota]:
    return list(islice(client.quotas(volume), QUOTAS_MAX))


def _quota(client: AdminClient, volume: str, kind: admin_pb2.QuotaKind.ValueType, number: int, path: bytes) -> admin_pb2.Quota:
    return client.quota(admin_pb2.QuotaAccount(volume=volume, kind=kind, number=number, raw_path=path))


def _space(client: AdminClient, volume: str, path: bytes) -> admin_pb2.SummaryReply:
    return client.summary(volume, path=path, ino=0, depth=1, entries=TILES_MAX)


def _trash(client: AdminClient, volume: str, search: bytes, start: tuple[int, ...]) -> admin_pb2.RecentTrashReply:
    return trash_view.page(client, admin_pb2.RecentTrashRequest(volume=volume, search=search, start=start))


def _changes(client: AdminClient, query: change_search.ChangeQuery) -> change_search.FoundChanges:
    return change_search.search(client, query, time.monotonic, time.time_ns())


HEALTH: Final = Question(_health, must_be_fresh=True)
GRANTS: Final = _of_cluster(_grants)
ACTIVITY: Final = _of_groups(AdminClient.overview, Leaders.overview, scans=True)
VOLUMES: Final = _of_groups(AdminClient.volumes, Leaders.volumes)
HISTORY: Final = _of_cluster(AdminClient.history)
TIMELINE: Final = _of_groups(AdminClient.timeline, Leaders.timeline)
NEARLY_FULL: Final = _of_groups(AdminClient.nearly_full, Leaders.nearly_full, scans=True)
MIRROR: Final = _by_group(AdminClient.mirror_status)
MIRRORS: Final = _by_group(AdminClient.mirrors)
MOUNT: Final[Question[activity_pb2.MountsReply]] = _of_groups(_mount, _mount)
MOUNTS: Final[Question[activity_pb2.MountsReply]] = _of_groups(_mounts, _mounts, scans=True)
VOLUME_MOUNTS: Final[Question[activity_pb2.MountsReply]] = _of_cluster(_mounts, scans=True)
QUOTAS: Final = _of_cluster(_quotas, scans=True)
QUOTA: Final = _of_cluster(_quota)
SPACE: Final = _of_cluster(_space, scans=True)
USAGE: Final = Question(usage.scan_usage, must_be_fresh=True, reads_tree=True)
TRASH: Final = _of_cluster(_trash, scans=True)
SNAPSHOTS: Final = _of_cluster(snapshots.list_snapshots, scans=True)
DIFFERENCES: Final = _of_cluster(snapshots.diff_snapshots, scans=True)
CHANGES: Final = _of_cluster(_changes, scans=True)
