"""The leader's task that runs snapshot schedules."""

from __future__ import annotations

import asyncio
import errno
from collections.abc import AsyncIterator
from pathlib import Path
from unittest.mock import Mock

import grpc
import pytest
import pytest_asyncio

from keelfs.core import entry as ops
from keelfs.core import invariants, keys
from keelfs.core.snapshots import catalog
from keelfs.core.snapshots.schedule import UNDO
from keelfs.metaserver.admin import status
from keelfs.metaserver.background import schedules
from keelfs.protos import admin_pb2
from keelfs.protos import meta_pb2 as pb
from tests.kit.servers.mirrored import equal, promote, sites
from tests.kit.servers.scraping import scrape
from tests.kit.servers.stream_peer import Harness, Peer, ino_of, serving
from tests.kit.waiting import until
from tests.unit.metaserver.fake_cluster import cluster

HOUR = 3600 * 10**9


class Scene:
    """A directory, and a `Schedules` task whose clock the test advances."""

    def __init__(self, harness: Harness, peer: Peer, ino: int) -> None:
        self.harness, self.peer, self.ino = harness, peer, ino
        self.store, self.leader, self.volume = harness.server.store, harness.server.leader_state, peer.attached.volume_id
        self.now_ns = self.leader.writes.now_ns
        self.call = self.leader.writes.call
        self.task = schedules.Schedules(self.store, self, self.leader.leases, Mock(wall_ns=lambda: self.now_ns))  # type: ignore[arg-type]
        self.leader.background.schedules = self.task  # type: ignore[misc]  # for the status and the metrics

    async def set_schedule(self, hourly: int, ino: int = 0) -> int:
        """Set the schedule to keep `hourly` snapshots, and return the errno."""
        return (await self.peer.change(schedule_snapshots=pb.ScheduleSnapshots(ino=ino or self.ino, hourly=hourly))).errno

    async def advance(self, hours: int = 3) -> list[catalog.Snapshot]:
        """Advance the clock, run one round of the task, and return the directory's snapshots."""
        self.now_ns += hours * HOUR
        await self.task.round()
        return catalog.of_directory(self.store, self.volume, self.ino)

    async def rename(self, name: bytes, name2: bytes) -> None:
        root = self.peer.root
        assert not (await self.peer.change(rename=pb.Rename(parent=root, name=name, parent2=root, name2=name2))).errno


@pytest_asyncio.fixture
async def scene(tmp_path: Path) -> AsyncIterator[Scene]:
    async with serving(tmp_path) as harness:
        peer = await harness.peer()
        new_scene = Scene(harness, peer, ino_of(await peer.change(mkdir=pb.MkDir(parent=peer.root, name=b"d", mode=0o755))))
        assert not await new_scene.set_schedule(1)
        yield new_scene


async def test_a_schedule_follows_its_directory_and_skips_a_mounted_snapshot(
    scene: Scene, caplog: pytest.LogCaptureFixture
) -> None:
    (first,) = await scene.advance(0)
    assert (first.path, first.period, await scene.advance(0)) == (b"/d", "hourly", [first])
    await scene.harness.peer(subdir=b"d@" + first.name)
    await scene.rename(b"d", b"e")
    second = (await scene.advance())[-1]
    await scene.advance()
    snapshots = await scene.advance()
    assert [snapshot.path for snapshot in snapshots] == [b"/d", b"/e", b"/e"]
    assert second not in snapshots
    assert "schedules failed" not in caplog.text
    assert not await scene.set_schedule(0)
    assert await scene.advance() == snapshots


async def test_a_snapshot_schedule_pauses_while_its_directory_is_in_the_trash(scene: Scene) -> None:
    await scene.harness.make_volume("bin", trash_days=1)
    scene.peer = peer = await scene.harness.peer(volume="bin")
    scene.ino = ino_of(await peer.change(mkdir=pb.MkDir(parent=peer.root, name=b"d", mode=0o755)))
    scene.volume = peer.attached.volume_id
    assert not await scene.set_schedule(1)
    snapshots = await scene.advance()
    assert not (await scene.call(ops.RemoveTree(peer.root, b"d", False, ops.ROOT))).errno
    assert (await scene.advance(), len(snapshots)) == (snapshots, 1)
    assert scene.store.get(keys.schedule(scene.volume, scene.ino)) is not None


async def test_a_schedule_is_removed_with_its_directory_or_volume(scene: Scene) -> None:
    snapshots = await scene.advance()
    assert not await scene.set_schedule(1, scene.peer.root)
    assert not (await scene.peer.change(rmdir=pb.RmDir(parent=scene.peer.root, name=b"d"))).errno
    await until(lambda: scene.store.get(keys.inode(scene.ino)) is None)
    assert invariants.check(scene.store) == []
    assert await scene.advance(7 * 24 - 4) == snapshots
    hold = ops.HoldSnapshot(scene.volume, snapshots[0].number, "job", False, ops.ROOT)
    await scene.call(hold)
    assert len(await scene.advance()) == 1
    await scene.call(ops.HoldSnapshot(scene.volume, hold.number, "job", True, ops.ROOT))
    assert await scene.advance() == await scene.advance() == []
    assert [key for key, _ in scene.store.scan(keys.SCHEDULE)] == [keys.schedule(scene.volume, scene.peer.root)]
    while (await scene.call(ops.DestroyVolume(scene.volume, 100))).count:
        await scene.advance()
    assert not [*scene.store.scan(keys.SCHEDULE), *scene.store.scan(keys.SNAPSHOT)]


