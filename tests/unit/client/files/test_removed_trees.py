"""A file in a tree that went to the trash stays as it is, even where a mount or the server cannot tell how it was reached."""

from __future__ import annotations

import errno
import os
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from keelfs.base.errors import FsError
from keelfs.client.lease.router import Router
from keelfs.client.session.meta_client import MetaClient
from keelfs.core import keys, reads
from keelfs.core.space import links
from keelfs.metaserver.serving import queries
from keelfs.protos import admin_pb2
from tests.kit.client.kernel_calls import answer, close, refusal
from tests.kit.client.local_mount import USER
from tests.unit.client.lease_scene import Mount, Scene, scene


@pytest.fixture
async def both(tmp_path: Path) -> AsyncIterator[Scene]:
    async with scene(tmp_path, trash_days=1) as mounts:
        for path in ("tree", "tree/a", "tree/b", "other"):
            await mounts.one.mkdir(path)
        await mounts.one.write("tree/a/f", b"data")
        await mounts.one.sync()
        yield mounts


async def remove_tree(both: Scene) -> None:
    async with both.harness.admin_stub() as stub:
        await stub.RemoveTree(admin_pb2.RemoveTreeRequest(volume="vol", path=b"tree"))


async def only_entry(both: Scene) -> str:
    """Return the path of the only entry in the trash."""
    path = ".trash"
    for _ in range(3):
        [entry] = reads.readdir(both.harness.server.store, await both.two.ino(path), 0, 9, False).entries
        path += f"/{os.fsdecode(entry.name)}"
    return path


