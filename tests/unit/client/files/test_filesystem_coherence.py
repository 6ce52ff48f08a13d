"""Cache coherence when other mounts make changes: notifications, races between replies and invalidations, and resets."""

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


async def start_request(meta: LocalMeta, awaitable) -> asyncio.Task:
    """Start a call, and return its task once it has sent a request."""
    before = len(meta.sent)
    task = asyncio.ensure_future(awaitable)
    for _ in range(10):
        await asyncio.sleep(0)
    assert len(meta.sent) > before
    return task


def chmod(meta: LocalMeta, ino: int, mode: int, *, notify: bool = True) -> None:
    """Change the mode as another mount would."""
    meta.foreign(setattr=pb.SetAttr(ino=ino, valid=1, mode=mode), notify=notify)


async def test_a_remote_change_is_visible_and_invalidates_the_kernel_cache(fs: FileSystem, meta: LocalMeta) -> None:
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
    """The mount that created the directory caches it as empty without ever reading it."""
    top = (await fs.names.mkdir(ROOT, b"d", 0o755, 0, USER)).ino
    assert at_once(fs.names.lookup(top, b"theirs", USER)) is None
    meta.foreign(create=pb.Create(parent=top, name=b"theirs", mode=0o600))
    assert await lookup(fs, top, b"theirs") is not None


async def test_a_reconnect_invalidates_kernel_attributes_that_have_a_long_ttl(meta: LocalMeta) -> None:
    """Other mounts may have changed them while no notification could arrive."""
    for ttl_s, is_invalidated in ((600.0, True), (1.0, False)):
        kernel = Kernel()
        fs = mount(meta, entry_ttl_s=ttl_s, attr_ttl_s=ttl_s)
        fs.attach_kernel(kernel)
        ino = await make(fs, ROOT, b"%d" % ttl_s)
        meta.reset("lost")
        meta.reset("expired")
        assert (kernel.inodes, kernel.entries) == ([], []), "there is nobody to ask yet"
        meta.reset("reconnected")
        await fs.cache.settled()
        assert ((ino, False) in kernel.inodes) is is_invalidated
        assert not kernel.entries, "an old kernel would drop the names, and the mounts on them"


async def test_disconnecting_and_reconnecting_each_expire_the_kernel_cache(meta: LocalMeta) -> None:
    """Otherwise the kernel would use old names and attributes for another second, while changes of other mounts complete."""
    kernel = Kernel()
    fs = mount(meta, entry_ttl_s=1.0, attr_ttl_s=1.0)
    fs.attach_kernel(kernel)
    meta.reset("lost")
    assert kernel.expiries == 1
    meta.reset("reconnected")
    assert kernel.expiries == 2


async def test_an_open_after_a_reconnect_invalidates_the_kernel_attributes(meta: LocalMeta) -> None:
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


async def test_a_name_is_looked_up_again_after_opening_its_deleted_inode_fails(fs: FileSystem, meta: LocalMeta) -> None:
    """Another mount has replaced the file, and the notification has not arrived yet."""
    old = await make(fs, ROOT, b"a")
    assert (await lookup(fs, ROOT, b"a")).ino == old
    meta.foreign(unlink=pb.Unlink(parent=ROOT, name=b"a"), notify=False)
    meta.populate(ROOT, [b"a"])
    with pytest.raises(FsError):
        await answer(fs.io.open(old, os.O_RDONLY, USER))
    assert (await lookup(fs, ROOT, b"a")).ino == meta.path(b"a").ino


async def test_a_reply_overtaken_by_an_invalidation_is_not_cached(fs: FileSystem, meta: LocalMeta) -> None:
    ino = await make(fs, ROOT, b"a")
    chmod(meta, ino, 0o600)
    meta.holding = True
    old = await start_request(meta, fs.attributes.getattr(ino, None))
    chmod(meta, ino, 0o640)
    meta.deliver()
    assert (await old).fields.mode & 0o777 == 0o600
    meta.holding = False
    assert (await answer(fs.attributes.getattr(ino, None))).fields.mode & 0o777 == 0o640


async def test_a_delayed_reply_does_not_overwrite_newer_cached_attributes(fs: FileSystem, meta: LocalMeta) -> None:
    meta.populate(ROOT, [b"a"])
    ino = meta.path(b"a").ino
    meta.holding = True
    old = await start_request(meta, fs.attributes.getattr(ino, None))
    new = await start_request(meta, fs.attributes.setattr(ino, AttrChanges(1, 0o600, 0, 0, 0, 0, 0, 0), None, USER))
    meta.holding = False
    meta.deliver(-1)  # the change first asks where the file is
    await new
    meta.deliver()
    await old
    assert at_once(fs.attributes.getattr(ino, None)).fields.mode & 0o777 == 0o600


async def test_a_lookup_that_was_overtaken_by_our_unlink_does_not_bring_the_name_back(fs: FileSystem, meta: LocalMeta) -> None:
    meta.populate(ROOT, [b"a"])
    meta.holding = True
    lookup_task = await start_request(meta, fs.names.lookup(ROOT, b"a", USER))
    unlink_task = await start_request(meta, fs.names.unlink(ROOT, b"a", USER))
    meta.deliver(-1)
    meta.deliver()
    await asyncio.gather(lookup_task, unlink_task)
    meta.holding = False
    assert await lookup(fs, ROOT, b"a") is None


