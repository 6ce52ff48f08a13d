"""`mv` across a junction removes its source only when the copy is durable. Two volumes with leases, without a kernel."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from pathlib import Path

import pytest

from keelfs.base.errors import FsError
from keelfs.client.junctions.routing import Junctions
from keelfs.client.junctions.volumes import AttachedVolumes, VolumeClient
from keelfs.client.lease.router import Router
from keelfs.client.session.meta_client import MetaClient
from keelfs.client.volume_url import VolumeUrl
from keelfs.core import entry
from keelfs.fuseclient.takeover.records import open_records
from keelfs.fuseclient.takeover.tree import RecordedTree
from keelfs.fuseclient.takeover.volume import RecordedVolume
from tests.kit.client.kernel_calls import answer
from tests.kit.client.local_mount import USER
from tests.unit.client.lease_scene import Mount, Scene, Store, scene

DATA = b"x" * 9000
OTHER_THREAD = USER._replace(pid=USER.pid + 1)


@dataclass
class Tree:
    """Two volumes, with `inner` attached at up/j of `outer`.

    `inner.two` is a separate mount of the inner volume. Each call of `worker` starts a new worker that takes over the mount.
    """

    outer: Mount
    inner: Scene
    worker: Callable[[], Junctions]

    async def ino(self, junctions: Junctions, path: str) -> int:
        ino = junctions.root
        for name in path.split("/"):
            ino = (await answer(junctions.names.lookup(ino, name.encode(), USER))).ino
        return ino

    async def begin_move(self) -> Junctions:
        """Begin to move the tree `d` into the attached volume, with a rename that fails with EXDEV."""
        junctions = self.worker()
        target = await self.ino(junctions, "up/j/to")
        with pytest.raises(FsError, match="EXDEV"):
            await junctions.names.rename(junctions.root, b"d", target, b"d", 0, USER)
        return junctions

    def has_copy(self) -> bool:
        return b"f" in self.inner.at_server("to")


@pytest.fixture
async def tree(tmp_path: Path) -> AsyncIterator[Tree]:
    async with scene(tmp_path / "server") as top, contextlib.AsyncExitStack() as stack:
        await top.harness.make_volume(name="inner")
        url, store = VolumeUrl.parse(f"keel://{top.harness.listen}/inner"), Store()
        inner = Scene(top.harness, store, *[Mount(await MetaClient.connect(url, name, router=Router), store) for name in "ab"])
        for mount in (inner.one, inner.two):
            stack.push_async_callback(mount.meta.close)
            stack.push_async_callback(mount.fs.close)
        await top.two.mkdir("up")
        await top.two.write("up/beside")
        up = await top.one.ino("up")
        await answer(top.one.fs.names.lookup(up, b"beside", USER))  # this recalls the lease
        assert not (await top.harness.server.leader_state.writes.call(entry.SetJunction(up, b"j", "inner"))).errno
        await top.one.mkdir("d")
        await top.one.write("d/f", DATA)
        await top.one.sync()
        await inner.one.mkdir("to")
        await inner.one.write("to/first", DATA)  # waits for allocations of inode and slice numbers
        await inner.one.sync()

        async def start(name: str) -> VolumeClient:
            return VolumeClient(inner.one.meta, inner.one.fs, inner.one.fs)

        def worker() -> Junctions:
            records = open_records(tmp_path, continues=(tmp_path / "records").exists())
            stack.callback(records.slots.close)
            log = RecordedTree(records, RecordedVolume(records.top, continues=True), is_proven=True)
            log.begin_serving = lambda name: None
            junctions = Junctions(AttachedVolumes(VolumeClient(top.one.meta, top.one.fs, top.one.fs), start, log))
            stack.callback(junctions.volumes._watching.cancel)
            return junctions

        yield Tree(top.one, inner, worker)


@pytest.mark.full
@pytest.mark.parametrize("after_takeover", [False, True])
async def test_a_move_across_a_junction_unlinks_the_source_only_after_the_copy_is_durable(
    tree: Tree, after_takeover: bool
) -> None:
    junctions = await tree.begin_move()
    if after_takeover:
        junctions = tree.worker()
        await tree.ino(junctions, "up/j/to")
    await tree.inner.one.write("to/f", DATA)
    assert not tree.has_copy()
    await answer(junctions.names.unlink(await tree.ino(junctions, "d"), b"f", OTHER_THREAD))
    assert tree.has_copy()
    await answer(junctions.names.rmdir(junctions.root, b"d", OTHER_THREAD))
    assert not junctions.volumes.moves


async def test_a_move_across_a_junction_keeps_the_source_file_if_the_copy_is_set_aside(tree: Tree) -> None:
    junctions = await tree.begin_move()
    async with tree.inner.unlogged():
        await tree.inner.one.write("to/f", DATA)
        await answer(junctions.names.unlink(await tree.ino(junctions, "up"), b"beside", USER))  # it waits for nothing
        await tree.inner.expire_with_loss()
        await tree.inner.two.write("to/f", b"theirs")
    source = await tree.ino(junctions, "d")
    for _ in range(2):
        with pytest.raises(FsError, match="set aside"):
            await answer(junctions.names.unlink(source, b"f", USER))
    with pytest.raises(FsError, match="set aside"):
        await answer(junctions.fsyncdir(junctions.root, 0))
    await answer(junctions.names.unlink(source, b"f", USER))


async def test_the_fsync_of_a_directory_covers_the_volumes_below_it_and_no_others(tree: Tree) -> None:
    """When `sync` runs in a bind mount, the mount sees only the fsync of a directory."""
    junctions = tree.worker()
    await tree.ino(junctions, "up/j/to")
    tree.inner.store.open.clear()
    await tree.inner.one.write("to/f", DATA)
    await answer(junctions.fsyncdir(await tree.ino(junctions, "d"), 0))
    assert not tree.has_copy()
    syncing = asyncio.ensure_future(answer(junctions.fsyncdir(await tree.ino(junctions, "up"), 0)))
    asyncio.get_running_loop().call_soon(tree.inner.store.open.set)
    await syncing
    assert tree.has_copy()
