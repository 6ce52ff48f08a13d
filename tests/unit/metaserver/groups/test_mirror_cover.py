"""What a source knows about its mirrors: which Raft groups they follow, and which volumes they have a copy of."""

from __future__ import annotations

import asyncio
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from keelfs.admin.mirror import mirrored_groups
from keelfs.admin.node import cluster_view
from keelfs.admin.node.cluster_view import ClusterView
from keelfs.admin.node.health import judge
from keelfs.admin.node.mirror_health import SILENT_MAX_MS
from keelfs.admin.node.problems import Level, ProblemKind
from keelfs.admin.volume import relocation
from keelfs.base.errors import ClientError
from keelfs.dashboard import advice
from keelfs.metaserver.mirror.site_loss import best_cover
from keelfs.protos.changelog_pb2 import KnownMirror, MirrorStatusReply, ReportRequest
from keelfs.rpc.admin_client import AdminClient
from tests.kit.servers.raft_groups import Groups, groups


async def report(cluster: Groups, group: int, site: str = "far", **held: Any) -> None:
    request = ReportRequest(cluster=f"{site}-{group}", admins="far:1", index=1, site=site, **held)
    await cluster.admin(lambda client: client.report_mirror(request), at=group)


async def view_of(cluster: Groups) -> ClusterView:
    def connect(address: str) -> closing[AdminClient]:
        return closing(AdminClient(address, tls=cluster.tls()))

    return await asyncio.to_thread(cluster_view.query_all_groups, [cluster.listen(1, 1)], connect)


def missing_groups(view: ClusterView) -> list[tuple[str, str]]:
    verdict = judge(view)
    assert (verdict.level is Level.OK) == (not verdict.problems)
    return [
        (problem.subject, problem.text.partition(":")[0])
        for problem in verdict.problems
        if problem.kind is ProblemKind.MIRROR_LACKS_GROUP
    ]


async def test_the_health_of_the_source_reports_a_mirror_that_lacks_a_group(tmp_path: Path) -> None:
    async with groups(tmp_path, 2) as cluster:
        await cluster.create("a", 1, backup_interval_s=0)
        await report(cluster, 2, "new", announced=True)  # `mirror create` is running
        assert missing_groups(await view_of(cluster)) == []
        await report(cluster, 1, own_store=True, covers=["*"])
        assert missing_groups(view := await view_of(cluster)) == [("far", "Raft group 2")]
        assert "missing or outdated at the mirror far-1" in advice.health(view).further[-1]
        with pytest.raises(ClientError, match="a mirror would lose volume a"):  # although each group has some mirror
            await cluster.admin(lambda client: relocation.move(client, "a", 2, print))
        await report(cluster, 2, announced=True)  # announced, but its copy may never finish
        assert missing_groups(await view_of(cluster)) == [("far", "Raft group 2")]
        await report(cluster, 2)
        await cluster.stop(1)
        await cluster.start(1)  # the next leader knows it too
        view = await view_of(cluster)
        assert missing_groups(view) == []
        assert [best_cover(group_view.mirrors, "a") is not None for group_view in view.groups] == [True, False]

        view.others[0].mirrors[0].silent_ms = SILENT_MAX_MS + 1
        assert missing_groups(view) == [("far", "Raft group 2")]
        view.mirrors[0].silent_ms = SILENT_MAX_MS + 1  # a mirror that is entirely down does not lack a group
        assert missing_groups(view) == []
        assert missing_groups(replace(view, others=(replace(view.others[0], leader="", mirrors=()),))) == []
        assert await cluster.admin(lambda client: mirrored_groups.forget(client, "far-2")) == ["far-1", "far-2"]


def test_the_best_mirror_of_a_volume_is_the_least_lagging_one_with_all_the_data() -> None:
    mirrors = (
        KnownMirror(cluster="shares the store"),
        KnownMirror(cluster="still copies", own_store=True),
        KnownMirror(cluster="all", own_store=True, covers=["*"], lag_ms=9000),
        KnownMirror(cluster="one", own_store=True, covers=["a"], lag_ms=1500),
    )
    assert [best_cover(mirrors, name) for name in "ab"] == [(mirrors[3], 1.5), (mirrors[2], 9.0)]
    assert best_cover(mirrors[:2], "a") is None


@pytest.mark.parametrize(
    ("second", "message"),
    [
        ({"store": "s3://old"}, "Raft group 2 has another store"),
        ({"only_by_inode": ["a/5"]}, "another --only"),
        ({"data_index": 0}, "lacks data of Raft group 2"),
        ({"data_index": 6, "trouble": "no server listens there"}, "lacks data of Raft group 2"),
    ],
)
def test_no_group_is_promoted_while_another_lacks_its_data(second: dict[str, Any], message: str) -> None:
    first: dict[str, Any] = {"is_mirror": True, "store": "s3://own", "index": 7, "data_index": 7}
    statuses = {1: MirrorStatusReply(**first), 2: MirrorStatusReply(**first | second)}
    with pytest.raises(ClientError, match=f"nothing was promoted.*{message}"):
        mirrored_groups.promote(AdminClient("nowhere:1"), statuses, force=False)
