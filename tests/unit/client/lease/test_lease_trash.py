"""A mount empties the trash under leases, which allow only removals and do not block the service's own changes."""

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

pytestmark = pytest.mark.usefixtures("long_hold")


@pytest.fixture(autouse=True)
def _independent_of_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("keelfs.core.tree.trash.hour_name", lambda _: b"2026-01-01-00")


@pytest.fixture
async def both(tmp_path: Path) -> AsyncIterator[Scene]:
    async with scene(tmp_path, trash_days=1) as mounts:
        yield mounts


USER_TRASH = f".trash/2026-01-01-00/{USER.uid}"


def writes(both: Scene) -> Writes:
    return both.harness.server.leader_state.writes


async def list_paths(mount: Mount, path: str = USER_TRASH) -> list[str]:
    page = await mount.meta.read(pb.Request(readdir={"ino": await mount.ino(path), "limit": 4096}))
    return [f"{path}/{entry.name.decode()}" for entry in page.entries]


async def empty_directory(mount: Mount, ino: int) -> None:
    for entry in (await mount.meta.read(pb.Request(readdir={"ino": ino, "limit": 4096}))).entries:
        if entry.type == DIRECTORY_TYPE:
            await answer(mount.fs.names.lookup(ino, entry.name, USER))
            await empty_directory(mount, entry.ino)
            await mount.fs.names.rmdir(ino, entry.name, USER)
        else:
            await mount.fs.names.unlink(ino, entry.name, USER)


async def open_removed(mount: Mount, ino: int) -> int:
    """Open a file at the second attempt, as the kernel does."""
    with pytest.raises(FsError, match="ESTALE"):
        await answer(mount.fs.io.open(ino, os.O_RDWR, USER))
    return (await answer(mount.fs.io.open(ino, os.O_RDWR, USER))).fh


async def fill_trash(both: Scene, directories: int, *, whole: bool = False) -> None:
    """Create a tree with 16 files per directory, and remove it: in one operation if `whole`, otherwise name by name."""
    await both.two.mkdir("tree")
    for directory in range(directories):
        await both.two.mkdir(f"tree/{directory}")
        for file in range(16):
            await both.two.write(f"tree/{directory}/{file}", b"data")
    if not whole:
        await empty_directory(both.two, await both.two.ino("tree"))
    tables = both.harness.server.leader_state.tables
    await tables.leases.await_recalls(tables.leases.full_recalls(both.two.meta.attachment.volume_id))
    await until(lambda: not len(tables.open_files))
    if whole:
        await writes(both).call(ops.RemoveTree(both.two.fs.root, b"tree", False, ops.ROOT))


async def remove_until_leased(mount: Mount, path: str = USER_TRASH) -> list[str]:
    """Remove files until their directory is leased. Return the paths of the remaining entries."""
    paths = await list_paths(mount, path)
    while not await mount.holds(path):
        await mount.unlink(paths.pop(0))
    return paths


