"""A move that changes a file's limits stops its writer at once, and only the mounts that it concerns hear of it."""

from __future__ import annotations

import asyncio
import os

import pytest

from keelfs.base.errors import FsError
from keelfs.client.files.quota_reservation import UNIT
from keelfs.core.entry import RENAME_EXCHANGE, CountRemoved
from keelfs.metaserver.session import known_places
from keelfs.protos import meta_pb2 as pb
from tests.kit.client.kernel_calls import answer
from tests.kit.client.local_meta import ROOT
from tests.kit.client.local_mount import USER
from tests.kit.waiting import until
from tests.unit.client.session.limited_mount import Mounted

CRED = pb.Cred(skip_checks=True)


class Tree(Mounted):
    """Another mount has made `small`, which has a quota of 4 units, and `top/d`. The quota of `top` is `top_limit`."""

    def __init__(self, top_limit: int = 0) -> None:
        super().__init__(None)
        self.small, self.top = self.mkdir(ROOT, b"small"), self.mkdir(ROOT, b"top")
        self.d = self.mkdir(self.top, b"d")
        self.limit(4 * UNIT, self.small)
        if top_limit:
            self.limit(top_limit, self.top)
        self.notices: list[pb.Notification] = []
        self.meta.events.notification.subscribe(
            lambda notice: notice.HasField("limits_changed") and self.notices.append(notice)
        )

    def mkdir(self, parent: int, name: bytes) -> int:
        return self.meta.foreign(mkdir=pb.MkDir(parent=parent, name=name, mode=0o777, cred=CRED)).inode.ino

    def move(self, parent: int, name: bytes, parent2: int, flags: int = 0) -> None:
        self.meta.foreign(rename=pb.Rename(parent=parent, name=name, parent2=parent2, name2=name, flags=flags, cred=CRED))

    async def create(self, parent: int, name: bytes = b"f") -> tuple[int, int]:
        attr, opened = await self.fs.io.create(parent, name, 0o644, 0, os.O_RDWR | os.O_CREAT, USER)
        return attr.ino, opened.fh

    async def writing(self, parent: int, name: bytes = b"f") -> tuple[int, int]:
        file = await self.create(parent, name)
        assert await self.write(file, 0, UNIT) == UNIT
        return file

    async def assert_stopped(self, file: tuple[int, int], offset: int = UNIT) -> None:
        count = await self.write(file, offset, 64 * UNIT)
        assert count <= 4 * UNIT
        with pytest.raises(FsError, match="EDQUOT"):
            await self.write(file, offset + count, UNIT)
        await self.fs.cache.files[file[0]].store()
        assert self.meta.inode(file[0]).size == offset + count


@pytest.mark.parametrize("top_limit", [0, 1 << 30])
@pytest.mark.parametrize("way", ["directory", "exchanged", "exchanged with", "in two steps", "file"])
async def test_a_move_into_a_quota_stops_the_writer(way: str, top_limit: int) -> None:
    tree = Tree(top_limit)
    file = await tree.writing(tree.d)
    if way.startswith("exchanged"):
        tree.mkdir(tree.small, b"d")
        source, target = (tree.top, tree.small) if way == "exchanged" else (tree.small, tree.top)
        tree.move(source, b"d", target, RENAME_EXCHANGE)
    elif way == "in two steps":
        tree.move(tree.top, b"d", tree.mkdir(tree.top, b"box"))
        assert not tree.notices
        tree.move(tree.top, b"box", tree.small)
    elif way == "file":
        tree.move(tree.d, b"f", tree.small)
    else:
        tree.move(tree.top, b"d", tree.small)
    await tree.assert_stopped(file)


@pytest.mark.parametrize("way", ["name", "directory"])
async def test_a_move_of_another_name_stops_the_writer(way: str) -> None:
    tree = Tree()
    file = await tree.create(ROOT)
    await tree.fs.names.link(file[0], tree.d, b"g", USER)
    await tree.write(file, 0, UNIT)
    tree.move(*((tree.d, b"g") if way == "name" else (tree.top, b"d")), tree.small)
    await answer(tree.fs.attributes.getattr(*file))
    await tree.assert_stopped(file)


async def test_a_file_without_a_name_follows_its_directory() -> None:
    tree = Tree()
    attr, opened = await tree.fs.io.tmpfile(tree.d, 0o644, 0, os.O_RDWR, USER)
    await tree.write(file := (attr.ino, opened.fh), 0, UNIT)
    tree.meta.apply(CountRemoved(attr.ino, True))
    assert not tree.notices
    tree.move(tree.top, b"d", tree.small)
    tree.meta.apply(CountRemoved(attr.ino, True))
    await tree.assert_stopped(file)


@pytest.mark.parametrize("is_leaving", [False, True])
async def test_a_directory_that_the_mount_has_made_stops_sharing_the_limits_of_its_parent(is_leaving: bool) -> None:
    tree = Tree()
    source, target = (tree.small, tree.d) if is_leaving else (tree.d, tree.small)
    made = (await tree.fs.names.mkdir(source, b"made", 0o755, 0, USER)).ino
    tree.move(source, b"made", target)
    await tree.writing(made if is_leaving else source)
    await tree.assert_stopped(await tree.create(source if is_leaving else made), 0)


@pytest.mark.parametrize("top_limit", [0, 1 << 30])
async def test_an_answer_that_the_announcement_has_overtaken_serves_only_one_write(top_limit: int) -> None:
    tree = Tree(top_limit)
    file = await tree.create(tree.d)
    tree.meta.holding = True
    writing = asyncio.ensure_future(tree.write(file, 0, UNIT))
    await until(lambda: tree.meta.counts["reserve_quota"])
    tree.move(tree.top, b"d", tree.small)
    tree.meta.holding = False
    tree.meta.deliver()
    assert await writing == UNIT
    await tree.assert_stopped(file)


async def test_a_mount_hears_only_of_moves_that_concern_it_and_only_once() -> None:
    tree = Tree()
    file = await tree.writing(tree.d)
    tree.mkdir(tree.top, b"other")
    for source, target in [(tree.top, tree.small), (tree.small, tree.top)] * 3:
        tree.move(source, b"other", target)
    for source, target in [(tree.top, ROOT), (ROOT, tree.top)] * 3:
        tree.move(source, b"d", target)
    await tree.write(file, UNIT, UNIT)
    assert (len(tree.notices), tree.meta.counts["reserve_quota"]) == (0, 1)
    for source, target in [(tree.top, tree.small), (tree.small, tree.top)] * 3:
        tree.move(source, b"d", target)
    assert len(tree.notices) == 1


async def test_a_mount_that_knows_too_many_places_forgets_them(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(known_places, "PLACES_MAX", 8)
    tree = Tree()
    file = await tree.writing(tree.d)
    for number in range(8):
        await tree.fs.names.mkdir(tree.top, b"%d" % number, 0o755, 0, USER)
    assert len(tree.notices) == 1
    tree.move(tree.top, b"d", tree.small)
    await tree.assert_stopped(file)
