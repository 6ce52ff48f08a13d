"""How the leader bounds the work for deep trees, and for files with hard links in many directories."""

from __future__ import annotations

import asyncio
from collections import Counter

import pytest

from keelfs.core import codec, keys, reads
from keelfs.core import entry as ops
from keelfs.core.access.grant import Grant, Role
from keelfs.core.inode import ancestors
from keelfs.core.space import quotas
from keelfs.core.tree import tree_removal
from keelfs.metaserver.access.subtree import Subtree
from keelfs.metaserver.background import recharger
from keelfs.metaserver.lease.headroom import HeadroomKeeper
from keelfs.metaserver.lease.table import LeaseTable
from keelfs.metaserver.limits.work import WORK_MAX, Work
from keelfs.metaserver.mirror import follower
from keelfs.metaserver.replica.writes import WriteLimits, Writes
from tests.kit.waiting import until
from tests.unit.metaserver.instant_log import Bench, SlowLog

ROOT = ops.ROOT


class Scene(Bench):
    async def do(self, *operations):
        results = await asyncio.gather(*[self.change(self.session, op) for op in operations])
        assert not any(result.errno for result in results)
        return [result.inode.ino for result in results]

    async def chain(self, parent, levels):
        for _ in range(levels):
            [parent] = await self.do(ops.MkDir(parent, b"d", 0o755, 0, ROOT))
        return parent

    async def spread(self, count):
        """Create a file with a hard link in each of `count` new directories. Return the file and the directories."""
        root = self.volume.root
        places = await self.do(*[ops.MkDir(root, b"%d" % number, 0o755, 0, ROOT) for number in range(count)])
        [file] = await self.do(ops.Create(places[0], b"f", 0o644, 0, True, ROOT))
        await self.do(*[ops.Link(file, place, b"f", ROOT) for place in places[1:]])
        return file, places


@pytest.fixture
async def scene():
    bench = Scene()
    await bench.make_volume()
    bench.session = await bench.open_session()
    return bench


def item(op):
    return ops.Item(1, 1, 0, op)


def creates(parent, count):
    return [ops.Create(parent, b"f%d" % number, 0o644, 0, True, ROOT) for number in range(count)]


def largest_entry(scene, inodes):
    return max(Counter([reads.getattr(scene.store, ino).version for ino in inodes]).values())


@pytest.mark.full
async def test_many_changes_in_a_deep_directory_do_not_share_one_entry(scene):
    root = scene.volume.root
    bottom = await scene.chain(root, 400)
    [high] = await scene.do(ops.MkDir(root, b"high", 0o755, 0, ROOT))
    assert largest_entry(scene, await scene.do(*creates(root, 300))) == 300
    inodes = await scene.do(ops.Rename(root, b"high", bottom, b"high", 0, ROOT), *creates(high, 300))
    assert largest_entry(scene, inodes) < 60, "the state did not show yet how deep they are"
    deep, shallow = [scene.writes.work_of(item(*creates(parent, 1)), 0) for parent in (high, root)]
    assert (deep > 100, shallow) == (True, 0)


@pytest.mark.full
async def test_a_pending_rename_into_a_deep_directory_limits_the_size_of_the_next_entry(scene):
    root = scene.volume.root
    bottom = await scene.chain(root, 400)
    [high] = await scene.do(ops.MkDir(root, b"high", 0o755, 0, ROOT))
    log = SlowLog()
    writes = Writes(log, scene.store, lambda: 1, limits=WriteLimits(entries_in_progress=4))
    for operations in ([ops.Rename(root, b"high", bottom, b"high", 0, ROOT)], creates(high, 300), creates(root, 1)):
        for op in operations:
            writes.submit(item(op), b"", lambda _: None)
        await asyncio.sleep(0)
    [lone, following] = [len(hint.items) for _, hint, _ in log.proposed]
    assert lone == 1 < following < 60


@pytest.mark.full
async def test_the_work_estimate_of_a_run_includes_the_depth_of_its_directories(scene):
    bottom = await scene.chain(scene.volume.root, 400)
    shallow, deep = [
        Work(scene.store).add(item(ops.Run(tuple(creates(parent, 2)), (0, 0)))) for parent in (scene.volume.root, bottom)
    ]
    assert (shallow, deep > 200) == (0, True)


