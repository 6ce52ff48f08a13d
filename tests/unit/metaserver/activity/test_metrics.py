"""Scrapes of real servers in this process, and docs/reference/metrics.md."""

from __future__ import annotations

import asyncio
import math
import time
import urllib.error

import pytest

from bench.sessions.reports import latency
from keelfs.core import entry as ops
from keelfs.core.cluster import mirror, positions
from keelfs.csi.metrics import PLUGIN
from keelfs.gateway.metrics import GATEWAY
from keelfs.metaserver.activity import totals
from keelfs.metaserver.activity.tally import Tally
from keelfs.metrics import catalog, endpoint, health
from keelfs.metrics.metric import Metric, MetricGroup
from keelfs.objects.local_dir import LocalDir
from keelfs.protocol.client_stream import Disconnected
from keelfs.protos import meta_pb2
from keelfs.protos.report_pb2 import Latency
from tests.kit.servers.granted import secured
from tests.kit.servers.mirrored import sites
from tests.kit.servers.scraping import Row, documented, scrape, scrape_at
from tests.kit.servers.stream_peer import ino_of, serving
from tests.kit.waiting import let_pass, let_pass_async, until
from tests.unit.metaserver.admin_calls import admin_connection
from tests.unit.metaserver.working import mkdir, report, write

NODE_HEADINGS = ("Every process", "Every node")
LEADER_HEADINGS = (*NODE_HEADINGS, "The leader", "The leader's sums of all mounts")
MIRROR_HEADING = "The leader of a mirror"
COVERS_ALL = positions.Holdings(own_store=True, covers=(positions.ALL,))
WORK = {"operations": {"read": latency(3, 0.002)}, "meta": latency(1, 0.002), "store": {"get": latency(2, 0.3)}}


@pytest.mark.parametrize(
    ("groups", "headings"),
    [
        (catalog.SERVER, (*LEADER_HEADINGS, "The leader of one of several Raft groups", MIRROR_HEADING)),
        ([MetricGroup(lambda _: None, health.METRICS)], ("The verdict",)),
        (catalog.MOUNT, ("Every process", "A mount")),
        (GATEWAY, ("Every process", "A gateway")),
        (PLUGIN, ("Every process", "A CSI plugin")),
    ],
)
def test_the_metrics_reference_lists_exactly_the_declared_metrics(groups, headings):
    declared = {
        metric.name: Row(metric.kind, frozenset(metric.labels), metric.meaning) for group in groups for metric in group.metrics
    }
    assert documented(*headings) == declared


async def test_a_leader_has_every_documented_metric(tmp_path):
    async with secured(tmp_path, sessions_max=1) as site, admin_connection(site.admin) as call:
        await site.admin.make_volume(capacity_bytes=1 << 30, capacity_inodes=8)
        await call.ok("Admin.SetBackups", store=LocalDir(tmp_path / "backups").url, secret=bytes(32))
        await call.ok("Admin.RunBackup", volume="vol")
        await site.server.leader_state.followed_by.report("far", "h:1", 0, 0, held=COVERS_ALL)
        peer = await site.admin.peer()
        await call.ok("Admin.SetQuota", account={"volume": "vol", "number": await mkdir(peer, b"d")}, bytes=1 << 20)
        await call.ok("Admin.SetQuota", account={"volume": "vol", "kind": ops.QUOTA_USER}, soft_inodes=4)
        await site.server.leader_state.limit_survey.run_once()
        await report(peer, **WORK, store_errors={"put": 1}, dirty_bytes=5, store_retries=3, store_hedged=2)
        for name in ("stranger", "admin"):
            with pytest.raises(Disconnected):
                await site.client(name).peer()
        metrics = await scrape(site.server)
    assert metrics.rows() == documented(*LEADER_HEADINGS)
    expected = {
        "keelfs_node_is_leader": [1],
        "keelfs_node_has_leader": [1],
        "keelfs_cluster_voters_reachable": [1],
        "keelfs_sessions": [1, 0],
        "keelfs_volume_used_inodes": [2],
        "keelfs_volume_capacity_bytes": [1 << 30],
        "keelfs_volume_unprotected": [0, 0],
        "keelfs_backup_failing": [0],
        "keelfs_backup_rehearsal_failed": [0],
        "keelfs_mounts_store_errors_total": [0, 1, 0, 0],
        "keelfs_mounts_store_duration_seconds_sum": [0.6],
        "keelfs_mounts_dirty_bytes": [5],
        "keelfs_mounts_store_retries_total": [3],
        "keelfs_mounts_store_hedged_total": [2],
    }
    assert {name: metrics.values(name) for name in expected} == expected
    ratios = [metrics("keelfs_quota_max_usage_ratio", kind=kind) for kind in ("volume", "directory", "user", "group")]
    assert ratios == [0.25, 0, 0.5, None]
    assert [metrics("keelfs_sessions_refused_total", reason=reason) for reason in ("denied", "too-many-sessions", "tls")] == [
        1,
        1,
        0,
    ]
    assert [metrics("keelfs_mounts_store_duration_seconds_bucket", le=le) for le in ("0.25", "0.5", "+Inf")] == [0, 2, 2]
    assert metrics("keelfs_leader_request_duration_seconds_count", operation="mkdir") == 1
    assert metrics("keelfs_log_sync_duration_seconds_count") >= 5


