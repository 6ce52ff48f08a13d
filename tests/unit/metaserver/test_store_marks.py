"""A server on an old copy or a clone of a disk deletes nothing until an operator confirms it. Backups are off, unless a test
sets them up."""

from __future__ import annotations

import asyncio
import errno
import json
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, closing
from pathlib import Path
from typing import Any

import pytest

from keelfs.admin.node import cluster_view, image_download, node_directory
from keelfs.admin.node.bucket_keys import BucketKeys
from keelfs.admin.node.health import judge
from keelfs.admin.node.node_settings import complete
from keelfs.admin.node.problems import ProblemKind
from keelfs.admin.stores import store_owner
from keelfs.base.errors import ClientError, FsError
from keelfs.cli.commands.gc import gc
from keelfs.cli.commands.volume import claim_volume, destroy_volume
from keelfs.client.data.own_marks import OwnMarks
from keelfs.client.data.volume_store import VolumeStore
from keelfs.client.session.meta_client import MetaClient
from keelfs.client.volume_url import VolumeUrl
from keelfs.core.cluster import history
from keelfs.metaserver.data import mark_watch
from keelfs.objects import marks, ownership, sharing
from keelfs.protos import admin_pb2
from keelfs.protos import meta_pb2 as pb
from keelfs.rpc.admin_client import admin
from tests.kit.servers.disk_images import clone_disk
from tests.kit.servers.stream_peer import Harness, serving
from tests.kit.waiting import until
from tests.unit.metaserver.archived import KEY, Bucket, Fault, ask, back_up, deletable, detach, remove
from tests.unit.metaserver.raft_nodes import grown_cluster

pytestmark = [pytest.mark.usefixtures("short_grace"), pytest.mark.full]


@pytest.fixture(autouse=True)
def quickly(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mark_watch, "INTERVAL_S", 0.02)


@pytest.fixture
async def bucket(tmp_path: Path) -> Bucket:
    """A store, and the disks "original" and "clone" of a server whose volume has the file 1."""
    (tmp_path / "objects").mkdir()
    bucket = Bucket(tmp_path / "objects")
    async with server(tmp_path / "original") as site:
        await site.make_volume(store=bucket.store.url, trash_days=0)
        await ask(site, lambda client: store_owner.take_ownership_at(client, client.volume("vol")))
        await write(bucket, site, 1)
    clone_disk(tmp_path / "original", tmp_path / "clone")
    return bucket


def server(data: Path, *, has_keys: bool = True) -> AbstractAsyncContextManager[Harness]:
    return serving(data, volume=False, delete_delay_s=0.0, buckets=BucketKeys() if has_keys else None)


@asynccontextmanager
async def node(data: Path) -> AsyncIterator[Harness]:
    async with serving(data, volume=False, name="n1", peer_listen="127.0.0.1:0") as site:
        await until(lambda: site.server.leader_state)
        yield site


@asynccontextmanager
async def mounted(site: Harness) -> AsyncIterator[OwnMarks]:
    async with (meta := await MetaClient.connect(VolumeUrl.parse(url(site)), "test")):
        with closing(VolumeStore(meta.settings)) as store:
            await until(lambda: meta.connected)
            yield OwnMarks(meta, store, "vol")


def url(site: Harness) -> str:
    return f"keel://{site.listen}/vol"


def mark_keys(bucket: Bucket) -> list[str]:
    return [info.key for info in bucket.store.list("vol/shared/") if sharing.is_mark(info.key)]


def chunks(bucket: Bucket) -> int:
    return len(list(bucket.store.list("vol/chunks/")))


async def write(bucket: Bucket, site: Harness, number: int) -> None:
    """Write a file, and wait until the leader has recorded that."""
    await bucket.write(peer := await site.peer(), number)
    await detach(peer)
    await until(lambda: is_recorded(bucket, site))


def is_recorded(bucket: Bucket, site: Harness) -> bool:
    position = history.encode(history.position(site.server.store, 1))
    return any(position.hex() in key for key in mark_keys(bucket))


async def collect_garbage(site: Harness) -> None:
    await asyncio.to_thread(gc, url(site), delete=True, older_than="0s", processes=1, admin_at=site.admin)


async def claim(site: Harness) -> None:
    await asyncio.to_thread(claim_volume, url(site), admin_at=site.admin)


async def verdict(site: Harness) -> Any:
    return judge(await asyncio.to_thread(cluster_view.query_group, [site.admin], admin))


async def finding(site: Harness) -> str:
    return "".join(str(problem) for problem in (await verdict(site)).problems if problem.kind is ProblemKind.STORE_FORKED)


