"""Operations on names: how many requests lookups and changes send, and what is cached afterwards."""

from __future__ import annotations

import errno
import os
import stat

import pytest

from keelfs.base.errors import FsError
from keelfs.client.filesystem import FileSystem
from keelfs.client.operations import APPEND_FL
from keelfs.protos import meta_pb2 as pb
from tests.kit.client.kernel_calls import answer, at_once, lookup, make, refusal
from tests.kit.client.local_meta import ROOT, LocalMeta
from tests.kit.client.local_mount import USER, Kernel, mount


async def test_a_create_in_a_locally_created_directory_sends_one_request(fs: FileSystem, meta: LocalMeta) -> None:
    directory = await fs.names.mkdir(ROOT, b"d", 0o755, 0, USER)
    before = meta.changes, meta.reads
    for n in range(10):
        name = b"f%d" % n
        assert at_once(fs.names.lookup(directory.ino, name, USER)) is None
        ino = await make(fs, directory.ino, name)
        assert at_once(fs.names.lookup(directory.ino, name, USER)).ino == ino
        assert at_once(fs.attributes.getattr(directory.ino, None)).fields.version >> 20 == meta.inode(directory.ino).version
        with pytest.raises(FsError, match="ENODATA"):
            fs.attributes.getxattr(ino, b"security.capability", USER)
    assert (meta.changes, meta.reads) == (before[0] + 10, before[1])
    assert not meta.holds


async def test_trashed_inodes_are_dropped_from_the_caches() -> None:
    fs = mount(LocalMeta('{"trash_days": 1}'))
    directory = (await fs.names.mkdir(ROOT, b"d", 0o755, 0, USER)).ino
    link = (await fs.names.symlink(directory, b"link", b"target", USER)).ino
    await answer(fs.names.readlink(link))
    await fs.names.unlink(directory, b"link", USER)
    await fs.names.rmdir(ROOT, b"d", USER)
    assert set(fs.cache.attrs.inodes()) <= {ROOT}
    assert not fs.cache.targets
    assert not fs.cache.attrs.drop_children(directory)


async def test_unlink_rename_and_rmdir_each_send_only_one_request(fs: FileSystem, meta: LocalMeta) -> None:
    top = (await fs.names.mkdir(ROOT, b"d", 0o755, 0, USER)).ino
    sub = (await fs.names.mkdir(top, b"sub", 0o755, 0, USER)).ino
    ino = await make(fs, top, b"a")
    other = await make(fs, sub, b"b")
    before = meta.changes
    reads = meta.reads
    await fs.names.rename(top, b"a", sub, b"b", 0, USER)
    assert at_once(fs.names.lookup(top, b"a", USER)) is None
    assert at_once(fs.names.lookup(sub, b"b", USER)).ino == ino
    assert not meta.exists(other)
    await fs.names.unlink(sub, b"b", USER)
    assert at_once(fs.names.lookup(sub, b"b", USER)) is None
    await fs.names.rmdir(top, b"sub", USER)
    assert at_once(fs.names.lookup(top, b"sub", USER)) is None
    assert at_once(fs.attributes.getattr(top, None)).fields.nlink == 2
    assert meta.changes == before + 3
    assert meta.reads == reads


async def test_hard_links_share_their_cached_attributes(fs: FileSystem, meta: LocalMeta) -> None:
    top = (await fs.names.mkdir(ROOT, b"d", 0o755, 0, USER)).ino
    ino = await make(fs, top, b"a")
    attr = await fs.names.link(ino, top, b"b", USER)
    assert attr.fields.nlink == 2
    assert at_once(fs.names.lookup(top, b"a", USER)).fields.nlink == 2
    await fs.names.unlink(top, b"a", USER)
    assert at_once(fs.names.lookup(top, b"b", USER)).fields.nlink == 1


async def test_rename_exchange_swaps_the_cached_entries(fs: FileSystem) -> None:
    top = (await fs.names.mkdir(ROOT, b"d", 0o755, 0, USER)).ino
    a, b = await make(fs, top, b"a"), await make(fs, top, b"b")
    await fs.names.rename(top, b"a", top, b"b", 2, USER)
    assert at_once(fs.names.lookup(top, b"a", USER)).ino == b
    assert at_once(fs.names.lookup(top, b"b", USER)).ino == a