async def test_the_work_estimate_includes_the_depth_of_unapplied_directories(scene):
    work = Work(scene.store)
    for ino in range(1000, 1300):
        work.add(item(ops.MkDir(ino, b"d", 0o755, 0, ROOT, ino + 1)))
    assert work.units > WORK_MAX


async def test_the_work_estimate_of_a_deep_run_includes_its_accounts_and_each_step(scene):
    """Unlike a single change, a run shares no accounts with the rest of its entry."""

    def marginal_work(op):
        work = Work(scene.store)
        work.add(item(op))
        return work.add(item(op))

    bottom = await scene.chain(scene.volume.root, 100)
    unlink, file = ops.Unlink(bottom, b"f", ROOT), ops.CreateFile(bottom, b"f", 0o644, 0, ROOT, 0, 0, 0, 0)
    assert min(marginal_work(ops.Run((unlink,), (0,))), marginal_work(file)) > 5 * marginal_work(unlink)
    assert marginal_work(ops.Run((unlink,) * 200, (0,) * 200)) > 200 * marginal_work(unlink)
    assert marginal_work(ops.Run((file,) * 200, (0,) * 200)) < 2 * marginal_work(file)


@pytest.mark.full
async def test_the_work_estimate_of_an_unlink_step_includes_the_remaining_link(scene):
    """A file with a backlog is charged to the directory of its last link as soon as the other links are gone."""
    file, [place] = await scene.spread(1)
    await scene.do(ops.Link(file, await scene.chain(scene.volume.root, 400), b"f", ROOT))
    scene.store.put(keys.backlog(file), codec.encode_backlog(place, again=False))
    for removal in (ops.Unlink(place, b"f", ROOT), ops.Rename(place, b"g", place, b"f", 0, ROOT)):
        alone, as_step = [Work(scene.store).add(item(op)) for op in (removal, ops.Run((removal,), (0,)))]
        assert as_step >= alone > 200


@pytest.mark.full
async def test_a_mirror_applies_changes_in_deep_directories_in_small_batches(scene):
    def entries(parent):
        sources = [ops.Entry(1, 0, (item(op),)) for op in creates(parent, 100)]
        return list(follower.group_into_entries(scene.store, [ops.MirrorRecord(0, b"", b"x", entry) for entry in sources]))

    assert len(entries(scene.volume.root)) == 1
    assert max(map(len, entries(await scene.chain(scene.volume.root, 400)))) < 10


async def test_the_work_estimate_of_a_write_includes_unapplied_hard_links(scene):
    file, places = await scene.spread(1)
    earlier = Work(scene.store)
    for number in range(1000):
        earlier.add(item(ops.Link(file, places[0], b"%d" % number, ROOT)))
    assert Work(scene.store, [earlier]).add(item(ops.Fallocate(file, 0, 0, 1))) > WORK_MAX


async def test_a_file_in_thousands_of_directories_is_handled_in_bounded_steps(scene, monkeypatch):
    file, places = await scene.spread(ancestors.REACH + 100)
    store, volume = scene.store, scene.volume
    await scene.do(ops.Fallocate(file, 0, 0, 1))
    assert store.get(keys.backlog(file)) is not None
    assert HeadroomKeeper(store).scope(volume.id, places) == ()
    assert tree_removal.detached_among(store, volume.id, [file]) == []

    subtree = Subtree(store, Grant("team", Role.MOUNT, "vol", b"x"), reads.getattr(store, places[-1]))
    inode = reads.getattr(store, file)
    assert not subtree.contains(inode)
    assert subtree.work <= ancestors.REACH + 2
    assert subtree.may_enter(places[-1]), "as for a lookup"
    assert subtree.contains(inode)

    task = asyncio.create_task(recharger.run(store, scene.writes, LeaseTable(store, None, scene.clock), scene.share))
    await until(lambda: store.get(keys.backlog(file)) is None)
    task.cancel()
    assert quotas.of_directory(store, volume.root).bytes == 4096 * len(places)