async def require_unforked(bucket: Bucket, site: Harness) -> None:
    await ask(site, lambda client: store_owner.require_unforked(client, client.volume("vol"), bucket.store))


async def test_an_old_disk_deletes_nothing_until_it_is_confirmed(bucket: Bucket, tmp_path: Path) -> None:
    async with server(tmp_path / "original") as site:
        await write(bucket, site, 2)
    async with server(tmp_path / "clone") as site:
        assert "keelfs volume claim keel://SERVER/vol" in await until(lambda: finding(site))
        await remove(peer := await site.peer(), 1)
        await until(lambda: ask(site, lambda client: client.volume("vol").slices_pending_deletion))
        assert not await deletable(peer)
        with pytest.raises(ClientError, match="deletes no data"):
            await collect_garbage(site)
        with pytest.raises(ClientError, match="deletes no data"):
            await asyncio.to_thread(destroy_volume, url(site), yes=True, force=True, admin_at=site.admin)
        assert chunks(bucket) == 2
        await claim(site)
        await until(lambda: deletable(peer))
        assert not await finding(site)


async def test_a_clone_beside_the_original_stops_both(bucket: Bucket, tmp_path: Path) -> None:
    async with server(tmp_path / "original") as original, server(tmp_path / "clone") as clone:
        await write(bucket, clone, 2)
        await write(bucket, original, 3)
        for site in (original, clone):
            with pytest.raises(ClientError, match="deletes no data"):
                await collect_garbage(site)
            assert await finding(site)
    assert chunks(bucket) == 3


async def test_a_clone_and_its_original_that_take_turns_keep_each_others_data(bucket: Bucket, tmp_path: Path) -> None:
    for number, disk in enumerate(("clone", "original"), 2):
        async with server(tmp_path / disk) as site:
            await write(bucket, site, number)
    for disk in ("clone", "original"):
        async with server(tmp_path / disk, has_keys=False) as site:
            with pytest.raises(ClientError, match="deletes no data"):
                await collect_garbage(site)
    assert chunks(bucket) == 3


async def test_confirming_an_unchanged_old_disk_stops_the_original(bucket: Bucket, tmp_path: Path) -> None:
    async with server(tmp_path / "original") as site:
        await write(bucket, site, 2)
    async with server(tmp_path / "clone", has_keys=False) as site:
        await claim(site)
    async with server(tmp_path / "original") as site:
        await until(lambda: finding(site))


