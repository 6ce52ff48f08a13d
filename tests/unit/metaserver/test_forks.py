"""Restored and forked states: no number is used twice, and only the cluster that owns the store accepts writes."""

from __future__ import annotations

import asyncio
import errno
import itertools
import shutil
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import Any

import pytest

from keelfs.admin.node import cluster_view, image_download, node_directory
from keelfs.admin.node.bucket_keys import BucketKeys
from keelfs.admin.node.free_ports import free_port_pair
from keelfs.admin.node.health import judge
from keelfs.admin.node.node_settings import complete
from keelfs.admin.stores import store_owner
from keelfs.base.errors import FsError
from keelfs.base.tasks import cancel_all
from keelfs.client.data import owner_watch
from keelfs.client.data.volume_store import VolumeStore
from keelfs.client.session.meta_client import MetaClient
from keelfs.client.volume_url import VolumeUrl
from keelfs.config import own_certificates
from keelfs.core.cluster import forks
from keelfs.core.entry import SLICE_IDS, SetVolume
from keelfs.core.tree import trash
from keelfs.metaserver.replica import distances
from keelfs.objects import ownership
from keelfs.objects.stores import open_store
from keelfs.objects.volume_settings import VolumeSettings
from keelfs.protos import meta_pb2 as pb
from keelfs.rpc.admin_client import AdminClient, admin
from tests.kit.servers.disk_images import clone_disk
from tests.kit.servers.stream_peer import Harness, Peer, ino_of, serving
from tests.kit.waiting import until
from tests.unit.metaserver.raft_nodes import grown_cluster

pytestmark = pytest.mark.usefixtures("short_grace")

N1 = complete(name="n1", listen="127.0.0.1:100")
COUNT = 1 << 16