async def test_a_program_that_the_mount_cannot_see_may_not_use_the_descriptor_of_another(
    both: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    fs, ino = both.two.fs, await both.two.ino("tree/a/f")
    opened = await answer(fs.io.open(ino, os.O_RDONLY, USER))
    await remove_tree(both)
    with monkeypatch.context() as patch:
        patch.setattr(fs.cache, "kernel", Mock())
        with pytest.raises(FsError, match="EPERM"):
            await fs.io.trash.require_changeable(ino, USER._replace(pid=0), opens=True)
    await close(fs, ino, opened.fh)


@pytest.mark.parametrize("has_live_name", [False, True])
async def test_a_file_with_many_links_is_sealed_during_a_recount(
    both: Scene, monkeypatch: pytest.MonkeyPatch, has_live_name: bool
) -> None:
    monkeypatch.setattr(queries, "_LINK_PARENTS_MAX", 1)
    for path in ("tree/b/f", "other/f")[: 1 + has_live_name]:
        await both.one.link("tree/a/f", path)
    ino = await both.two.ino("tree/a/f")
    await remove_tree(both)
    with monkeypatch.context() as patch:
        patch.setattr(links, "keys", Mock(wraps=keys, UNCOUNTED=keys.inode(ino)))  # a key that exists
        assert await both.two.fs.io.trash.is_sealed(ino, USER) == (not has_live_name)


@pytest.mark.parametrize("root", ["tree", "tree/a"])
async def test_a_mount_whose_root_is_in_the_tree_refuses_changes(both: Scene, root: str) -> None:
    meta = await MetaClient.connect(replace(both.two.meta.url, subdir=root.encode()), "inside", router=Router)
    inside, path = Mount(meta, both.store), "tree/a/f".removeprefix(f"{root}/")
    try:
        await inside.write(path, b"before")
        ino = await inside.ino(path)
        await remove_tree(both)
        assert await refusal(inside.read(path)) == errno.ESTALE  # the kernel repeats the first open of a removed file
        assert await inside.read(path) == b"before"
        assert await refusal(inside.fs.io.open(ino, os.O_WRONLY | os.O_APPEND, USER)) == errno.EPERM
        assert await refusal(inside.truncate(path, 0)) == errno.EPERM
        assert await refusal(inside.write("new")) == errno.ENOENT
    finally:
        await inside.fs.close()
        await meta.close()


async def test_an_entry_stays_sealed_if_its_attributes_leave_the_cache_after_the_lookup(
    both: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    fs, ino = both.two.fs, await both.two.ino("tree/a/f")
    await both.one.unlink("tree/a/f")
    await both.one.sync()
    path = await only_entry(both)
    assert await both.two.ino(path) == ino
    fs.cache.attrs.drop(ino)
    assert await refusal(lambda: fs.attributes.setxattr(ino, b"user.forged", b"", 0, USER)) == errno.EPERM
    fs.cache.attrs.drop(ino)
    monkeypatch.setattr(fs.cache.repeated_lookups, "has_found", lambda *_: True)  # as in the kernel's attempt after ESTALE
    opened = await answer(fs.io.open(ino, os.O_RDONLY, USER))
    assert await fs.io.trash.is_sealed(ino, USER._replace(pid=USER.pid + 1))  # it has inherited the descriptor
    await close(fs, ino, opened.fh)
    await both.two.rename(path, "back")
    fs.cache.attrs.drop(ino)
    await fs.attributes.setxattr(ino, b"user.mine", b"", 0, USER)


@pytest.mark.parametrize("moment", ["lookup", "open", "change"])
async def test_a_file_with_a_live_link_is_sealed_by_its_path_in_the_trash_whatever_is_cached(
    both: Scene, monkeypatch: pytest.MonkeyPatch, moment: str
) -> None:
    await both.one.link("tree/a/f", "other/f")
    await remove_tree(both)
    fs, entry = both.two.fs, await only_entry(both)
    top, directory = await both.two.ino(entry), await both.two.ino(f"{entry}/a")

    def forget_top(now: str) -> None:
        if now == moment:
            fs.cache.attrs.drop(top)

    forget_top("lookup")
    ino = (await answer(fs.names.lookup(directory, b"f", USER))).ino
    forget_top("open")
    monkeypatch.setattr(fs.cache.repeated_lookups, "has_found", lambda *_: True)
    opened = await answer(fs.io.open(ino, os.O_RDONLY, USER))
    forget_top("change")
    assert await refusal(lambda: fs.attributes.setxattr(ino, b"user.forged", b"", 0, USER)) == errno.EPERM
    await close(fs, ino, opened.fh)
    fs.cache.attrs.drop(other := await both.two.ino("other"))
    await answer(fs.names.lookup(other, b"f", USER))
    await fs.attributes.setxattr(ino, b"user.mine", b"", 0, USER)


async def look_up_link_below_uncached_directories(both: Scene) -> int:
    await both.one.link("tree/a/f", "other/f")
    fs, directory = both.two.fs, await both.two.ino("tree/a")
    fs.io.trash.found.put(1 << 30, (USER.pid,))  # somebody has looked into the trash
    fs.cache.attrs.drop(await both.two.ino("tree"))
    return (await answer(fs.names.lookup(directory, b"f", USER))).ino


@pytest.mark.parametrize("flags", [os.O_RDONLY, os.O_WRONLY])
async def test_a_descriptor_of_a_live_link_works_after_the_removal_whatever_was_cached(both: Scene, flags: int) -> None:
    fs, ino = both.two.fs, await look_up_link_below_uncached_directories(both)
    opened = await answer(fs.io.open(ino, flags, USER))
    await remove_tree(both)
    await both.two.ino(await only_entry(both))
    await fs.attributes.setxattr(ino, b"user.mine", b"", 0, USER)
    await close(fs, ino, opened.fh)


async def test_an_entry_is_sealed_although_its_last_lookup_found_a_live_link(both: Scene) -> None:
    fs, ino = both.two.fs, await look_up_link_below_uncached_directories(both)
    for path in ("other/f", "tree/a/f"):
        await both.one.unlink(path)
    await both.one.sync()
    assert await both.two.ino(await only_entry(both)) == ino
    assert await refusal(lambda: fs.attributes.setxattr(ino, b"user.forged", b"", 0, USER)) == errno.EPERM