async def test_a_miss_that_was_overtaken_by_our_create_does_not_hide_the_name(fs: FileSystem, meta: LocalMeta) -> None:
    meta.holding = True
    lookup_task = await start_request(meta, fs.names.lookup(ROOT, b"a", USER))
    mkdir_task = await start_request(meta, fs.names.mkdir(ROOT, b"a", 0o755, 0, USER))
    meta.deliver(-1)
    meta.deliver()
    await asyncio.gather(lookup_task, mkdir_task)
    assert (await lookup(fs, ROOT, b"a")).ino == meta.path(b"a").ino


async def test_a_listing_page_overtaken_by_invalidations_caches_no_stale_names(fs: FileSystem, meta: LocalMeta) -> None:
    meta.populate(ROOT, [b"a", b"b"])
    meta.holding = True
    listing = await start_request(meta, fs.listings.readdir(ROOT, fs.listings.opendir(ROOT, USER).fh, 0, plus=True))
    meta.foreign(unlink=pb.Unlink(parent=ROOT, name=b"a"))
    meta.foreign(create=pb.Create(parent=ROOT, name=b"c", mode=0o600))
    meta.deliver()
    await listing
    meta.holding = False
    assert await lookup(fs, ROOT, b"a") is None
    assert (await lookup(fs, ROOT, b"c")) is not None
    assert (await lookup(fs, ROOT, b"b")) is not None


async def test_a_reset_drops_all_cached_metadata(fs: FileSystem, meta: LocalMeta) -> None:
    kernel = Kernel()
    fs.attach_kernel(kernel)
    top = (await fs.names.mkdir(ROOT, b"d", 0o755, 0, USER)).ino
    ino = await make(fs, top, b"a")
    attr, opened = await fs.io.create(top, b"open", 0o644, 0, os.O_RDWR, USER)
    chmod(meta, ino, 0o755, notify=False)
    meta.populate(top, [b"new"])
    meta.reset("lost")
    assert (await answer(fs.attributes.getattr(ino, None))).fields.mode == meta.inode(ino).mode
    assert (await lookup(fs, top, b"new")) is not None
    assert (attr.ino, True) in kernel.inodes
    fs.locks.release(attr.ino, opened.fh)


async def test_replies_in_flight_during_a_reset_are_not_cached(fs: FileSystem, meta: LocalMeta) -> None:
    ino = await make(fs, ROOT, b"a")
    chmod(meta, ino, 0o600)
    meta.holding = True
    old = await start_request(meta, fs.attributes.getattr(ino, None))
    page = await start_request(meta, fs.listings.readdir(ROOT, fs.listings.opendir(ROOT, USER).fh, 0, plus=True))
    chmod(meta, ino, 0o755, notify=False)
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


async def test_a_commit_replaces_the_attributes_cached_by_a_listing(fs: FileSystem, meta: LocalMeta) -> None:
    """Regression: after a disconnect the file counted as changed remotely, so its commit left stale cached attributes."""
    attr, opened = await fs.io.create(ROOT, b"a", 0o644, 0, os.O_WRONLY | os.O_CREAT, USER)
    await answer(fs.io.write(attr.ino, opened.fh, 0, memoryview(b"written"), False))
    meta.reset("lost")
    await walk(fs, ROOT)
    await answer(fs.locks.flush(attr.ino, opened.fh, 0))
    fs.locks.release(attr.ino, opened.fh)
    assert (await answer(fs.attributes.getattr(attr.ino, None))).fields.size == 7


async def test_a_local_change_is_visible_even_if_many_invalidations_overtake_its_reply() -> None:
    """Regression: the cache kept the old attributes, because beyond MARKS_MAX every reply in flight counts as overtaken."""
    meta = LocalMeta()
    fs = mount(meta)
    before = (await answer(fs.attributes.getattr(ROOT, None))).fields.nlink
    meta.holding = True
    mkdir_task = asyncio.ensure_future(fs.names.mkdir(ROOT, b"d", 0o755, 0, USER))
    await asyncio.sleep(0)
    for ino in range(1000, 1001 + MARKS_MAX):
        fs.cache.notified(pb.Notification(inval_inode=pb.InvalInode(ino=ino)))
    meta.holding = False
    meta.deliver()
    await mkdir_task
    assert (await answer(fs.attributes.getattr(ROOT, None))).fields.nlink == before + 1


async def test_a_mount_that_is_forbidden_to_cache_always_asks_the_server(fs: FileSystem, meta: LocalMeta) -> None:
    kernel = Kernel()
    fs.attach_kernel(kernel)
    meta.attachment = replace(meta.attachment, uncached=True)
    with capture_logs() as logs:
        meta.reset("reconnected")
    assert "has lost the right to cache" in str(logs)
    ino = await make(fs, ROOT, b"a")
    assert await lookup(fs, ROOT, b"b") is None
    chmod(meta, ino, 0o600, notify=False)
    meta.foreign(create=pb.Create(parent=ROOT, name=b"b", mode=0o600), notify=False)
    assert (await answer(fs.attributes.getattr(ino, None))).fields.mode & 0o777 == 0o600
    assert await lookup(fs, ROOT, b"b") is not None
    assert not kernel.may_cache
    meta.attachment = replace(meta.attachment, uncached=False)
    meta.reset("reconnected")
    await lookup(fs, ROOT, b"b")
    assert at_once(fs.names.lookup(ROOT, b"b", USER)) is not None
    assert kernel.may_cache
