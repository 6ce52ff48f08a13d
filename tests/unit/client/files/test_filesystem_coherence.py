"""Others change things: notifications, races between answers and invalidations, resets."""

from __future__ import annotations

import asyncio
import os
from dataclasses import replace

import pytest

from keelfs.base.errors import FsError
from keelfs.client.cache.staleness import MARKS_MAX
from keelfs.client.filesystem import FileSystem
from keelfs.client.operations import AttrChanges
from keelfs.protos import meta_pb2 as pb
from tests.kit.client.kernel_calls import answer, at_once, lookup, make, walk
from tests.kit.client.local_meta import ROOT, LocalMeta
from tests.kit.client.local_mount import USER, Kernel, mount
from tests.kit.logs import capture_logs


async def sent(meta: LocalMeta, awaitable) -> asyncio.Task:
    """A call whose request is on its way."""
    before = len(meta.sent)
    task = asyncio.ensure_future(awaitable)
    for _ in range(10):
        await asyncio.sleep(0)
    assert len(meta.sent) > before
    return task


def chmod(meta: LocalMeta, ino: int, mode: int, *, told: bool = True) -> None:
    """By another mount."""
    meta.foreign(setattr=pb.SetAttr(ino=ino, valid=1, mode=mode), told=told)


async def test_a_foreign_change_is_seen_and_told_to_the_kernel(fs: FileSystem, meta: LocalMeta) -> None:
    kernel = Kernel()
    fs.attach_kernel(kernel)
    ino = await make(fs, ROOT, b"a")
    chmod(meta, ino, 0o600)
    assert (await answer(fs.attributes.getattr(ino, None))).fields.mode & 0o777 == 0o600
    meta.foreign(unlink=pb.Unlink(parent=ROOT, name=b"a"))
    assert await lookup(fs, ROOT, b"a") is None
    assert kernel.entries == [(ROOT, b"a")]
    assert kernel.inodes == [(ino, False), (ROOT, False), (ino, False)]


async def test_a_directory_that_was_just_made_is_watched(fs: FileSystem, meta: LocalMeta) -> None:
    """Its maker takes it for empty without ever having read it."""
    top = (await fs.names.mkdir(ROOT, b"d", 0o755, 0, USER)).ino
    assert at_once(fs.names.lookup(top, b"theirs", USER)) is None
    meta.foreign(create=pb.Create(parent=top, name=b"theirs", mode=0o600))
    assert await lookup(fs, top, b"theirs") is not None


async def test_after_a_reset_the_kernel_asks_again_for_what_it_would_keep_for_long(meta: LocalMeta) -> None:
    """Others may have changed it while nobody could tell."""
    for ttl_s, told in ((600.0, True), (1.0, False)):
        kernel = Kernel()
        fs = mount(meta, entry_ttl_s=ttl_s, attr_ttl_s=ttl_s)
        fs.attach_kernel(kernel)
        ino = await make(fs, ROOT, b"%d" % ttl_s)
        meta.reset("lost")
        meta.reset("expired")
        assert (kernel.inodes, kernel.entries) == ([], []), "there is nobody to ask yet"
        meta.reset("reconnected")
        await fs.cache.settled()
        assert ((ino, False) in kernel.inodes) is told
        assert not kernel.entries, "an old kernel would drop the names, and the mounts on them"


async def test_a_mount_that_is_back_shows_no_name_or_attribute_from_before(meta: LocalMeta) -> None:
    """The kernel would use them for another second, and the service answers the changes of other mounts from now on."""
    kernel = Kernel()
    fs = mount(meta, entry_ttl_s=1.0, attr_ttl_s=1.0)
    fs.attach_kernel(kernel)
    meta.reset("lost")
    assert kernel.expiries == 1
    meta.reset("reconnected")
    assert kernel.expiries == 2


async def test_an_open_renews_the_size_that_the_kernel_uses(meta: LocalMeta) -> None:
    """A program that opens a file by a name from before a lost connection would otherwise read up to the old size."""
    kernel = Kernel()
    fs = mount(meta, entry_ttl_s=1.0, attr_ttl_s=1.0)
    fs.attach_kernel(kernel)
    ino = await make(fs, ROOT, b"a")
    fs.locks.release(ino, (await fs.io.open(ino, os.O_RDONLY, USER)).fh)
    assert kernel.inodes == [], "these attributes are current"
    meta.reset("lost")
    meta.reset("reconnected")
    kernel.inodes.clear()
    fs.locks.release(ino, (await fs.io.open(ino, os.O_RDONLY, USER)).fh)
    assert kernel.inodes == [(ino, False)]


