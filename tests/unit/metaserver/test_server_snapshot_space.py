"""The space that snapshots keep: in the metrics, and on a metadata disk that is nearly full."""

from __future__ import annotations

import errno
from pathlib import Path

import pytest

from keelfs.core import keys
from keelfs.core.ops import sweep
from keelfs.metaserver.background import snapshot_space, space
from keelfs.protos import meta_pb2 as pb
from tests.kit.servers.scraping import scrape
from tests.kit.servers.stream_peer import ino_of, serving
from tests.kit.waiting import until


async def test_removals_stop_before_snapshots_fill_the_reserve(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshot_space, "INTERVAL_S", 0.01)
    async with serving(tmp_path) as harness:
        peer, leader, space_checks = await harness.peer(), harness.server.leader_state, []
        await harness.make_volume("plain")
        plain = await harness.peer(volume="plain")
        for client, name in ((peer, b"a"), (peer, b"b"), (plain, b"a")):
            ino_of(await client.change(mkdir=pb.MkDir(parent=client.root, name=name, mode=0o755)))
        numbers = [
            (await peer.change(create_snapshot=pb.CreateSnapshot(ino=peer.root, name=name))).snapshot for name in (b"1", b"2")
        ]
        monkeypatch.setattr(space, "free_bytes", lambda _: space_checks.append(1) or 4096)  # room for one inode
        leader.space_short("a test says so")
        await until(lambda: len(space_checks) > 1)  # at least one of these calls checks the free space

        assert not (await peer.change(rmdir=pb.RmDir(parent=peer.root, name=b"a"))).errno
        await until(lambda: not leader.writes.may_save)
        assert (await peer.change(rmdir=pb.RmDir(parent=peer.root, name=b"b"))).errno == errno.ENOSPC
        assert not (await plain.change(rmdir=pb.RmDir(parent=plain.root, name=b"a"))).errno

        for number in reversed(numbers):
            assert not (await peer.change(delete_snapshot=pb.DeleteSnapshot(number=number))).errno
            await until(lambda: not list(harness.server.store.scan(keys.DELETED_SNAPSHOT)))
        await until(lambda: leader.writes.may_save)
        assert not (await peer.change(rmdir=pb.RmDir(parent=peer.root, name=b"b"))).errno


async def test_metrics_show_what_a_deleted_snapshot_still_keeps(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sweep, "has_work", lambda *_: False)
    async with serving(tmp_path) as harness:
        peer = await harness.peer()
        ino_of(await peer.change(setxattr=pb.SetXattr(ino=peer.root, name=b"user.a", value=bytes(1000))))
        number = (await peer.change(create_snapshot=pb.CreateSnapshot(ino=peer.root, name=b"v1"))).snapshot
        ino_of(await peer.change(removexattr=pb.RemoveXattr(ino=peer.root, name=b"user.a")))
        assert not (await peer.change(delete_snapshot=pb.DeleteSnapshot(number=number))).errno
        metrics = await scrape(harness.server)
    assert (metrics("keelfs_snapshots"), metrics("keelfs_snapshots_deleting")) == (0, 1)
    assert 1000 <= metrics.values("keelfs_snapshots_kept_bytes")[0] < 1100