async def test_the_metrics_follow_the_protection_of_each_volume(tmp_path, monkeypatch):
    monkeypatch.setattr(totals, "LABELS_MAX", 1)
    async with serving(tmp_path / "data") as harness, admin_connection(harness) as call:
        for name in "bc":
            await harness.make_volume(name)
        metrics = await scrape(harness.server)
        assert metrics.values("keelfs_volume_unprotected") == [1] * 4
        assert not [name for name in metrics.rows() if "_loss_" in name or "rehears" in name]

        settings = await call.ok("Admin.SetBackups", store=LocalDir(tmp_path / "backups").url, secret=bytes(32))
        await call.ok("Admin.RunBackup", volume="vol")
        await call.ok("Admin.NoteRehearsal", archive=settings.archive, error="a gap")
        holdings = positions.Holdings(own_store=True, covers=("vol", "b"))
        await harness.server.leader_state.followed_by.report("far", "h:1", 0, 0, held=holdings)
        metrics = await scrape(harness.server)
        assert metrics.values("keelfs_volume_unprotected", loss="servers") == [0, 0]
        assert [metrics("keelfs_volume_unprotected", loss="site", volume=name) for name in ("vol", "_other")] == [0, 1]
        assert 0 < metrics("keelfs_volume_site_loss_seconds", volume="vol") < 600  # the age of the first change
        assert metrics("keelfs_backup_rehearsal_failed") == 1
        assert metrics("keelfs_backup_unrehearsed_seconds") < 600


async def test_a_mirror_exports_its_metrics_and_its_lag_grows_while_the_source_is_down(tmp_path):
    async with sites(tmp_path, "copy") as (source, copy), admin_connection(copy) as call:
        assert (await scrape(copy.server))("keelfs_mirror_data_pending_bytes") is None
        await call.ok("Mirror.SetStore", url="file:///copies")
        position = mirror.find(copy.server.store)
        await call.ok(
            "Mirror.Copied", store="file:///copies", data_index=position.index, data_ns=position.now_ns, pending_bytes=9
        )
        metrics = await scrape(copy.server)
        assert {name: row for name, row in metrics.rows().items() if "_mirror_" in name} == documented(MIRROR_HEADING)
        assert [metrics(f"keelfs_mirror_{name}") for name in ("data_pending_bytes", "data_failing", "halted")] == [9, 0, 0]
        assert not metrics.values("keelfs_volume_unprotected")
        follower = copy.server.leader_state.follower
        await until(lambda: not follower.source_report.trouble)  # at first, the source "has not been reached yet"
        await source.server.ports.stop(0)
        await until(lambda: follower.source_report.trouble)
        lags = [(await scrape(copy.server))("keelfs_mirror_lag_seconds")]
        await let_pass_async(0.002, "the lag counts milliseconds")
        lags.append((await scrape(copy.server))("keelfs_mirror_lag_seconds"))
        assert 0 < lags[0] < lags[1]


async def test_a_bogus_mount_report_affects_no_other_volume_and_breaks_no_scrape(tmp_path):
    async with serving(tmp_path) as harness:
        await harness.make_volume("other")
        await report(await harness.peer(), **WORK)
        before, u64_max = await scrape(harness.server), (1 << 64) - 1
        bogus_operations = {
            'x"} 1\n': latency(1, 1),
            "read": Latency(counts=[u64_max] * 17),
            "write": Latency(counts=[1] * 17, sum_s=math.nan),
        }
        for _ in range(2):
            await report(
                await harness.peer(volume="other"),
                operations=bogus_operations,
                errors=u64_max,
                dirty_bytes=u64_max,
                version="\n",
            )
        hostile = await harness.peer(volume="other")
        await hostile.ask([meta_pb2.Request(confirm=meta_pb2.Confirm())], report=b"\xff")
        harness.server.resources.totals.mounts["other"].add(Tally(numbers={("read_bytes", ""): u64_max + 8}))
        after = await scrape(harness.server)
    vol_samples = [
        [sample for sample in metrics.samples if sample.labels.get("volume") == "vol"] for metrics in (before, after)
    ]
    assert vol_samples[0] == vol_samples[1]
    assert all(math.isfinite(sample.value) for sample in after.samples)
    assert not after.values("keelfs_mounts_operation_duration_seconds_count", volume="other")
    assert (after("keelfs_reports_ignored_total"), after("keelfs_mounts_read_bytes_total", volume="other")) == (1, 7)