async def test_a_name_is_asked_for_again_when_its_file_is_found_to_be_gone(fs: FileSystem, meta: LocalMeta) -> None:
    """Another mount has put a new file in its place, and nobody has told us yet."""
    old = await make(fs, ROOT, b"a")
    assert (await lookup(fs, ROOT, b"a")).ino == old
    meta.foreign(unlink=pb.Unlink(parent=ROOT, name=b"a"), told=False)
    meta.populate(ROOT, [b"a"])
    with pytest.raises(FsError):
        await answer(fs.io.open(old, os.O_RDONLY, USER))
    assert (await lookup(fs, ROOT, b"a")).ino == meta.path(b"a").ino


async def test_an_answer_that_an_invalidation_has_overtaken_is_not_kept(fs: FileSystem, meta: LocalMeta) -> None:
    ino = await make(fs, ROOT, b"a")
    chmod(meta, ino, 0o600)
    meta.holding = True
    old = await sent(meta, fs.attributes.getattr(ino, None))
    chmod(meta, ino, 0o640)
    meta.deliver()
    assert (await old).fields.mode & 0o777 == 0o600
    meta.holding = False
    assert (await answer(fs.attributes.getattr(ino, None))).fields.mode & 0o777 == 0o640


async def test_an_older_answer_does_not_replace_a_newer_one(fs: FileSystem, meta: LocalMeta) -> None:
    meta.populate(ROOT, [b"a"])
    ino = meta.path(b"a").ino
    meta.holding = True
    old = await sent(meta, fs.attributes.getattr(ino, None))
    new = await sent(meta, fs.attributes.setattr(ino, AttrChanges(1, 0o600, 0, 0, 0, 0, 0, 0), None, USER))
    meta.deliver(-1)
    meta.deliver()
    await asyncio.gather(old, new)
    assert at_once(fs.attributes.getattr(ino, None)).fields.mode & 0o777 == 0o600


async def test_a_lookup_that_was_overtaken_by_our_unlink_does_not_bring_the_name_back(fs: FileSystem, meta: LocalMeta) -> None:
    meta.populate(ROOT, [b"a"])
    meta.holding = True
    looked = await sent(meta, fs.names.lookup(ROOT, b"a", USER))
    removed = await sent(meta, fs.names.unlink(ROOT, b"a", USER))
    meta.deliver(-1)
    meta.deliver()
    await asyncio.gather(looked, removed)
    meta.holding = False
    assert await lookup(fs, ROOT, b"a") is None


async def test_a_miss_that_was_overtaken_by_our_create_does_not_hide_the_name(fs: FileSystem, meta: LocalMeta) -> None:
    meta.holding = True
    looked = await sent(meta, fs.names.lookup(ROOT, b"a", USER))
    made = await sent(meta, fs.names.mkdir(ROOT, b"a", 0o755, 0, USER))
    meta.deliver(-1)
    meta.deliver()
    await asyncio.gather(looked, made)
    assert (await lookup(fs, ROOT, b"a")).ino == meta.path(b"a").ino


async def test_a_page_that_was_overtaken_leaves_the_name_in_doubt(fs: FileSystem, meta: LocalMeta) -> None:
    meta.populate(ROOT, [b"a", b"b"])
    meta.holding = True
    listing = await sent(meta, fs.listings.readdir(ROOT, fs.listings.opendir(ROOT, USER).fh, 0, plus=True))
    meta.foreign(unlink=pb.Unlink(parent=ROOT, name=b"a"))
    meta.foreign(create=pb.Create(parent=ROOT, name=b"c", mode=0o600))
    meta.deliver()
    await listing
    meta.holding = False
    assert await lookup(fs, ROOT, b"a") is None
    assert (await lookup(fs, ROOT, b"c")) is not None
    assert (await lookup(fs, ROOT, b"b")) is not None


async def test_a_reset_forgets_everything(fs: FileSystem, meta: LocalMeta) -> None:
    kernel = Kernel()
    fs.attach_kernel(kernel)
    top = (await fs.names.mkdir(ROOT, b"d", 0o755, 0, USER)).ino
    ino = await make(fs, top, b"a")
    attr, opened = await fs.io.create(top, b"open", 0o644, 0, os.O_RDWR, USER)
    chmod(meta, ino, 0o755, told=False)
    meta.populate(top, [b"new"])
    meta.reset("lost")
    assert (await answer(fs.attributes.getattr(ino, None))).fields.mode == meta.inode(ino).mode
    assert (await lookup(fs, top, b"new")) is not None
    assert (attr.ino, True) in kernel.inodes
    fs.locks.release(attr.ino, opened.fh)