@pytest.mark.parametrize("whole", [False, True])
@pytest.mark.parametrize("directories", [4, pytest.param(32, marks=pytest.mark.full)])
async def test_emptying_the_trash_batches_requests_and_log_entries(both, monkeypatch, directories, whole):
    monkeypatch.setattr("keelfs.core.footprint.WHOLE_ENTRIES_MAX", 32)
    await fill_trash(both, directories, whole=whole)
    store, files = both.harness.server.store, 16 * directories
    sent, submit, keys_written = Counter[str](), both.one.meta.session.submit, list[int]()

    def counted(request, **options):
        sent[request.WhichOneof("op")] += not request.at_ns
        return submit(request, **options)

    monkeypatch.setattr(both.one.meta.session, "submit", counted)
    monkeypatch.setattr(store, "on_written", lambda trace: keys_written.append(len(trace) // 2))
    await empty_directory(both.one, await both.one.ino(USER_TRASH))
    await until(lambda: not both.at_server(USER_TRASH))
    await until(lambda: not next(reads.orphans(store), 0))
    assert sent["unlink"] + sent["rmdir"] <= 8
    assert sent["acquire_lease"] + sent["load_entries"] <= directories + 16
    assert len(keys_written) <= 32 + files // 4  # log entries
    assert sum(keys_written) <= 14 * files + 100


@pytest.mark.parametrize("remover", ["one", "two"])
async def test_the_leaseholder_sees_a_new_trash_entry_immediately(both, remover):
    await fill_trash(both, 1)
    mount = getattr(both, remover)
    await mount.mkdir("live")
    await mount.write("live/newcomer")
    before = await remove_until_leased(both.one)
    await mount.unlink("live/newcomer")
    if mount is both.two:
        await mount.sync()
    assert [path.rpartition("-")[2] for path in await list_paths(both.one) if path not in before] == ["newcomer"]


async def test_another_mount_sees_removals_from_a_leased_trash_directory(both):
    await fill_trash(both, 1)
    assert await remove_until_leased(both.one) == await list_paths(both.two)


async def test_an_eviction_from_the_trash_ends_the_lease_on_the_trash_directory(both):
    await fill_trash(both, 1)
    path = (await remove_until_leased(both.one))[0]
    await writes(both).call(ops.Sweep(both.one.meta.attachment.volume_id, 9, (), 1 << 62, victims=(await both.one.ino(path),)))
    await until(lambda: not both.one.meta.router.state.in_trash)
    assert await both.one.find(path) is None


async def test_an_open_file_survives_its_removal_from_a_leased_trash_directory(both):
    await fill_trash(both, 1)
    leaseholder, path = both.one, (await remove_until_leased(both.one))[0]
    ino = int(path.rpartition("/")[2].split("-")[1])  # as by a bind mount; a path in the trash allows no writer
    handle = await open_removed(leaseholder, ino)
    assert both.harness.server.leader_state.tables.open_files.held(ino)
    assert (await leaseholder.meta.read(pb.Request(read_slices={"ino": ino, "chunks": 1}))).extents
    await leaseholder.unlink(path)
    await leaseholder.sync()
    assert await read(leaseholder.fs, ino, handle, 0, 9) == b"data"
    await close(leaseholder.fs, ino, handle)


async def test_a_restore_from_a_leased_trash_directory_goes_through_the_service(both):
    await fill_trash(both, 1)
    await both.one.mkdir("live")
    path = (await remove_until_leased(both.one))[0]
    await both.one.rename(path, "live/back")
    assert (both.at_server("live"), await both.one.read("live/back")) == ([b"back"], b"data")


async def test_restoring_a_tree_ends_the_trash_leases_inside_it(both):
    await fill_trash(both, 1, whole=True)
    (top,) = await list_paths(both.one)
    await remove_until_leased(both.one, f"{top}/0")
    await both.two.rename(top, "back")
    await until(lambda: not both.one.meta.router.state.in_trash)


async def test_a_restore_of_a_tree_waits_for_the_removals_in_it(both):
    await fill_trash(both, 1, whole=True)
    (top,) = await list_paths(both.one)
    first, *others = await remove_until_leased(both.one, f"{top}/0")
    place, leases = await both.one.place(first), both.harness.server.leader_state.tables.leases
    source, recalled = await both.two.place(top), leases.recalled
    async with both.unlogged():
        await both.one.fs.names.unlink(*place, USER)
        restore = asyncio.ensure_future(both.two.fs.names.rename(*source, both.two.fs.root, b"back", 0, USER))
        await until(lambda: leases.recalled > recalled)
        assert both.at_server("") == []
    await restore
    assert len(both.at_server("back/0")) == len(others)


@pytest.mark.sampled(3)
@pytest.mark.parametrize("fails_over", [False, True])
@pytest.mark.parametrize("restored", ["file", "tree", "file that is removed again"])
async def test_a_late_removal_from_the_trash_does_not_delete_a_restored_file(tmp_path, restored, fails_over):
    async with scene(tmp_path, trash_days=1, sets_aside=True) as both:
        await fill_trash(both, 1, whole=restored == "tree")
        top = (await list_paths(both.one))[0]
        paths = await remove_until_leased(both.one, f"{top}/0" if restored == "tree" else USER_TRASH)
        ino, places = await both.one.ino(paths[0]), [await both.one.place(path) for path in paths[:2]]
        await both.one.sync()
        async with both.unlogged():
            for place in places:
                await both.one.fs.names.unlink(*place, USER)
            await both.expire_with_loss()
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
            assert places[1][1] not in both.at_server(USER_TRASH)


@pytest.mark.parametrize("event", ["eviction", "expiry", "failover"])
async def test_unsent_trash_removals_and_later_writes_survive_a_sweep_or_failover(tmp_path, monkeypatch, event):
    async with scene(tmp_path, trash_days=1, sets_aside=True) as both:
        await fill_trash(both, 1)
        leaseholder, store, volume = both.one, both.harness.server.store, both.one.meta.attachment.volume_id
        await leaseholder.mkdir("live")
        paths = (await remove_until_leased(leaseholder))[:3]
        inodes, places = [await leaseholder.ino(path) for path in paths], [await leaseholder.place(path) for path in paths]
        await leaseholder.write("live/new", b"old")
        await leaseholder.sync()
        async with both.unlogged():
            for place in places:
                await leaseholder.fs.names.unlink(*place, USER)
            await leaseholder.write("live/new", b"new")
            if event == "failover":
                both.harness.fail_over()
            else:
                monkeypatch.setattr("keelfs.core.tree.trash._DAY_S", -86400 if event == "expiry" else 86400)
                for _ in range(2):
                    await writes(both).call(ops.Sweep(volume, 99, (), 1 << 62, victims=(inodes[1],) * (event == "eviction")))
        await leaseholder.sync()
        assert await both.two.read("live/new") == b"new"
        await until(lambda: not footprint.find_all(store, inodes))


async def test_a_leased_trash_directory_shows_files_removed_without_a_lease(both):
    await fill_trash(both, 1)
    await both.two.write("newcomer")
    before = await remove_until_leased(both.one)
    await both.one.unlink("newcomer")
    assert not await both.one.holds("")
    assert len(await list_paths(both.one)) == len(before) + 1


async def test_the_lease_does_not_let_another_user_remove_entries(both):
    await fill_trash(both, 1)
    parent, name = await both.one.place((await remove_until_leased(both.one))[0])
    stranger = pb.Cred(uid=USER.uid + 1)
    with pytest.raises(FsError, match="EACCES"):
        await both.one.meta.change(pb.Request(unlink=pb.Unlink(parent=parent, name=name, cred=stranger)))
