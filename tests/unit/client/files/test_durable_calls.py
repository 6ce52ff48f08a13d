"""The table "Durability" in docs/reference/filesystem.md: which calls return only when the servers have all changes."""

from __future__ import annotations

import contextlib
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Final

import pytest

from keelfs.client.blocks.settings import DataSettings
from keelfs.client.data.data_path import StoreDataPath
from keelfs.client.filesystem import FileSystem
from keelfs.client.lease.router import Router
from keelfs.client.operations import LockRange
from keelfs.client.session.meta_client import MetaClient
from keelfs.client.session.slice_service import MetaSliceService
from keelfs.client.volume_url import VolumeUrl
from keelfs.core import reads
from keelfs.core.entry import SetVolume
from keelfs.core.errors import FsError
from keelfs.core.txn import ReadTxn
from keelfs.objects.stores import open_store
from tests.kit.client.kernel_calls import answer, write
from tests.kit.client.local_mount import USER
from tests.kit.servers.stream_peer import serving

Call = Callable[[FileSystem, int, int, int], Awaitable[object]]  # file system, directory, file, handle

LOCK: Final = LockRange(7, 1, 1, 0, 2**63 - 1, 0)


@contextlib.asynccontextmanager
async def mounted(home: Path, router: type[Router] | None, *, sync: bool = False) -> AsyncIterator[tuple[FileSystem, ReadTxn]]:
    """A file system without a kernel, and the state of its server."""
    (home / "objects").mkdir()
    async with serving(home / "data") as harness:
        assert harness.server.leader_state is not None
        await harness.server.leader_state.limit_survey.run_once()  # leases are granted from now on
        meta = await MetaClient.connect(VolumeUrl.parse(f"keel://{harness.listen}/vol"), "test", router=router)
        store = open_store(f"file://{home}/objects")
        data = StoreDataPath(store, MetaSliceService(meta), DataSettings(volume="vol"))
        fs = FileSystem(meta, data)
        fs.set_sync(sync)
        yield fs, harness.server.store
        await fs.close()
        await meta.close()
        store.close()


def size_at_server(state: ReadTxn, directory: int) -> int | None:
    """Return the size of the file `f` in the server's state, or None if it does not exist there."""
    try:
        return reads.resolve(state, directory, b"f").size
    except FsError:
        return None


async def make(fs: FileSystem, flags: int = 0) -> tuple[int, int, int]:
    """Create a directory with a file in it. Return both inode numbers and the file's handle."""
    directory = (await fs.names.mkdir(fs.root, b"d", 0o755, 0, USER)).ino
    attr, opened = await fs.io.create(directory, b"f", 0o644, 0, os.O_RDWR | os.O_CREAT | flags, USER)
    return directory, attr.ino, opened.fh


async def release_lock(fs: FileSystem, directory: int, ino: int, fh: int) -> None:
    await answer(fs.locks.setlk(ino, fh, LOCK, wait=False))
    await write(fs, ino, fh, 0, b"hello")
    await answer(fs.locks.setlk(ino, fh, LOCK._replace(type=2), wait=False))


async def write_and_fsync(fs: FileSystem, directory: int, ino: int, fh: int) -> None:
    await write(fs, ino, fh, 0, b"hello")
    await answer(fs.fsync(ino, fh, False))


async def write_and_syncfs(fs: FileSystem, directory: int, ino: int, fh: int) -> None:
    await write(fs, ino, fh, 0, bytes(100_000))
    await fs.syncfs()


async def close_and_fsync_root(fs: FileSystem, directory: int, ino: int, fh: int) -> None:
    await write(fs, ino, fh, 0, bytes(100_000))
    await answer(fs.locks.flush(ino, fh, 0))
    await answer(fs.locks.release(ino, fh))
    await answer(fs.fsyncdir(fs.root, 0))


CALLS: Final[dict[str, tuple[Call, int]]] = {
    "fsync of the file": (write_and_fsync, 5),
    "fsync of the directory": (lambda fs, directory, ino, fh: answer(fs.fsyncdir(directory, 0)), 0),
    "close, and fsync of another directory": (close_and_fsync_root, 100_000),
    "syncfs": (write_and_syncfs, 100_000),
    "taking a lock": (lambda fs, directory, ino, fh: answer(fs.locks.setlk(ino, fh, LOCK, wait=False)), 0),
    "releasing a lock": (release_lock, 5),
}


@pytest.mark.full
@pytest.mark.parametrize("name", CALLS)
async def test_sync_and_lock_calls_make_leased_changes_durable(name: str, home: Path) -> None:
    call, size = CALLS[name]
    async with mounted(home, Router) as (fs, state):
        directory, ino, fh = await make(fs)
        assert size_at_server(state, directory) is None, "the change was not sent behind: the test shows nothing"
        await call(fs, directory, ino, fh)
        assert size_at_server(state, directory) == size


async def test_a_write_with_o_sync_is_durable_when_it_returns(home: Path) -> None:
    async with mounted(home, Router) as (fs, state):
        directory, ino, fh = await make(fs, os.O_SYNC)
        assert size_at_server(state, directory) is None
        await write(fs, ino, fh, 0, b"hello")
        assert size_at_server(state, directory) == 5


@pytest.mark.parametrize("sync", [False, True])
async def test_without_leases_changes_reach_the_server_synchronously(home: Path, sync: bool) -> None:
    """This covers the mount options `dirsync` and `sync`."""
    async with mounted(home, None, sync=sync) as (fs, state):
        directory, ino, fh = await make(fs)
        assert size_at_server(state, directory) == 0
        await write(fs, ino, fh, 0, b"hello")
        assert size_at_server(state, directory) == (5 if sync else 0)
        await answer(fs.locks.flush(ino, fh, 0))
        assert size_at_server(state, directory) == 5


async def test_a_setting_that_changes_during_an_attach_reaches_the_mount(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with serving(home / "data") as harness:
        leader = harness.server.leader_state
        assert leader is not None
        volume, open_session = reads.volume_by_name(harness.server.store, "vol"), leader.sessions.open

        async def change_and_open(*args, **options):
            await leader.writes.call(SetVolume(volume.id, '{"durability": "sync"}'))
            return await open_session(*args, **options)

        monkeypatch.setattr(leader.sessions, "open", change_and_open)
        meta = await MetaClient.connect(VolumeUrl.parse(f"keel://{harness.listen}/vol"), "test")
        await meta.close()
        assert meta.settings.durability == "sync"
