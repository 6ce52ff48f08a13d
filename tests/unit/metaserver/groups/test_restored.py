"""A Raft group is restored to an old state, while the other groups keep their current state."""

from __future__ import annotations

import asyncio
import json
import shutil
from pathlib import Path

import pytest

from keelfs.admin.volume import relocation
from keelfs.base.errors import ClientError
from keelfs.core import invariants, keys, reads
from keelfs.core.cluster import catalog
from keelfs.core.errors import FsError
from keelfs.metaserver.backup.archive import Archive
from keelfs.objects.local_dir import LocalDir
from tests.kit.servers.disk_images import clone_disk
from tests.kit.servers.raft_groups import Groups, groups, mkdir
from tests.kit.waiting import DEADLINE_S, until


async def save(cluster: Groups, group: int) -> None:
    await cluster.stop(group)
    clone_disk(cluster.data(group), cluster.data(group).with_name("old"))
    await cluster.start(group)


async def restore(cluster: Groups, group: int) -> None:
    await cluster.stop(group)
    shutil.rmtree(cluster.data(group))
    cluster.data(group).with_name("old").rename(cluster.data(group))
    await cluster.start(group)


async def move(cluster: Groups, group: int, *, replace_copy: bool = False) -> None:
    await cluster.admin(lambda client: relocation.move(client, "a", group, print, replace_copy=replace_copy))


@pytest.mark.rotating(3)
@pytest.mark.parametrize(
    ("path", "new_home"),
    [((1, 2), 1), *[pytest.param(*case, marks=pytest.mark.full) for case in (((2,), 1), ((1,), 2), ((2, 1), 2))]],
)
async def test_a_restored_old_volume_does_not_displace_a_newer_one_of_the_same_name(
    tmp_path: Path, path: tuple[int, ...], new_home: int
) -> None:
    """Invariant G2. `path` lists the groups that the older volume has been in."""
    async with groups(tmp_path, 2) as cluster:
        old, old_home = await cluster.create("a", path[0]), path[-1]
        await move(cluster, old_home)
        await save(cluster, old_home)
        await cluster.admin(lambda client: client.destroy_volume("a", force=True))
        new = await cluster.create("a", new_home)
        await restore(cluster, old_home)
        await until(lambda: catalog.is_outdated(cluster.sites[old_home].server.store, old.id))  # so it deletes no objects
        for group in cluster.sites:
            assert (await cluster.admin(lambda client: client.volume("a"), at=group)).id == new.id
        assert [volume.id for volume in await cluster.admin(lambda client: client.volumes())] == [new.id]
        await cluster.admin(lambda client: client.set_backups(f"file://{tmp_path}", bytes(32)))
        settings = await cluster.admin(lambda client: client.backup_settings())
        backup = await cluster.admin(lambda client: client.run_backup("a"))
        await cluster.admin(lambda client: client.of_group(old_home).flush_backups())
        latest, earlier = Archive(LocalDir(tmp_path), settings.archive, settings.secret).volumes()
        assert {entry.uuid for entry in (*latest, *earlier)} == {backup.uuid} == {json.loads(new.settings_json)["uuid"]}
        with pytest.raises(ClientError, match="another volume of that name"):
            await move(cluster, old_home, replace_copy=True)


@pytest.mark.full
@pytest.mark.parametrize("home", [2, 1])
async def test_a_move_replaces_an_outdated_copy_only_if_asked_to(tmp_path: Path, home: int) -> None:
    async with groups(tmp_path, 2) as cluster:
        volume = (await cluster.create("a", home)).id
        async with cluster.mounted("a") as meta:
            await mkdir(meta, b"before")
        await save(cluster, home)
        await move(cluster, 3 - home)
        async with cluster.mounted("a") as meta:
            after = await mkdir(meta, b"after")
        await restore(cluster, home)
        store = cluster.sites[home].server.store
        await until(lambda: catalog.is_outdated(store, volume))
        with pytest.raises(ClientError, match=r"outdated copy.*--replace-copy"):
            await move(cluster, home)
        with pytest.raises(ClientError, match="outdated copy"):
            await cluster.admin(lambda client: relocation.move(client, "a", home, print, force=True))
        await move(cluster, home, replace_copy=True)
        assert (await cluster.admin(lambda client: client.inode_info("a", path=b"after"))).attr
        assert (store.get(keys.inode(after)) is not None, list(reads.pending_deletions(store))) == (True, [])
        assert invariants.check(store) == []


@pytest.mark.full
async def test_a_mount_survives_while_a_restored_first_group_does_not_know_its_volume(tmp_path: Path) -> None:
    async with groups(tmp_path, 2) as cluster:
        await save(cluster, 1)
        await cluster.create("a", 2)
        async with cluster.mounted("a") as meta:
            session = meta.session_id
            await cluster.stop(2)
            await restore(cluster, 1)
            await until(lambda: cluster.sites[1].server.ports.refused["no-volume"] >= 2, "two searches")
            await cluster.start(2)
            await mkdir(meta, b"d")
            assert meta.session_id == session

            await cluster.admin(lambda client: client.destroy_volume("a", force=True), at=2)
            with pytest.raises(FsError):
                await asyncio.wait_for(mkdir(meta, b"e"), DEADLINE_S)
            await until(lambda: "no-volume" in str(meta.sender.error), "the mount to give up")


@pytest.mark.full
async def test_a_mount_switches_groups_if_its_copy_of_the_volume_is_outdated(tmp_path: Path) -> None:
    async with groups(tmp_path, 2) as cluster:
        await cluster.create("a", 1)
        await save(cluster, 1)
        await move(cluster, 2)
        await cluster.stop(2)
        await restore(cluster, 1)
        async with cluster.mounted("a") as meta:
            await cluster.start(2)
            await until(lambda: str(meta.dialer.current) == cluster.listen(2), "the mount at the volume's group")
            ino = await mkdir(meta, b"d")
            assert cluster.sites[2].server.store.get(keys.inode(ino)) is not None
