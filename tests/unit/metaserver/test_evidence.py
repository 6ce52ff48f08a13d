"""An idle server detects faults of its disk and its stores, and their recovery."""

from __future__ import annotations

import asyncio
import errno
import itertools
import json
import os
import shutil
import threading
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from keelfs.admin.node import bucket_keys, cluster_view, health
from keelfs.admin.node.bucket_keys import BucketKeys, _Bucket
from keelfs.admin.stores import store_owner
from keelfs.core import reads
from keelfs.core.errors import FsError
from keelfs.core.txn import ReadTxn
from keelfs.metaserver import vitals
from keelfs.metaserver.activity.mount_reports import MountReports, TallySummary
from keelfs.metaserver.data import store_watch
from keelfs.metaserver.data.store_probes import Round, StoreProbes
from keelfs.objects import ownership
from keelfs.objects.local_dir import LocalDir
from keelfs.objects.object_store import ObjectDenied, ObjectStoreError
from keelfs.raft.api import LinkCounts
from keelfs.rpc.admin_client import admin
from tests.kit.servers.stream_peer import Harness, serving
from tests.kit.waiting import until, wait_for


@pytest.fixture(autouse=True)
def quickly(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(vitals, "INTERVAL_S", 0.02)
    monkeypatch.setattr(store_watch, "INTERVAL_S", 0.02)
    monkeypatch.setattr(health, "SYNC_HANGS_S", 0.1)
    monkeypatch.setattr(health, "STORE_FAILING_S", 0.1)


async def await_verdict(site: Harness, words: str, *, present: bool = True) -> None:
    def text() -> str:
        verdict = health.judge(cluster_view.query_group([site.admin], admin))
        return "\n".join(str(finding) for finding in (*verdict.problems, *verdict.warnings))

    await asyncio.to_thread(wait_for, lambda: (words in text()) == present, words, every_s=0.05)


async def make_owned_volume(site: Harness, objects: Path, name: str = "vol") -> None:
    await asyncio.to_thread(objects.mkdir, exist_ok=True)
    await site.make_volume(name, store=f"file://{objects}")
    await take_ownership(site, name)


async def take_ownership(site: Harness, name: str) -> None:
    with admin(site.admin) as client:
        await asyncio.to_thread(lambda: store_owner.take_ownership_at(client, client.volume(name), store_owner.Effort.FORCED))


async def test_a_hanging_disk_is_reported_until_it_recovers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    recovered, sync = threading.Event(), os.fdatasync
    async with serving(tmp_path, volume=False) as site:
        await until(lambda: site.server.resources.vitals.evidence().index_due == site.server.store.index_applied > 0)
        monkeypatch.setattr(os, "fdatasync", lambda descriptor: recovered.wait(60) and sync(descriptor))
        try:
            await await_verdict(site, "hangs: a write has been waiting")
        finally:
            recovered.set()
        await await_verdict(site, "hangs", present=False)


async def test_a_full_or_unmounted_store_is_reported_until_it_recovers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with serving(tmp_path / "data", volume=False, buckets=BucketKeys()) as site:
        await make_owned_volume(site, objects := tmp_path / "objects")
        with monkeypatch.context() as patch:
            usage = shutil.disk_usage(objects)
            patch.setattr(shutil, "disk_usage", lambda path: usage._replace(free=0) if Path(path) == objects else usage)
            await await_verdict(site, "the store of volume vol fails: it is full")
        await await_verdict(site, "the store of", present=False)
        objects.rename(tmp_path / "unmounted")
        objects.mkdir()
        await await_verdict(site, "ownership record has disappeared")
        (tmp_path / "unmounted").replace(objects)
        await await_verdict(site, "the store of", present=False)


async def test_the_leader_checks_reported_store_errors_with_a_write(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bucket_keys, "is_full", write := Mock(side_effect=ObjectDenied("the servers may only read")))
    monkeypatch.setattr(MountReports, "recent", lambda *_: TallySummary(store=9, store_errors=9))
    async with serving(tmp_path / "data", volume=False, buckets=BucketKeys()) as site:
        await make_owned_volume(site, tmp_path / "objects")
        await site.peer()
        await until(lambda: write.call_count > 10)
        await await_verdict(site, "mounts report that 9 of")
        write.side_effect = lambda *_: True
        await await_verdict(site, "fails: it is full; enlarge the store")
        monkeypatch.setattr(MountReports, "recent", lambda *_: TallySummary())  # the programs give up
        write.side_effect = ObjectStoreError("503", transient=True)
        await await_verdict(site, "fails: on the metadata server: 503")
        write.side_effect = lambda *_: False
        await await_verdict(site, "the store of", present=False)


async def test_a_store_that_starts_to_deny_writes_is_reported_until_it_recovers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bucket_keys, "is_full", write := Mock(return_value=False))
    async with serving(tmp_path / "data", volume=False, buckets=BucketKeys()) as site:
        await make_owned_volume(site, tmp_path / "objects")
        await site.peer()
        await until(lambda: write.called)
        monkeypatch.setattr(bucket_keys, "is_full", Mock(side_effect=ObjectDenied("403")))
        monkeypatch.setattr(MountReports, "recent", lambda *_: TallySummary(store=9, store_errors=9))
        await await_verdict(site, "fails: on the metadata server: 403")
        monkeypatch.setattr(bucket_keys, "is_full", write)
        await await_verdict(site, "403", present=False)