async def test_a_rename_between_hard_links_of_one_file_keeps_both_names(fs: FileSystem, meta: LocalMeta) -> None:
    top = (await fs.names.mkdir(ROOT, b"d", 0o755, 0, USER)).ino
    ino = await make(fs, top, b"a")
    await fs.names.link(ino, top, b"b", USER)
    await fs.names.rename(top, b"a", top, b"b", 0, USER)
    assert (await lookup(fs, top, b"a")).ino == ino
    assert (await lookup(fs, top, b"b")).ino == ino


async def test_a_refused_change_invalidates_its_cached_names(fs: FileSystem, meta: LocalMeta) -> None:
    top = (await fs.names.mkdir(ROOT, b"d", 0o755, 0, USER)).ino
    meta.populate(top, [b"sneaked-in"])  # the notification has not come yet
    with pytest.raises(FsError, match="EEXIST"):
        await fs.io.create(top, b"sneaked-in", 0o644, 0, os.O_EXCL, USER)
    assert (await lookup(fs, top, b"sneaked-in")) is not None


async def test_an_overlong_name_is_refused_whether_or_not_its_directory_is_cached(fs: FileSystem) -> None:
    top = (await fs.names.mkdir(ROOT, b"d", 0o755, 0, USER)).ino
    for parent in (ROOT, top):
        with pytest.raises(FsError, match="ENAMETOOLONG"):
            fs.names.lookup(parent, b"n" * 256, USER)


async def test_a_negative_lookup_is_cached_until_the_name_is_created(fs: FileSystem, meta: LocalMeta) -> None:
    assert await lookup(fs, ROOT, b"nothing") is None
    assert at_once(fs.names.lookup(ROOT, b"nothing", USER)) is None
    meta.foreign(create=pb.Create(parent=ROOT, name=b"nothing", mode=0o600))
    assert (await lookup(fs, ROOT, b"nothing")) is not None


async def test_stat_of_a_thousand_names_costs_a_few_lookups_and_pages(fs: FileSystem, meta: LocalMeta) -> None:
    top = (await fs.names.mkdir(ROOT, b"x", 0o755, 0, USER)).ino
    names = [b"n%d" % n for n in range(1000)]
    meta.populate(top, names)
    meta.reset("lost")
    for name, (ino, _) in meta.entries(top).items():
        assert (await lookup(fs, top, name)).ino == ino
    assert meta.counts["lookup"] <= 4
    assert meta.counts["readdir"] == 2  # the first page is small
    assert at_once(fs.names.lookup(top, b"no such name", USER)) is None


async def test_directory_prefetch_stops_when_the_lookups_stop(meta: LocalMeta) -> None:
    fs = mount(meta, page_entries=10)
    meta.populate(ROOT, [b"n%03d" % n for n in range(500)])
    for n in range(3):
        await lookup(fs, ROOT, b"n%03d" % (100 + n))
    await fs.cache.settled()
    assert meta.counts["readdir"] == 1
    assert (await lookup(fs, ROOT, b"n499")) is not None


@pytest.mark.full
async def test_creates_in_a_huge_directory_need_almost_no_lookup_requests(meta: LocalMeta) -> None:
    """The cache no longer stores all names, but its filter can still tell that a name does not exist."""
    fs = mount(meta, huge_directory=100)
    top = (await fs.names.mkdir(ROOT, b"x", 0o755, 0, USER)).ino
    reads = meta.reads
    for n in range(500):
        assert await lookup(fs, top, b"f%d" % n) is None
        await make(fs, top, b"f%d" % n)
    assert meta.reads - reads <= 2  # the filter may be wrong about a name in a thousand
    assert len(fs.cache.dirs.at(top).names) <= 101
    for n in range(0, 500, 7):
        assert (await lookup(fs, top, b"f%d" % n)).ino == meta.path(b"x", b"f%d" % n).ino
    meta.foreign(create=pb.Create(parent=top, name=b"theirs", mode=0o600))
    assert (await lookup(fs, top, b"theirs")) is not None


async def test_symlink_targets_are_cached(fs: FileSystem, meta: LocalMeta) -> None:
    ino = (await fs.names.symlink(ROOT, b"l", b"a/b", USER)).ino
    assert at_once(fs.names.readlink(ino)) == b"a/b"
    meta.reset("lost")
    other = meta.foreign(symlink=pb.SymLink(parent=ROOT, name=b"m", target=b"c")).inode
    assert await answer(fs.names.readlink(other.ino)) == b"c"
    assert at_once(fs.names.readlink(other.ino)) == b"c"