async def test_volumes_beyond_the_label_limit_share_one_monotonic_metric_series(tmp_path, monkeypatch):
    monkeypatch.setattr(totals, "LABELS_MAX", 3)
    async with serving(tmp_path) as harness, admin_connection(harness) as call:
        for name in "bcde":
            await harness.make_volume(name, capacity_bytes=1 << 30)
            await report(await harness.peer(volume=name), read_bytes=5)
        metrics = await scrape(harness.server)
        assert {sample.labels["volume"] for sample in metrics.samples if "volume" in sample.labels} == {
            "vol",
            "b",
            "c",
            "_other",
        }
        names = ("mounts_read_bytes_total", "volume_used_inodes", "volume_capacity_bytes", "mounts_connected")
        assert [metrics(f"keelfs_{name}", volume="_other") for name in names] == [10, 2, None, 2]
        await call.ok("Admin.DestroyVolume", name="b", force=True)
        metrics = await scrape(harness.server)
        assert [metrics("keelfs_mounts_read_bytes_total", volume=name) for name in ("b", "d", "_other")] == [None, 0, 10]


async def test_a_node_that_is_short_of_space_still_serves_metrics(tmp_path):
    async with serving(tmp_path, volume=False, reserve_bytes=1 << 62) as harness:
        assert (await scrape(harness.server))("keelfs_node_read_only") == 1


async def test_a_failing_metric_fails_only_one_scrape():
    broken = [MetricGroup(lambda divisors: divisors, [Metric("broken", "gauge", "", lambda divisors: 1 / divisors.pop())])]
    async with endpoint.serving("127.0.0.1:0", broken, [1, 0]) as port:
        with pytest.raises(urllib.error.HTTPError, match="500") as failed:
            await asyncio.to_thread(scrape_at, f"127.0.0.1:{port}")
        failed.value.close()
        assert (await asyncio.to_thread(scrape_at, f"127.0.0.1:{port}"))("broken") == 1


async def test_scrapes_are_paced_to_a_small_share_of_the_servers_time():
    began_s = []

    def collect(_):
        began_s.append(time.monotonic())
        let_pass(0.02, "a slow collector")

    async with endpoint.serving("127.0.0.1:0", [MetricGroup(collect, ())], None) as port:
        for _ in range(2):
            await asyncio.to_thread(scrape_at, f"127.0.0.1:{port}")
    assert began_s[1] - began_s[0] > 0.15


async def test_concurrent_scrapes_share_one_collection():
    collections = []
    async with endpoint.serving("127.0.0.1:0", [MetricGroup(collections.append, ())], None) as port:
        streams = [await asyncio.open_connection("127.0.0.1", port) for _ in range(10)]
        for _, writer in streams:
            writer.write(b"GET /metrics HTTP/1.1\r\n\r\n")
        for reader, writer in streams:
            assert (await reader.read()).startswith(b"HTTP/1.1 200")
            writer.close()
    assert len(collections) < 10


async def test_volume_usage_matches_df_and_trash_is_reported_separately(tmp_path):
    async with serving(tmp_path, volume=False) as harness, admin_connection(harness) as call:
        await harness.make_volume(capacity_bytes=1 << 20, trash_days=1)
        peer = await harness.peer()
        await write(peer, peer.root, 15 << 16)
        await peer.send(meta_pb2.ClientFrame(released=[ino_of(await peer.lookup(b"file"))]))  # an open file would count
        await peer.lookup(b"file")
        await call.ok("Admin.RemoveTree", volume="vol", path=b"/file")
        df = (await peer.read(statfs=meta_pb2.StatFs(ino=peer.root))).statfs
        volume, metrics = await call.ok("Admin.GetVolume", name="vol"), await scrape(harness.server)
        assert (volume.bytes_used, volume.inodes_used) == (df.bytes_used, df.inodes_used)
        assert (volume.bytes_used, volume.trash_bytes) == (0, 15 << 16)
        names = ("used_bytes", "used_inodes", "trash_bytes")
        assert [metrics(f"keelfs_volume_{name}") for name in names] == [0, df.inodes_used, 15 << 16]