@pytest.mark.parametrize(
    ("access", "code", "suspected", "writes", "error"),
    [
        ("direct", 0, set(), 1, ""),
        ("direct", errno.EIO, set(), 1, ""),  # such as a directory that the servers have mounted read-only
        ("direct", errno.EACCES, {1, 2}, 3, ""),
        ("presigned", errno.EACCES, {1, 2}, 3, "refused"),
    ],
)
async def test_write_probes_repeat_for_suspect_stores_and_ignore_denials_unless_presigned(
    access: str, code: int, suspected: set[int], writes: int, error: str
) -> None:
    probes, write = StoreProbes(itertools.count().__next__), AsyncMock(side_effect=FsError(code, "refused") if code else None)
    objects = Mock(owners=AsyncMock(return_value=[None]), lacks_space=AsyncMock(return_value=False), try_write=write)
    volumes = [Mock(id=number, settings_json=json.dumps({"store": "s3://b", "data_access": access})) for number in (1, 2)]
    for number, volume in itertools.product(range(3), volumes):
        await probes.read(volume, objects)
        await probes.write_if_due(volume, objects, Round(number, {1, 2}, suspected))
    assert (write.call_count, probes.evidence(volumes[0]).error) == (writes, error)


@pytest.mark.parametrize("code", [errno.EROFS, errno.EIO])
def test_a_write_probe_reports_eacces_only_for_a_denied_write(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int
) -> None:
    monkeypatch.setattr(LocalDir, "_write", Mock(side_effect=[OSError(errno.EACCES, "denied"), OSError(code, "broken")]))
    bucket = _Bucket(f"file://{tmp_path}")
    for text in ("denied", "broken"):
        with pytest.raises(FsError, match=text) as failure:
            bucket.try_write()
        assert (failure.value.errno == errno.EACCES) == (text == "denied")


def test_write_probes_do_not_pile_up(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(LocalDir, "delete", Mock(side_effect=ObjectDenied("the servers may not delete")))
    for _ in range(3):
        with pytest.raises(FsError, match="may not delete"):
            _Bucket(f"file://{tmp_path}").try_write()
    assert len(list(tmp_path.glob("probe-*"))) == 1


@pytest.mark.parametrize("moves_away", [False, True])
async def test_a_hanging_write_to_a_shared_store_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, moves_away: bool
) -> None:
    """Neither the other volume's successful reads nor a move of the first volume may hide the hanging write."""
    recovered, read_volume = threading.Event(), reads.volume
    monkeypatch.setattr(health, "STORE_FAILING_S", 0.5)
    monkeypatch.setattr(bucket_keys, "is_full", write := Mock(side_effect=lambda *_: not recovered.wait(120)))
    monkeypatch.setattr(MountReports, "recent", lambda *_: TallySummary(store=9, store_errors=9))

    def after_move(txn: ReadTxn, number: int) -> object:
        volume = read_volume(txn, number)
        return volume._replace(away=True) if volume.name == "vol" else volume

    async with serving(tmp_path / "data", volume=False, buckets=BucketKeys()) as site:
        try:
            await asyncio.to_thread((tmp_path / "objects").mkdir)
            await site.make_volume("vol", store=f"file://{tmp_path}/objects")
            await site.peer()
            await await_verdict(site, "no ownership record")  # this old error must not hide it either
            await take_ownership(site, "vol")
            await make_owned_volume(site, tmp_path / "objects", "other")
            await until(lambda: write.called)
            await site.peer(volume="other")
            if moves_away:
                monkeypatch.setattr(store_watch, "reads", Mock(volume=after_move, volumes=reads.volumes))
            await await_verdict(site, f"volume {'other' if moves_away else 'vol'} fails: it does not answer")
        finally:
            recovered.set()


async def test_a_failing_store_is_reported_even_if_this_leader_never_read_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: a failover or a restart made a failing store look healthy."""
    monkeypatch.setattr(ownership, "owners", read := Mock(return_value=[]))
    async with serving(tmp_path / "data", volume=False, buckets=BucketKeys()) as site:
        await site.make_volume(store=f"file://{tmp_path}")
        await await_verdict(site, "finds no ownership record")
        read.side_effect = ObjectStoreError("503", transient=True)
        await await_verdict(site, "since its election: on the metadata server: 503")


@pytest.mark.parametrize(("resent", "arrived_twice", "counts"), [(9, 0, (9, 0)), (0, 9, (0, 9)), (9, 9, (0, 0))])
def test_packet_loss_statistics_ignore_spurious_retransmissions(
    resent: int, arrived_twice: int, counts: tuple[int, int]
) -> None:
    former_connection = LinkCounts(50, 70, 5000, 0)
    link = vitals.link_evidence([None, former_connection, LinkCounts(50, 0, 1, 0), LinkCounts(50, resent, 101, arrived_twice)])
    assert (link.sent, link.lost, link.duplicated) == (100, *counts)


async def test_a_failed_write_probe_is_retried_as_long_as_a_volume_uses_the_store() -> None:
    probes, write = StoreProbes(itertools.count().__next__), AsyncMock(side_effect=FsError(errno.ENOSPC, "it is full"))
    for number in (1, 2):
        volume = Mock(id=number, settings_json='{"store": "s3://b"}')
        await probes.write_if_due(volume, Mock(try_write=write), Round(0, {1}, {1}))
    for destroyed, due in ((1, {2}), (2, set())):
        probes.forget(destroyed)
        assert probes.failing(never_read_too=False) == due