@pytest.fixture(autouse=True)
def quickly(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("keelfs.metaserver.data.store_watch.INTERVAL_S", 0.02)
    monkeypatch.setattr(owner_watch, "INTERVAL_S", 0.02)
    monkeypatch.setattr(owner_watch, "REPORTING_S", 0.02)


async def ask(site: Harness, call: Callable[[AdminClient], Any]) -> Any:
    with admin(site.admin) as client:
        return await asyncio.to_thread(call, client)


async def take_ownership(site: Harness) -> None:
    await ask(site, lambda client: store_owner.take_ownership_at(client, client.volume("vol"), store_owner.Effort.FORCED))


@asynccontextmanager
async def original_server(home: Path, **config: Any) -> AsyncIterator[Harness]:
    """A server with a volume that owns its store."""
    (home / "objects").mkdir()
    async with serving(home / "first", volume=False, **config) as site:
        await site.make_volume(store=f"file://{home}/objects")
        await take_ownership(site)
        yield site


async def save(site: Harness, file: Path) -> None:
    await ask(site, lambda client: image_download.download(client.save_image(), file))


@asynccontextmanager
async def node(data: Path) -> AsyncIterator[Harness]:
    async with serving(data, volume=False, name="n1", peer_listen="127.0.0.1:0") as site:
        await until(lambda: site.server.leader_state)
        yield site


@asynccontextmanager
async def restored(file: Path, data: Path) -> AsyncIterator[Harness]:
    await asyncio.to_thread(node_directory.restore, file, data, N1)
    async with node(data) as site:
        yield site


async def numbers(site: Harness) -> tuple[int, int, int]:
    """Allocate and return the first of COUNT slice numbers, an inode number and a session number."""
    peer = await site.peer()
    allocated = await peer.change(allocate_ids=pb.AllocateIds(kind=SLICE_IDS, count=COUNT))
    return allocated.first_id, ino_of(await peer.create(b"%d" % allocated.first_id)), peer.attached.session


def require_distinct(*used: tuple[int, int, int]) -> None:
    slices, inodes, sessions = (sorted(kind) for kind in zip(*used, strict=True))
    assert all(after - before >= COUNT for before, after in itertools.pairwise(slices))
    assert len(set(inodes)) == len(set(sessions)) == len(used)


async def test_the_test_harness_ignores_the_certificate_note_of_an_earlier_server(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    address = f"127.0.0.1:{free_port_pair()}"
    own_certificates.of_node("earlier")
    own_certificates.remember([address], own_certificates.own_note())
    async with serving(tmp_path / "data", volume=False, admin=address) as site:
        assert not (await ask(site, lambda client: client.status())).sessions


@pytest.mark.full
async def test_restored_and_recovered_clusters_never_allocate_the_same_number(tmp_path: Path) -> None:
    async with original_server(tmp_path) as site:
        await site.peer()
        await save(site, tmp_path / "monday")
        used = [await numbers(site)]
    for name in ("a", "b"):
        async with restored(tmp_path / "monday", tmp_path / name) as site:
            assert not (await ask(site, lambda client: client.status())).sessions  # their allocated numbers may have been used
            used.append(await numbers(site))
    clone_disk(tmp_path / "b", tmp_path / "survivor")
    await asyncio.to_thread(node_directory.recover_alone, tmp_path / "survivor")
    for name in ("b", "survivor"):
        async with node(tmp_path / name) as site:
            used.append(await numbers(site))
    require_distinct(*used)


@pytest.mark.full
async def test_an_adoption_skips_the_former_owners_numbers_even_without_randomness(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(distances, "spread", lambda: 0)
    async with original_server(tmp_path) as site:
        await save(site, tmp_path / "monday")
        firsts = [(await numbers(site))[0]]
    for name in "abc":
        async with restored(tmp_path / "monday", tmp_path / name) as site:
            await take_ownership(site)
            firsts.append((await numbers(site))[0])
    assert all(after - before > distances.APART // 2 for before, after in itertools.pairwise(firsts))


async def test_a_copy_of_a_data_directory_allocates_other_slices_and_inodes_than_the_original(tmp_path: Path) -> None:
    async with original_server(tmp_path):
        pass
    clone_disk(tmp_path / "first", tmp_path / "copy")
    firsts = []
    for name in ("first", "copy"):
        async with serving(tmp_path / name, volume=False) as site:
            first_slice, ino, _ = await numbers(site)
            assert (await numbers(site))[:2] == (first_slice + COUNT, ino + 1)  # numbers are skipped only once for each start
            firsts.append((first_slice, ino))
    for original, copy in zip(*firsts, strict=True):
        assert min(original, copy) > forks.RESTART
        assert original != copy


async def test_a_trash_that_is_enabled_first_after_a_restart_gets_no_number_of_a_lost_file(tmp_path: Path) -> None:
    async with serving(tmp_path / "first", volume=False) as site:
        await site.make_volume(trash_days=0)
        async with site.server.resources.pressure.paused():
            clone_disk(tmp_path / "first", tmp_path / "copy")
        lost = ino_of(await (await site.peer()).create(b"lost"))
    async with serving(tmp_path / "copy", volume=False) as site:
        volume = await ask(site, lambda client: client.volume("vol"))
        assert not (await site.server.leader_state.writes.call(SetVolume(volume.id, '{"trash_days":1}'))).errno
        assert trash.of_volume(site.server.store, volume.id).ino > lost


@pytest.mark.full
async def test_a_node_that_joined_a_restarted_server_skips_numbers_when_it_leads(tmp_path: Path) -> None:
    """The restarted server stops before its first write, so it has not skipped any."""
    async with grown_cluster(tmp_path) as (restarted, *joined):
        await restarted.stop()
        await until(lambda: any(node.leads for node in joined), "a new leader")
        first_slice, ino, _ = await numbers(next(node for node in joined if node.leads).harness)
        assert min(first_slice, ino) > forks.RESTART


def adopt(home: Path) -> None:
    with closing(open_store(f"file://{home}/objects")) as store:
        ownership.write(store, "vol", ownership.Owner("other", "another uuid", "vol"))


async def is_refused(peer: Peer) -> bool:
    return (await peer.create(b"%d" % time.monotonic_ns())).errno == errno.EROFS


async def problems(site: Harness) -> str:
    view = await asyncio.to_thread(cluster_view.query_group, [site.admin], admin)
    return "\n".join(problem.text for problem in judge(view).problems)


async def test_a_volume_is_read_only_while_another_cluster_owns_its_store(tmp_path: Path) -> None:
    async with original_server(tmp_path, buckets=BucketKeys()) as site:
        await site.make_volume("other")
        peer, neighbor = await site.peer(), await site.peer(volume="other")
        await peer.create(b"kept")
        adopt(tmp_path)
        await until(lambda: is_refused(peer))
        assert "its store belongs to volume 'vol' of cluster 'other'" in (await peer.unlink(b"kept")).detail
        assert "volume 'vol' accepts no writes" in await problems(site)
        assert not (await peer.lookup(b"kept")).errno
        assert not await is_refused(neighbor)
    async with serving(tmp_path / "first", volume=False) as site:  # a leader that cannot read the store knows it too
        peer = await site.peer()
        assert await is_refused(peer)
        await take_ownership(site)
        assert not await is_refused(peer)
        assert "accepts no writes" not in await problems(site)


@pytest.mark.parametrize("damage", ["gone", "garbled"])
async def test_a_missing_or_garbled_ownership_record_does_not_block_writes(
    tmp_path: Path, damage: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    checks, owners = [], BucketKeys.of_volume
    monkeypatch.setattr(BucketKeys, "of_volume", lambda *arguments: checks.append(0) or owners(*arguments))
    async with original_server(tmp_path, buckets=BucketKeys()) as site:
        if damage == "gone":
            shutil.rmtree(tmp_path / "objects")
        else:
            (tmp_path / "objects" / ownership.record_key("vol")).write_text("<html>")
        peer = await site.peer()
        await until(lambda: len(checks) > 3)
        assert not await is_refused(peer)


def test_ownership_is_not_read_from_the_previous_store_during_an_outage(tmp_path: Path) -> None:
    (tmp_path / "objects").mkdir()
    adopt(tmp_path)
    with closing(VolumeStore(VolumeSettings(f"file://{tmp_path}/away", previous_store=f"file://{tmp_path}/objects"))) as store:
        assert owner_watch.read_owners(store, ["vol"], ownership.OwnerId("own", "uuid")) == []


async def test_a_false_ownership_report_blocks_only_the_reporting_session(tmp_path: Path) -> None:
    async with original_server(tmp_path) as site:
        liar, innocent = await site.peer(), await site.peer()
        await liar.read(report_owner=pb.StoreOwner(cluster="other", name="vol"))
        assert await is_refused(liar)
        assert not await is_refused(innocent)
        await liar.read(report_owner=pb.StoreOwner())
        assert not await is_refused(liar)


async def test_a_mount_notices_a_lost_store_if_the_servers_have_no_keys(tmp_path: Path) -> None:
    async def can_write() -> bool:
        mkdir = pb.MkDir(parent=meta.root, name=b"%d" % time.monotonic_ns(), mode=0o755)
        try:
            return bool(await meta.change(pb.Request(mkdir=mkdir)))
        except FsError as error:
            return error.errno != errno.EROFS

    async def cannot_write() -> bool:
        return not await can_write()

    async with original_server(tmp_path) as site:
        meta = await MetaClient.connect(VolumeUrl.parse(f"keel://{site.listen}/vol"), "test")
        with closing(VolumeStore(meta.settings)) as store:
            watch = asyncio.create_task(owner_watch.watch_owner(meta, store, "vol"))
            try:
                adopt(tmp_path)
                await until(cannot_write)
                verdict = judge(await asyncio.to_thread(cluster_view.query_group, [site.admin], admin))
                assert f"reported by session {meta.session_id}" in str(verdict.warnings)
                assert "its store belongs" not in str(verdict.problems), "a tenant must not be able to degrade the verdict"
                await take_ownership(site)
                await until(can_write)
            finally:
                await cancel_all([watch])
                await meta.close()
