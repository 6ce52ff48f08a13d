"""A mount empties the trash under leases, which allow only removals and do not keep the service out."""

from __future__ import annotations

import asyncio
import os
from collections import Counter
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from keelfs.base.errors import FsError
from keelfs.core import entry as ops
from keelfs.core import footprint, reads
from keelfs.core.model import DIRECTORY_TYPE
from keelfs.metaserver.replica.writes import Writes
from keelfs.protos import meta_pb2 as pb
from tests.kit.client.kernel_calls import answer, close, read
from tests.kit.client.local_mount import USER
from tests.kit.waiting import until
from tests.unit.client.lease_scene import Mount, Scene, scene


@pytest.fixture(autouse=True)
def _independent_of_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("keelfs.core.tree.trash.hour_name", lambda _: b"2026-01-01-00")
    monkeypatch.setattr("keelfs.client.lease.held_directories.IDLE_S", 3600)
    monkeypatch.setattr("keelfs.metaserver.lease.lessor.SHARE", 1e9)


@pytest.fixture
async def both(tmp_path: Path) -> AsyncIterator[Scene]:
    async with scene(tmp_path, trash_days=1) as made:
        yield made


PLACE = f".trash/2026-01-01-00/{USER.uid}"


def writes(both: Scene) -> Writes:
    return both.harness.server.leader_state.writes


async def listed(mount: Mount, path: str = PLACE) -> list[str]:
    page = await mount.meta.read(pb.Request(readdir={"ino": await mount.ino(path), "limit": 4096}))
    return [f"{path}/{entry.name.decode()}" for entry in page.entries]


async def empty(mount: Mount, ino: int) -> None:
    for entry in (await mount.meta.read(pb.Request(readdir={"ino": ino, "limit": 4096}))).entries:
        if entry.type == DIRECTORY_TYPE:
            await empty(mount, entry.ino)
            await mount.fs.names.rmdir(ino, entry.name, USER)
        else:
            await mount.fs.names.unlink(ino, entry.name, USER)


async def open_removed(mount: Mount, ino: int) -> int:
    """Open a file at the second attempt, as the kernel does."""
    with pytest.raises(FsError, match="ESTALE"):
        await answer(mount.fs.io.open(ino, os.O_RDWR, USER))
    return (await answer(mount.fs.io.open(ino, os.O_RDWR, USER))).fh


async def fill_trash(both: Scene, directories: int, *, whole: bool = False) -> None:
    """Remove a tree with 16 files in each directory: `whole`, or name by name."""
    await both.two.mkdir("tree")
    for directory in range(directories):
        await both.two.mkdir(f"tree/{directory}")
        for file in range(16):
            await both.two.write(f"tree/{directory}/{file}", b"data")
    if not whole:
        await empty(both.two, await both.two.ino("tree"))
    tables = both.harness.server.leader_state.tables
    await tables.leases.answered(tables.leases.everything(both.two.meta.attachment.volume_id))
    await until(lambda: not len(tables.open_files))
    if whole:
        await writes(both).call(ops.RemoveTree(both.two.fs.root, b"tree", False, ops.ROOT))


async def take(mount: Mount, path: str = PLACE) -> list[str]:
    """Remove files until their directory is leased. Returns the other entries."""
    paths = await listed(mount, path)
    while not await mount.holds(path):
        await mount.unlink(paths.pop(0))
    return paths