async def test_an_old_disk_does_not_adopt_the_objects_of_a_later_volume_with_the_same_name(
    bucket: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with server(tmp_path / "original") as site:
        await asyncio.to_thread(destroy_volume, url(site), yes=True, force=True, admin_at=site.admin)
        await site.make_volume(store=bucket.store.url)
        await ask(site, lambda client: store_owner.take_ownership_at(client, client.volume("vol")))
        await bucket.write(await site.peer(), 2)
        await require_unforked(bucket, site)
    async with server(tmp_path / "clone", has_keys=False) as site:
        monkeypatch.setattr(store_owner, "admin", lambda *_, **__: admin(site.admin))  # it has the original's address
        with pytest.raises(ClientError, match="deletes no data"):
            await collect_garbage(site)
        await claim(site)
        await require_unforked(bucket, site)


async def test_mounts_keep_the_marks_if_the_servers_have_no_keys(bucket: Bucket, tmp_path: Path) -> None:
    async with server(tmp_path / "original", has_keys=False) as site, mounted(site) as mount:
        await mount.leave()
    async with server(tmp_path / "clone", has_keys=False) as site, mounted(site) as mount:
        with pytest.raises(FsError, match="deletes no data"):
            await mount.require_unforked()
        assert "deletes no data" in str((await verdict(site)).warnings)
        await claim(site)
        assert "deletes no data" not in str(await verdict(site))
        await mount.require_unforked()


async def test_one_mount_at_a_time_gets_a_turn_and_so_does_the_last_that_leaves(
    bucket: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(mark_watch, "TURN_S", 3600.0)
    async with server(tmp_path / "original", has_keys=False) as site:
        first, last = await site.peer(), await site.peer()
        assert (await first.read(offer_mark={})).mark_turn == pb.MARK_TURN_NOW
        assert (await last.read(offer_mark={"leaving": True})).mark_turn == pb.MARK_TURN_LATER
        await detach(first)
        assert (await last.read(offer_mark={})).mark_turn == pb.MARK_TURN_LATER
        assert (await last.read(offer_mark={"leaving": True})).mark_turn == pb.MARK_TURN_NOW
        await require_unforked(bucket, site)
        assert (await last.read(offer_mark={})).mark_turn == pb.MARK_TURN_NEEDLESS


async def test_a_mount_that_invents_marks_stops_nobody_else(bucket: Bucket, tmp_path: Path) -> None:
    async with server(tmp_path / "original", has_keys=False) as site:
        liar, innocent = await site.peer(), await site.peer()
        invented = [b"short", b"\xff" * 16, history.encode(history.Position(1, 1))]
        assert (await liar.read(judge_marks={"positions": invented})).unknown_marks == invented
        assert (await liar.read(judge_marks={"positions": invented * marks.JUDGED_MAX})).errno == errno.EINVAL
        await remove(innocent, 1)
        await until(lambda: deletable(innocent))
        assert not await finding(site)


async def test_a_forked_volume_keeps_its_backups(bucket: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with server(tmp_path / "original") as site:
        await write(bucket, site, 2)
    monkeypatch.setattr(mark_watch, "INTERVAL_S", 3600.0)  # the expiry itself must look
    async with server(tmp_path / "clone") as site:
        await ask(site, lambda client: client.set_backups(bucket.store.url, KEY))
        await ask(site, lambda client: client.set_volume("vol", '{"backup_count": 1}'))
        for _ in range(3):
            await back_up(site)
        assert len(bucket.earlier()) == 3
        await claim(site)
        await back_up(site)
        await until(lambda: len(bucket.earlier()) == 1)


async def test_a_store_that_hangs_delays_no_change_and_no_stop(
    bucket: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fault = Fault(monkeypatch, "list", "shared/", hangs=True)
    async with server(tmp_path / "original") as site:
        await fault.wait_for_hits()
        await bucket.write(await site.peer(), 2)
        assert not await finding(site)
    fault.end()


async def test_restarts_restores_and_recoveries_need_no_further_confirmation(bucket: Bucket, tmp_path: Path) -> None:
    async with server(tmp_path / "original") as site:
        await ask(site, lambda client: image_download.download(client.save_image(), tmp_path / "image"))
        await write(bucket, site, 2)
        await require_unforked(bucket, site)
    settings = complete(name="n1", listen="127.0.0.1:100")
    await asyncio.to_thread(node_directory.restore, tmp_path / "image", tmp_path / "restored", settings)
    async with node(tmp_path / "restored") as site:
        await ask(site, lambda client: store_owner.take_ownership_at(client, client.volume("vol"), store_owner.Effort.ASKED))
        async with site.server.resources.pressure.paused():
            clone_disk(tmp_path / "restored", tmp_path / "survivor")
        await bucket.write(await site.peer(), 3)
        await require_unforked(bucket, site)
    await asyncio.to_thread(node_directory.recover_alone, tmp_path / "survivor")
    async with node(tmp_path / "survivor") as site:
        await ask(site, lambda client: store_owner.take_ownership_at(client, client.volume("vol"), store_owner.Effort.ASKED))
        await require_unforked(bucket, site)


async def test_a_new_leader_knows_the_marks_of_the_old_one(tmp_path: Path) -> None:
    (tmp_path / "objects").mkdir()
    bucket = Bucket(tmp_path / "objects")
    async with grown_cluster(tmp_path, buckets=BucketKeys()) as (first, *others):
        async with first.harness.admin_stub() as stub:
            changes = json.dumps({"store": bucket.store.url})
            volume = await stub.SetVolume(admin_pb2.SetVolumeRequest(name="vol", settings_json=changes))
        ownership.write(bucket.store, "vol", ownership.Owner(volume.owner, json.loads(volume.settings_json)["uuid"]))
        await write(bucket, first.harness, 1)
        await first.stop()
        leader = await until(lambda: next((other for other in others if other.leads), None), "a new leader")
        await write(bucket, leader.harness, 2)
        await leader.server.leader_state.marks.require_unforked(volume.id)


async def test_a_mark_stays_foreign_when_a_server_with_the_same_epoch_reaches_its_count(bucket: Bucket, tmp_path: Path) -> None:
    """That happens after a return to a snapshot of the machine's memory."""
    async with server(tmp_path / "original") as site:
        await write(bucket, site, 2)
        count, epoch = history.position(site.server.store, 1)
        ahead = history.encode(history.Position(count + 2, epoch))
        bucket.store.put(f"{mark_keys(bucket)[0][:-34]}{ahead.hex()}_0", [b""])
        for number in (3, 4):
            with pytest.raises(store_owner.Forked):
                await require_unforked(bucket, site)
            await write(bucket, site, number)
