"""Partial leases: a mount leases a large directory but loads only some entries. Here, 3 entries count as large."""

from __future__ import annotations

import asyncio
import os
import random
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from keelfs.base.errors import FsError
from keelfs.client.lease import demand, held_directories, local_state
from keelfs.core import footprint
from keelfs.metaserver.lease import records
from keelfs.protos import meta_pb2 as pb
from tests.kit.budget import Budget
from tests.kit.client.kernel_calls import answer, close, write
from tests.kit.client.local_mount import USER
from tests.kit.waiting import until
from tests.unit.client.lease_scene import Scene, change_and_check, scene

OLD = [f"old{n}" for n in range(40)]


@pytest.fixture(autouse=True)
def small(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(footprint, "WHOLE_ENTRIES_MAX", 2)
    monkeypatch.setattr(records, "NAMES_MAX", 8)
    monkeypatch.setattr(local_state, "SHED_ENTRIES", 2)


@pytest.fixture
async def both(tmp_path: Path) -> AsyncIterator[Scene]:
    """Mount `one` has a partial lease on `d`, where mount `two` has created files."""
    async with scene(tmp_path) as mounts:
        await mounts.two.mkdir("d")
        for name in OLD:
            await mounts.two.write(f"d/{name}", name.encode())
        await mounts.two.sync()
        # A lease does not cover files that another mount has open.
        await until(lambda: not len(mounts.harness.server.leader_state.tables.open_files))
        await mounts.one.take("d")
        assert mounts.one.meta.router.state.partial.unloaded
        yield mounts


@pytest.fixture
def loads(monkeypatch: pytest.MonkeyPatch) -> list[bytes]:
    """The names that mounts have loaded."""
    names, load = [], records.load
    monkeypatch.setattr(records, "load", lambda txn, ino, name, *rest: names.append(name) or load(txn, ino, name, *rest))
    return names


@pytest.mark.full
async def test_a_writer_adds_and_removes_files_with_few_requests(both: Scene, loads: list[bytes]) -> None:
    new = [f"new{n}" for n in range(30)]
    for name in new:
        await both.one.write(f"d/{name}")
    assert len(loads) <= 6  # until the filter has all names
    with pytest.raises(FsError, match="EEXIST"):
        await both.one.mkdir("d/old39")
    for name in OLD[:-1]:
        await both.one.unlink(f"d/{name}")
    assert len(loads) <= 6 + 1 + 6
    listing = await both.one.meta.read(pb.Request(readdir={"ino": await both.one.ino("d")}))
    assert [entry.name.decode() for entry in listing.entries] == ["old39", *new]
    assert await both.one.holds("d")


@pytest.mark.full
@pytest.mark.parametrize("directory", ["d", "whole"])
async def test_a_listing_by_name_has_the_changes_of_the_leaseholder(both: Scene, directory: str) -> None:
    await both.one.mkdir("whole")
    for name in ("z", "y", "x"):
        await both.one.write(f"{directory}/{name}", b"data")
    await both.one.unlink(f"{directory}/y")
    for mount in (both.one, both.two):
        assert await both.one.holds(directory)
        items, following = await mount.fs.listings.by_name(await both.one.ino(directory), b"p", 9)
        assert ([(entry.name, entry.attr.fields.size) for entry in items], following) == ([(b"x", 4), (b"z", 4)], None)


async def test_loading_entries_does_not_restore_names_removed_in_the_journal(both: Scene) -> None:
    both.store.open.clear()
    await both.one.write("d/waits for its pack", bytes(9000))
    for name in ("old5", "old6", "old4"):
        await both.one.unlink(f"d/{name}")
    assert b"old5" in both.at_server("d")  # no load has waited for the journal
    for name in (b"old5", b"old6"):
        with pytest.raises(FsError, match="ENOENT"):
            await both.one.meta.read(pb.Request(lookup={"parent": await both.one.ino("d"), "name": name}))


@pytest.mark.full
async def test_other_mounts_see_changes_to_a_file_loaded_after_the_lease_was_granted(both: Scene) -> None:
    ino = await both.two.ino("d/old7")  # cached
    await both.one.take("d")
    await both.one.rename("d/old7", "d/moved")
    await both.one.write("d/moved", b"longer than before")
    assert await both.one.holds("d/moved")
    assert (await answer(both.two.fs.attributes.getattr(ino, None))).fields.size == len(b"longer than before")


@pytest.mark.full
async def test_a_listing_does_not_cache_contents_replaced_in_the_journal(both: Scene) -> None:
    leaseholder = both.one
    for name in ("old7", "old8"):
        await leaseholder.rename(f"d/{name}", f"d/{name}.loaded")
    await leaseholder.sync()
    both.store.open.clear()
    for name, data in (("old8", bytes(9000)), ("old7", b"new7")):  # the second waits for the pack of the first
        ino = await leaseholder.ino(f"d/{name}.loaded")
        opened = await answer(leaseholder.fs.io.open(ino, os.O_WRONLY, USER))
        await write(leaseholder.fs, ino, opened.fh, 0, data)
        await close(leaseholder.fs, ino, opened.fh)
    await leaseholder.fs.listings.with_maps(await leaseholder.ino("d"))
    both.store.open.set()
    await both.two.find("d/missing")  # recalls the lease
    assert await leaseholder.read("d/old7.loaded") == b"new7"


@pytest.mark.full
async def test_rmdir_fails_if_the_directory_has_only_unloaded_entries(both: Scene) -> None:
    await both.one.take("")
    with pytest.raises(FsError, match="ENOTEMPTY"):
        await answer(both.one.fs.names.rmdir(both.one.fs.root, b"d", USER))


async def test_only_the_leaseholder_may_load_entries(both: Scene) -> None:
    with pytest.raises(FsError, match="EAGAIN"):
        await both.two.meta.read(pb.Request(load_entries={"ino": await both.one.ino("d"), "name": b"old1"}))


async def test_a_mount_that_fills_a_directory_keeps_its_lease(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(local_state, "INODES_MAX", 10)
    async with scene(tmp_path) as both:
        await both.one.mkdir("d")
        for name in OLD:
            await both.one.write(f"d/{name}", name.encode())
            assert await both.one.holds(f"d/{name}")
        assert len(both.one.meta.router.state.inodes) <= 10
        await both.one.rename("d/old0", "d/old1")
        assert await both.one.holds("d/old1")
        assert await both.two.read("d/old1") == b"old0"


@pytest.mark.full
async def test_mounts_stay_coherent_under_random_changes_with_partial_leases(
    tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch, budget: Budget
) -> None:
    monkeypatch.setattr(demand.Demand, "count", lambda *_, **__: 1000)
    for seed in budget.seeds():
        monkeypatch.setattr(local_state, "INODES_MAX", 8 + seed % 12)
        monkeypatch.setattr(held_directories, "RESOLVED_MAX", 4 + seed % 12)
        async with scene(tmp_path_factory.mktemp("round"), trash_days=seed % 2) as both:
            for path in ("a", "a/b", "c"):
                await both.one.mkdir(path)
                for name in OLD[:3]:
                    await both.one.write(f"{path}/{name}")
            workers = 1 + seed % 4
            await asyncio.gather(
                *[change_and_check(both, random.Random(f"{seed} {n}"), n, 300 // workers) for n in range(workers)]
            )