@pytest.mark.parametrize("whole", [False, True])
@pytest.mark.parametrize("directories", [4, pytest.param(32, marks=pytest.mark.full)])
async def test_emptying_the_trash_needs_no_request_or_entry_for_each_file(both, monkeypatch, directories, whole):
    monkeypatch.setattr("keelfs.core.footprint.WHOLE_ENTRIES_MAX", 32)
    await fill_trash(both, directories, whole=whole)
    store, files = both.harness.server.store, 16 * directories
    sent, submit, keys_written = Counter[str](), both.one.meta.session.submit, list[int]()

    def counted(request, **options):
        sent[request.WhichOneof("op")] += not request.at_ns
        return submit(request, **options)

    monkeypatch.setattr(both.one.meta.session, "submit", counted)
    monkeypatch.setattr(store, "on_written", lambda trace: keys_written.append(len(trace) // 2))
    await empty(both.one, await both.one.ino(PLACE))
    await until(lambda: not both.at_server(PLACE))
    await until(lambda: not next(reads.orphans(store), 0))
    assert sent["unlink"] + sent["rmdir"] <= 8
    assert sent["acquire_lease"] + sent["load_entries"] <= directories + 16
    assert len(keys_written) <= 32 + files // 4  # log entries
    assert sum(keys_written) <= 14 * files + 100


@pytest.mark.parametrize("remover", ["one", "two"])
async def test_the_leaseholder_sees_a_new_entry_at_once(both, remover):
    await fill_trash(both, 1)
    mount = getattr(both, remover)
    await mount.mkdir("live")
    await mount.write("live/newcomer")
    before = await take(both.one)
    await mount.unlink("live/newcomer")
    if mount is both.two:
        await mount.sync()
    assert [path.rpartition("-")[2] for path in await listed(both.one) if path not in before] == ["newcomer"]


async def test_another_mount_sees_the_removals(both):
    await fill_trash(both, 1)
    assert await take(both.one) == await listed(both.two)


async def test_an_eviction_ends_the_lease(both):
    await fill_trash(both, 1)
    path = (await take(both.one))[0]
    await writes(both).call(ops.Sweep(both.one.meta.attachment.volume_id, 9, (), 1 << 62, victims=(await both.one.ino(path),)))
    await until(lambda: not both.one.meta.router.state.in_trash)
    assert await both.one.find(path) is None


async def test_the_leader_knows_of_open_files_and_keeps_them(both):
    await fill_trash(both, 1)
    one, path = both.one, (await take(both.one))[0]
    ino = await one.ino(path)
    handle = await open_removed(one, ino)
    assert both.harness.server.leader_state.tables.open_files.held(ino)
    assert (await one.meta.read(pb.Request(read_slices={"ino": ino, "chunks": 1}))).extents
    await one.unlink(path)
    await one.sync()
    assert await read(one.fs, ino, handle, 0, 9) == b"data"
    await close(one.fs, ino, handle)


async def test_the_service_decides_a_restore(both):
    await fill_trash(both, 1)
    await both.one.mkdir("live")
    path = (await take(both.one))[0]
    await both.one.rename(path, "live/back")
    assert (both.at_server("live"), await both.one.read("live/back")) == ([b"back"], b"data")


async def test_a_restored_tree_keeps_no_lease_without_a_claim(both):
    await fill_trash(both, 1, whole=True)
    (top,) = await listed(both.one)
    await take(both.one, f"{top}/0")
    await both.two.rename(top, "back")
    await until(lambda: not both.one.meta.router.state.in_trash)


async def test_a_restore_of_a_tree_waits_for_the_removals_in_it(both):
    await fill_trash(both, 1, whole=True)
    (top,) = await listed(both.one)
    first, *others = await take(both.one, f"{top}/0")
    place, leases = await both.one.place(first), both.harness.server.leader_state.tables.leases
    source, recalled = await both.two.place(top), leases.recalled
    async with both.away():
        await both.one.fs.names.unlink(*place, USER)
        restore = asyncio.ensure_future(both.two.fs.names.rename(*source, both.two.fs.root, b"back", 0, USER))
        await until(lambda: leases.recalled > recalled)
        assert both.at_server("") == []
    await restore
    assert len(both.at_server("back/0")) == len(others)


@pytest.mark.parametrize("fails_over", [False, True])
@pytest.mark.parametrize("restored", ["file", "tree", "file that is removed again"])
async def test_a_late_removal_spares_what_was_restored(tmp_path, restored, fails_over):
    async with scene(tmp_path, trash_days=1, sets_aside=True) as both:
        await fill_trash(both, 1, whole=restored == "tree")
        top = (await listed(both.one))[0]
        paths = await take(both.one, f"{top}/0" if restored == "tree" else PLACE)
        ino, places = await both.one.ino(paths[0]), [await both.one.place(path) for path in paths[:2]]
        await both.one.sync()
        async with both.away():
            for place in places:
                await both.one.fs.names.unlink(*place, USER)
            await both.expire()
            if restored == "file that is removed again":  # from the same place, so that it gets the same name
                (directory,) = [path for path in paths if path.endswith(f"-{int(places[0][1].split(b'-')[0])}-0")]
                await both.two.rename(directory, "back")
                await both.two.rename(paths[0], path := f"back/{paths[0].rpartition('-')[2]}")
                await both.two.unlink(path)
            else:
                await both.two.rename(top if restored == "tree" else paths[0], "back")
            await both.two.sync()
            before = reads.getattr(both.harness.server.store, ino)
            if fails_over:
                both.harness.fail_over()
        await answer(both.one.meta.router.drained())
        assert reads.getattr(both.harness.server.store, ino) == before
        if restored == "tree":
            assert both.one.meta.router.journal.losses.replays
            assert await both.one.ino(f"back/0/{places[0][1].decode()}") == ino
        else:
            assert places[1][1] not in both.at_server(PLACE)


@pytest.mark.parametrize("event", ["eviction", "expiry", "failover"])
async def test_unsent_removals_and_the_writes_after_them_survive(tmp_path, monkeypatch, event):
    async with scene(tmp_path, trash_days=1, sets_aside=True) as both:
        await fill_trash(both, 1)
        one, store, volume = both.one, both.harness.server.store, both.one.meta.attachment.volume_id
        await one.mkdir("live")
        paths = (await take(one))[:3]
        inodes, places = [await one.ino(path) for path in paths], [await one.place(path) for path in paths]
        await one.write("live/new", b"old")
        await one.sync()
        async with both.away():
            for place in places:
                await one.fs.names.unlink(*place, USER)
            await one.write("live/new", b"new")
            if event == "failover":
                both.harness.fail_over()
            else:
                monkeypatch.setattr("keelfs.core.tree.trash._DAY_S", -86400 if event == "expiry" else 86400)
                for _ in range(2):
                    await writes(both).call(ops.Sweep(volume, 99, (), 1 << 62, victims=(inodes[1],) * (event == "eviction")))
        await one.sync()
        assert await both.two.read("live/new") == b"new"
        await until(lambda: not footprint.find_all(store, inodes))


async def test_the_leaseholder_sees_what_it_removes_without_a_lease(both):
    await fill_trash(both, 1)
    await both.two.write("newcomer")
    before = await take(both.one)
    await both.one.unlink("newcomer")
    assert not await both.one.holds("")
    assert len(await listed(both.one)) == len(before) + 1


async def test_the_lease_does_not_let_another_user_remove_entries(both):
    await fill_trash(both, 1)
    parent, name = await both.one.place((await take(both.one))[0])
    stranger = pb.Cred(uid=USER.uid + 1)
    with pytest.raises(FsError, match="EACCES"):
        await both.one.meta.change(pb.Request(unlink=pb.Unlink(parent=parent, name=name, cred=stranger)))
