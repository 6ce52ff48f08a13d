"""A mount empties the trash under leases, which allow only removals and do not keep the service out."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from keelfs.base.errors import FsError
from keelfs.core import entry as ops
from keelfs.core import reads
from keelfs.core.model import DIRECTORY_TYPE
from keelfs.metaserver.replica.writes import Writes
from keelfs.protos import meta_pb2 as pb
from tests.kit.client.kernel_calls import answer, close, read
from tests.kit.client.local_mount import USER
from tests.kit.waiting import until
from tests.unit.client.lease_scene import Mount, Scene, scene


@pytest.fixture
async def both(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Scene]:
    monkeypatch.setattr("keelfs.core.tree.trash.hour_name", lambda _: b"2026-01-01-00")
    monkeypatch.setattr("keelfs.client.lease.held_directories.IDLE_S", 3600)
    monkeypatch.setattr("keelfs.metaserver.lease.lessor.SHARE", 1e9)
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
    assert sent["acquire_lease"] <= directories + 16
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