@pytest.mark.usefixtures("privileges")
async def test_create_that_finds_a_file_checks_its_permissions_and_truncates(fs: FileSystem, meta: LocalMeta) -> None:
    meta.populate(ROOT, [b"theirs"])
    ino = meta.path(b"theirs").ino
    meta.foreign_write(ino, b"old")
    flags = os.O_CREAT | os.O_WRONLY | os.O_TRUNC
    with pytest.raises(FsError, match="EACCES"):
        await fs.io.create(ROOT, b"theirs", 0o644, 0, flags, USER)
    assert meta.content(ino) == b"old"
    assert not meta.holds
    meta.foreign(setattr=pb.SetAttr(ino=ino, valid=2, uid=USER.uid))
    attr, opened = await fs.io.create(ROOT, b"theirs", 0o644, 0, flags, USER)
    assert attr.fields.size == 0
    assert not meta.content(ino)
    fs.locks.release(attr.ino, opened.fh)
    assert not meta.holds


@pytest.mark.parametrize(
    ("mode", "flags"),
    [(stat.S_IFLNK, 0), (stat.S_IFIFO | 0o666, 0), (stat.S_IFREG | 0o666, os.O_NOATIME), (stat.S_IFREG | 0o4777, os.O_TRUNC)],
    ids=["symlink", "fifo", "noatime", "set-id"],
)
async def test_a_create_that_loses_a_race_leaves_special_cases_to_the_kernel(meta: LocalMeta, mode: int, flags: int) -> None:
    """Another mount takes the name between the kernel's LOOKUP and its CREATE. After ESTALE, the kernel starts again."""
    fs = mount(meta)
    fs.attach_kernel(Kernel())
    if stat.S_ISLNK(mode):
        meta.foreign(symlink=pb.SymLink(parent=ROOT, name=b"taken", target=b"elsewhere"))
    else:
        meta.foreign(mknod=pb.MkNod(parent=ROOT, name=b"taken", mode=mode))
    assert await refusal(fs.io.create(ROOT, b"taken", 0o644, 0, os.O_CREAT | os.O_WRONLY | flags, USER)) == errno.ESTALE
    assert not meta.holds


async def test_a_strong_mount_bypasses_its_caches(meta: LocalMeta) -> None:
    fs = mount(meta, strong=True)
    top = (await fs.names.mkdir(ROOT, b"d", 0o755, 0, USER)).ino
    ino = await make(fs, top, b"f")
    meta.foreign(setattr=pb.SetAttr(ino=ino, valid=1, mode=0o600), notify=False)
    assert (await lookup(fs, top, b"f")).fields.mode & 0o777 == 0o600
    meta.foreign(setattr=pb.SetAttr(ino=ino, valid=1, mode=0o640), notify=False)
    assert (await answer(fs.attributes.getattr(ino, None))).fields.mode & 0o777 == 0o640
    meta.populate(top, [b"new"])
    opened = fs.listings.opendir(top, USER)
    assert b"new" in [item.name for item in await answer(fs.listings.readdir(top, opened.fh, 0, plus=True))]


async def test_a_strong_mount_does_not_cache_xattr_names_or_flags(meta: LocalMeta) -> None:
    fs = mount(meta, strong=True)
    ino = await make(fs, ROOT, b"f")
    meta.foreign(setxattr=pb.SetXattr(ino=ino, name=b"user.a", value=b"1"), notify=False)
    assert await answer(fs.attributes.listxattr(ino, USER)) == b"user.a\0"
    meta.foreign(set_flags=pb.SetFlags(ino=ino, flags=APPEND_FL), notify=False)
    assert await answer(fs.attributes.getflags(ino)) == APPEND_FL


async def test_a_missing_xattr_is_cached_only_together_with_the_attributes(fs: FileSystem, meta: LocalMeta) -> None:
    """Proxies and mirrors watch an inode only when a forwarded answer has its attributes."""

    async def requests_for_two_calls() -> int:
        before = meta.reads
        for _ in range(2):
            with pytest.raises(FsError, match="ENODATA"):
                await fs.attributes.getxattr(ino, b"security.capability", USER)
        return meta.reads - before

    ino = await make(fs, ROOT, b"f")
    await fs.attributes.setxattr(ino, b"user.label", b"x", 0, USER)
    meta.events.notification.emit(pb.Notification(inval_inode=pb.InvalInode(ino=ino)))
    assert await requests_for_two_calls() == 2
    await fs.attributes.getattr(ino, None)
    assert await requests_for_two_calls() == 1
