"""Two mounts' file systems on the real server, the real metadata client and the real data path, without a kernel."""

from __future__ import annotations

import contextlib
import errno
import os
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from keelfs.base.errors import FsError
from keelfs.client.blocks.settings import DataSettings
from keelfs.client.data.data_path import StoreDataPath
from keelfs.client.filesystem import FileSystem
from keelfs.client.operations import AttrChanges
from keelfs.client.session.meta_client import MetaClient
from keelfs.client.session.slice_service import MetaSliceService
from keelfs.client.volume_url import VolumeUrl
from keelfs.objects.stores import open_store
from tests.kit.client.kernel_calls import answer, close, lookup, names, read, walk, write
from tests.kit.client.local_mount import USER
from tests.kit.waiting import until
from tests.system.client.server_process import Server

pytestmark = pytest.mark.full


@contextlib.asynccontextmanager
async def mounted(server: Server, objects: Path) -> AsyncIterator[FileSystem]:
    meta = await MetaClient.connect(VolumeUrl.parse(f"keel://{server.listen}/data"), "test")
    store = open_store(f"file://{objects}")
    data = StoreDataPath(store, MetaSliceService(meta), DataSettings(volume="data"))
    fs = FileSystem(meta, data)
    try:
        yield fs
    finally:
        await fs.close()
        await meta.close()
        store.close()


@pytest.fixture
async def pair(tmp_path: Path) -> AsyncIterator[tuple[FileSystem, FileSystem]]:
    server = Server(tmp_path / "data")
    (tmp_path / "objects").mkdir()
    await server.start()
    try:
        await server.make_volume("data")
        async with mounted(server, tmp_path / "objects") as one, mounted(server, tmp_path / "objects") as other:
            yield one, other
    finally:
        await server.kill()


async def test_what_one_mount_writes_the_other_reads(pair: tuple[FileSystem, FileSystem]) -> None:
    one, other = pair
    top = (await one.names.mkdir(one.root, b"d", 0o755, 0, USER)).ino
    for size in (0, 5, 4096, 5000, 9 << 20):
        name, content = b"f%d" % size, os.urandom(size)
        attr, opened = await one.io.create(top, name, 0o644, 0, os.O_RDWR, USER)
        for at in range(0, size, 1 << 20):
            await write(one, attr.ino, opened.fh, at, content[at : at + (1 << 20)])
        assert await read(one, attr.ino, opened.fh, 0, size + 10) == content
        await close(one, attr.ino, opened.fh)
        found = await lookup(other, top, name)
        assert found.fields.size == size
        theirs = await answer(other.io.open(found.ino, os.O_RDONLY, USER))
        assert await read(other, found.ino, theirs.fh, 0, size + 10) == content
        await close(other, found.ino, theirs.fh)
    assert len(names(await walk(other, top))) == 7


async def test_times_size_and_mode_survive(pair: tuple[FileSystem, FileSystem]) -> None:
    one, other = pair
    attr, opened = await one.io.create(one.root, b"f", 0o644, 0, os.O_RDWR, USER)
    await write(one, attr.ino, opened.fh, 0, b"hello")
    await one.attributes.setattr(attr.ino, AttrChanges(1 << 4 | 1 << 5, 0, 0, 0, 0, 7, 1234567890123456789, 0), opened.fh, USER)
    await close(one, attr.ino, opened.fh)
    found = (await lookup(other, one.root, b"f")).fields
    assert (found.size, found.mtime_s, found.mtime_nsec) == (5, 1234567890, 123456789)
    await other.attributes.setattr(attr.ino, AttrChanges(1 << 3, 0, 0, 0, 3, 0, 0, 0), None, USER)

    async def shrunk() -> bool:
        return (await answer(one.attributes.getattr(attr.ino, None))).fields.size == 3

    await until(shrunk, "the truncation is seen")


async def test_an_unlinked_file_is_readable_until_its_close(pair: tuple[FileSystem, FileSystem]) -> None:
    one, other = pair
    attr, opened = await one.io.create(one.root, b"f", 0o644, 0, os.O_RDWR, USER)
    await write(one, attr.ino, opened.fh, 0, b"hello")
    await answer(one.fsync(attr.ino, opened.fh, False))
    await other.names.unlink(one.root, b"f", USER)

    async def gone() -> bool:
        return await lookup(one, one.root, b"f") is None

    await until(gone, "the name goes")
    assert await read(one, attr.ino, opened.fh) == b"hello"
    await write(one, attr.ino, opened.fh, 5, b" again")
    await close(one, attr.ino, opened.fh)
    client = one.cache.meta
    await until(lambda: not client.session.held())


async def _replace(fs: FileSystem, content: bytes) -> int:
    """Put a new file in the place of `f`."""
    attr, opened = await fs.io.create(fs.root, b"new", 0o644, 0, os.O_RDWR, USER)
    await write(fs, attr.ino, opened.fh, 0, content)
    await close(fs, attr.ino, opened.fh)
    await fs.names.rename(fs.root, b"new", fs.root, b"f", 0, USER)
    return attr.ino


async def _gone(fs: FileSystem, ino: int) -> bool:
    try:
        opened = await answer(fs.io.open(ino, os.O_RDONLY, USER))
    except FsError as error:
        return error.errno in (errno.ENOENT, errno.ESTALE)
    await close(fs, ino, opened.fh)
    return False


async def test_what_a_second_lookup_finds_can_be_opened_though_it_is_replaced(pair: tuple[FileSystem, FileSystem]) -> None:
    """The kernel looks a name up once more when what it had is gone, and no third time."""
    one, other = pair
    first = await _replace(one, b"first")
    assert (await lookup(other, other.root, b"f")).ino == first
    second = await _replace(one, b"second")
    await until(lambda: _gone(other, first), "the first file is removed")
    other.looks_again(USER.pid)
    assert (await lookup(other, other.root, b"f")).ino == second
    third = await _replace(one, b"third")
    await _replace(one, b"fourth")
    await until(lambda: _gone(other, third), "a file that was replaced later is removed")
    opened = await answer(other.io.open(second, os.O_RDONLY, USER))
    assert await read(other, second, opened.fh, 0, 10) == b"second"
    await close(other, second, opened.fh)
    await until(lambda: _gone(other, second), "the hold of the lookup ends")


async def test_a_removed_directory_lives_on_for_those_who_are_in_it(pair: tuple[FileSystem, FileSystem]) -> None:
    one, other = pair
    for remover, stays in ((one, other), (other, other)):
        made = (await one.names.mkdir(one.root, b"d", 0o750, 0, USER)).ino
        assert (await lookup(stays, stays.root, b"d")).ino == made
        await remover.names.rmdir(remover.root, b"d", USER)

        async def nameless(ino: int = made, stays: FileSystem = stays) -> bool:
            return (await answer(stays.attributes.getattr(ino, None))).fields.nlink == 0

        await until(nameless, "the directory has no name")
        assert (await answer(stays.attributes.getattr(made, None))).fields.mode & 0o777 == 0o750
        assert await lookup(stays, made, b"f") is None
        assert await answer(stays.attributes.listxattr(made, USER)) == b""
        with pytest.raises(FsError, match="ENOENT"):
            await stays.names.mkdir(made, b"f", 0o755, 0, USER)