async def test_a_reset_overtakes_what_is_under_way(fs: FileSystem, meta: LocalMeta) -> None:
    ino = await make(fs, ROOT, b"a")
    chmod(meta, ino, 0o600)
    meta.holding = True
    old = await sent(meta, fs.attributes.getattr(ino, None))
    page = await sent(meta, fs.listings.readdir(ROOT, fs.listings.opendir(ROOT, USER).fh, 0, plus=True))
    chmod(meta, ino, 0o755, told=False)
    meta.populate(ROOT, [b"quiet"])
    meta.holding = False
    meta.reset("lost")
    meta.deliver()
    await asyncio.gather(old, page)
    assert (await answer(fs.attributes.getattr(ino, None))).fields.mode == meta.inode(ino).mode
    assert (await lookup(fs, ROOT, b"quiet")) is not None


@pytest.mark.full
async def test_the_memory_of_caches_is_bounded(meta: LocalMeta) -> None:
    fs = mount(meta, attrs_max=1000, entries_max=10_000, huge_directory=5_000)
    for d in range(20):
        top = (await fs.names.mkdir(ROOT, b"d%d" % d, 0o755, 0, USER)).ino
        names = [b"n%d" % n for n in range(1000)]
        meta.populate(top, names)
        fs.cache.dirs.drop(top)
        for name in names[:5]:
            await lookup(fs, top, name)
        await fs.cache.settled()
    assert len(fs.cache.attrs) <= 1000
    assert fs.cache.dirs.weight() <= 10_000 + 8192
    for d in range(20):
        top = meta.path(b"d%d" % d).ino
        assert (await lookup(fs, top, b"n77")).ino == meta.path(b"d%d" % d, b"n77").ino


async def test_what_a_listing_has_shown_does_not_outlast_the_commit_of_a_file(fs: FileSystem, meta: LocalMeta) -> None:
    """After a lost connection the file counts as changed by others, so that its commit did not update the cached attributes."""
    attr, opened = await fs.io.create(ROOT, b"a", 0o644, 0, os.O_WRONLY | os.O_CREAT, USER)
    await answer(fs.io.write(attr.ino, opened.fh, 0, memoryview(b"written"), False))
    meta.reset("lost")
    await walk(fs, ROOT)
    await answer(fs.locks.flush(attr.ino, opened.fh, 0))
    fs.locks.release(attr.ino, opened.fh)
    assert (await answer(fs.attributes.getattr(attr.ino, None))).fields.size == 7


async def test_an_own_change_shows_although_many_invalidations_overtook_its_answer() -> None:
    """Beyond MARKS_MAX, every answer under way counts as overtaken. The cache kept the attributes from before the change."""
    meta = LocalMeta()
    fs = mount(meta)
    before = (await answer(fs.attributes.getattr(ROOT, None))).fields.nlink
    meta.holding = True
    making = asyncio.ensure_future(fs.names.mkdir(ROOT, b"d", 0o755, 0, USER))
    await asyncio.sleep(0)
    for ino in range(1000, 1001 + MARKS_MAX):
        fs.cache.notified(pb.Notification(inval_inode=pb.InvalInode(ino=ino)))
    meta.holding = False
    meta.deliver()
    await making
    assert (await answer(fs.attributes.getattr(ROOT, None))).fields.nlink == before + 1


async def test_a_mount_without_the_right_to_cache_always_asks(fs: FileSystem, meta: LocalMeta) -> None:
    kernel = Kernel()
    fs.attach_kernel(kernel)
    meta.attachment = replace(meta.attachment, uncached=True)
    with capture_logs() as logs:
        meta.reset("reconnected")
    assert "has lost the right to cache" in str(logs)
    ino = await make(fs, ROOT, b"a")
    assert await lookup(fs, ROOT, b"b") is None
    chmod(meta, ino, 0o600, told=False)
    meta.foreign(create=pb.Create(parent=ROOT, name=b"b", mode=0o600), told=False)
    assert (await answer(fs.attributes.getattr(ino, None))).fields.mode & 0o777 == 0o600
    assert await lookup(fs, ROOT, b"b") is not None
    assert not kernel.may_cache
    meta.attachment = replace(meta.attachment, uncached=False)
    meta.reset("reconnected")
    await lookup(fs, ROOT, b"b")
    assert at_once(fs.names.lookup(ROOT, b"b", USER)) is not None
    assert kernel.may_cache