async def test_a_failing_schedule_is_reported_and_does_not_block_others(scene: Scene, caplog: pytest.LogCaptureFixture) -> None:
    assert not await scene.set_schedule(1, scene.peer.root)
    ino_of(await scene.peer.create(b".snapshots"))
    assert [await scene.set_schedule(1, scene.peer.root), await scene.set_schedule(1001)] == [errno.EEXIST, errno.EINVAL]
    assert len(await scene.advance(0)) == len(await scene.advance(0)) == 1
    assert caplog.text.count("snapshot schedules failed") == 1
    server = scene.harness.server
    (warning,) = (await status.reply(server.resources, server._leadership, brief=True)).schedules_overdue
    assert f"inode {scene.peer.root} in volume" in warning
    assert ".snapshots" in warning
    await scene.advance()
    scene.leader.writes._clock_ns = lambda: scene.now_ns
    metrics = await scrape(server)
    assert (metrics.values("keelfs_snapshot_schedule_overdue_seconds"), metrics.values("keelfs_snapshots")) == ([3 * 3600], [2])
    await scene.rename(b".snapshots", b"other")
    await scene.advance()
    assert not scene.leader.background.schedules.overdue
    assert catalog.of_directory(scene.store, scene.volume, scene.peer.root)


async def test_only_undo_snapshots_without_a_hold_expire(scene: Scene) -> None:
    assert not await scene.set_schedule(0)
    for name, period in ((b"before-restore-mine", ""), (b"before-restore-1", UNDO), (b"before-restore-2", UNDO)):
        reply = await scene.peer.change(create_snapshot=pb.CreateSnapshot(ino=scene.ino, name=name, period=period))
    await scene.call(ops.HoldSnapshot(scene.volume, reply.snapshot, "job", False, ops.ROOT))
    assert len(await scene.advance(7 * 24 - 1)) == 3
    assert [snapshot.name for snapshot in await scene.advance()] == [b"before-restore-mine", b"before-restore-2"]


async def test_a_snapshot_waits_for_leaseholders(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    report_requested, report_received = asyncio.Event(), asyncio.Event()

    async def reported(*_: object) -> None:
        report_requested.set()
        await report_received.wait()

    monkeypatch.setattr(type(scene.leader.leases), "await_reports", reported)
    schedule_round = asyncio.create_task(scene.advance())
    await until(report_requested.is_set)
    assert not catalog.of_directory(scene.store, scene.volume, scene.ino)
    report_received.set()
    assert len(await schedule_round) == 1


async def test_the_leader_starts_the_schedule_task(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(schedules, "INTERVAL_S", 0.01)
    async with serving(tmp_path) as harness:
        peer = await harness.peer()
        assert not (await peer.change(schedule_snapshots=pb.ScheduleSnapshots(ino=peer.root, daily=1, weekly=1))).errno
        await until(lambda: len(list(harness.server.store.scan(keys.SNAPSHOT))) == 2)


@pytest.mark.parametrize("is_logged", [False, True])
async def test_a_scheduled_snapshot_is_created_exactly_once_across_a_failover(tmp_path: Path, is_logged: bool) -> None:
    async with cluster(tmp_path) as nodes:
        peer = await nodes["n1"].peer()
        old = Scene(nodes["n1"], peer, peer.root)
        assert not await old.set_schedule(2)
        await peer.send(pb.ClientFrame(detach=True))
        await peer.ending()
        nodes.log.quorum = False
        schedule_round = asyncio.create_task(old.advance(0))
        await until(lambda: nodes.log.pending)
        nodes.log.quorum = True
        nodes.log.lead("n2", keep=is_logged)
        assert len(await schedule_round) == is_logged
        new = Scene(nodes["n2"], peer, peer.root)
        (first,) = await new.advance(0)
        assert (await new.advance())[0] == first


@pytest.mark.full
async def test_a_mirror_runs_no_schedules_or_backups_until_promoted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    started: list[schedules.Schedules] = []

    async def run(task: schedules.Schedules, uptime_s: float = 0.0) -> None:
        started.append(task)
        await asyncio.Event().wait()

    async def back_up(harness: Harness) -> int:
        """Run a backup, and return the number of snapshots that backups keep."""
        async with harness.admin_stub() as stub:
            backup = await stub.RunBackup(admin_pb2.RunBackupRequest(volume="vol"))
        assert backup.name
        volume = peer.attached.volume_id
        return len(list(catalog.numbers(harness.server.store, volume, peer.root, catalog.Scope.BACKUP)))

    monkeypatch.setattr(schedules.Schedules, "run", run)
    async with sites(tmp_path, "away") as (source, copy):
        peer = await source.peer()
        old = Scene(source, peer, ino_of(await peer.change(mkdir=pb.MkDir(parent=peer.root, name=b"d", mode=0o755))))
        assert not await old.set_schedule(1)
        await peer.send(pb.ClientFrame(detach=True))
        await peer.ending()
        (first,) = await old.advance(0)
        (tmp_path / "backups").mkdir()
        async with source.admin_stub() as stub:
            await stub.SetBackups(admin_pb2.SetBackupsRequest(store=f"file://{tmp_path}/backups", secret=bytes(32)))
        assert await back_up(source) == 1
        with pytest.raises(grpc.aio.AioRpcError, match="mirror"):
            await back_up(copy)
        await equal(source, copy)
        assert len(started) == 1
        await promote(copy)
        await until(lambda: len(started) == 2)
        assert await old.advance() == [first]
        new = Scene(copy, peer, old.ino)
        assert await new.advance(0) == [first]
        assert [snapshot.number > first.number for snapshot in await new.advance()] == [False, True]
        assert first not in await new.advance()
        assert await back_up(copy) == 2
        assert invariants.check(new.store) == []
