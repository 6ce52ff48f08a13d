"""Directory listings are complete, ordered and paged, even while the directory changes."""

from __future__ import annotations

import asyncio
import errno

import pytest

from keelfs.client.cache import staleness
from keelfs.client.cache.directory import CachedDirectory
from keelfs.client.filesystem import FileSystem
from keelfs.client.operations import DirItem
from keelfs.client.session.events import LOST
from keelfs.protos import meta_pb2 as pb
from tests.kit.client.kernel_calls import answer, at_once, cookies, make, names, position, refusal, walk
from tests.kit.client.local_meta import ROOT, LocalMeta
from tests.kit.client.local_mount import USER, mount


@pytest.mark.full
@pytest.mark.parametrize("entries", [0, 1, 24, 25, 999, 1000, 1001, 2500])
async def test_a_listing_returns_every_entry_once_in_order_with_attributes(
    fs: FileSystem, meta: LocalMeta, entries: int
) -> None:
    expected = [b"n%d" % n for n in range(entries)]
    meta.populate(ROOT, expected)
    listing = await walk(fs, ROOT)
    assert names(listing) == [b".", b"..", *expected]
    assert cookies(listing) == list(range(1, entries + 3))
    assert all(item.attr.ino == item.ino for item in listing[2:])
    assert len(meta.sent) == meta.counts["readdir"] == max(1, -(-entries // 1000))
    assert names(await walk(fs, ROOT, take=1000)) == names(listing)  # now from the cache
    assert len(meta.sent) == max(1, -(-entries // 1000))
    if entries:
        assert at_once(fs.names.lookup(ROOT, b"n0", USER)).ino == listing[2].ino


async def test_a_locally_filled_directory_is_listed_from_the_cache(fs: FileSystem, meta: LocalMeta) -> None:
    top = (await fs.names.mkdir(ROOT, b"d", 0o755, 0, USER)).ino
    for n in range(100):
        await make(fs, top, b"f%d" % n)
    await fs.names.unlink(top, b"f50", USER)
    await fs.names.rename(top, b"f10", top, b"g", 0, USER)
    listing = await walk(fs, top)
    assert sorted(names(listing)[2:]) == sorted(meta.entries(top))
    assert meta.counts["readdir"] == 0
    assert names(await walk(fs, top)) == names(listing)


async def test_a_listing_is_fetched_if_the_cookie_of_a_name_is_unknown(fs: FileSystem, meta: LocalMeta) -> None:
    """A rename within a directory keeps the cookie, and the answer does not repeat it."""
    top = (await fs.names.mkdir(ROOT, b"d", 0o755, 0, USER)).ino
    meta.foreign(create=pb.Create(parent=top, name=b"theirs", mode=0o600))
    await make(fs, top, b"a")
    await fs.names.rename(top, b"theirs", top, b"ours", 0, USER)
    assert names(await walk(fs, top)) == [b".", b"..", b"ours", b"a"]
    assert meta.counts["readdir"] == 1


@pytest.mark.full
@pytest.mark.parametrize("huge", [True, False])
@pytest.mark.parametrize("page_entries", [50, 300])
async def test_a_listing_skips_no_entry_while_listed_entries_are_removed(
    meta: LocalMeta, huge: bool, page_entries: int
) -> None:
    fs = mount(meta, huge_directory=200 if huge else 10**6, page_entries=page_entries)
    expected = [b"n%d" % n for n in range(1000)]
    meta.populate(ROOT, expected)

    async def remove(items: list) -> None:
        for item in items:
            if item.name not in (b".", b".."):
                await fs.names.unlink(ROOT, item.name, USER)

    listing = await walk(fs, ROOT, between=remove)
    assert names(listing)[2:] == expected
    assert not meta.entries(ROOT)
    assert names(await walk(fs, ROOT)) == [b".", b".."]
    assert meta.counts["readdir"] <= 3 * 1000 / page_entries + 3


@pytest.mark.full
@pytest.mark.parametrize("huge", [True, False])
async def test_a_listing_returns_each_unchanged_entry_once_despite_concurrent_changes(meta: LocalMeta, huge: bool) -> None:
    fs = mount(meta, huge_directory=100 if huge else 10**6, page_entries=60)
    permanent = [b"stay%d" % n for n in range(500)]
    temporary = [b"go%d" % n for n in range(500)]
    for pair in zip(permanent, temporary, strict=True):
        meta.populate(ROOT, list(pair))
    ours, theirs = iter(temporary[::2]), iter(reversed(temporary[1::2]))
    counter = iter(range(10**6))

    async def churn(items: list) -> None:
        await fs.names.unlink(ROOT, next(ours), USER)
        meta.foreign(unlink=pb.Unlink(parent=ROOT, name=next(theirs)))
        await make(fs, ROOT, b"ours%d" % next(counter))
        meta.foreign(create=pb.Create(parent=ROOT, name=b"theirs%d" % next(counter), mode=0o600))

    listing = names(await walk(fs, ROOT, take=20, between=churn))
    assert [name for name in listing if name.startswith(b"stay")] == permanent
    assert len(listing) == len(set(listing))
    after = names(await walk(fs, ROOT))
    assert sorted(after[2:]) == sorted(meta.entries(ROOT))


@pytest.mark.full
async def test_two_readers_of_one_listing_share_its_pages(fs: FileSystem, meta: LocalMeta) -> None:
    meta.populate(ROOT, [b"n%d" % n for n in range(3000)])
    first, second = await asyncio.gather(walk(fs, ROOT), walk(fs, ROOT))
    assert names(first) == names(second)
    assert meta.counts["readdir"] == 3


async def _replace(fs: FileSystem, name: bytes) -> None:
    await make(fs, ROOT, b"temporary")
    await fs.names.rename(ROOT, b"temporary", ROOT, name, 0, USER)


def _replace_elsewhere(meta: LocalMeta, name: bytes) -> None:
    meta.foreign(create=pb.Create(parent=ROOT, name=b"temporary", mode=0o600))
    meta.foreign(rename=pb.Rename(parent=ROOT, name=b"temporary", parent2=ROOT, name2=name))


@pytest.mark.parametrize("cache", ["empty", "filled", "too small", "reset"])
@pytest.mark.parametrize("elsewhere", [False, True], ids=["here", "elsewhere"])
async def test_a_listing_ends_and_has_each_name_once_while_files_are_added_and_replaced(
    meta: LocalMeta, cache: str, elsewhere: bool
) -> None:
    fs = mount(meta, huge_directory=10 if cache == "too small" else 10**6, page_entries=8)
    expected = [b"n%d" % n for n in range(24)]
    meta.populate(ROOT, expected)
    if cache == "filled":
        await walk(fs, ROOT)

    async def change(items: list) -> None:
        assert len(meta.entries(ROOT)) < 100, "the listing does not end"
        for name in (items[-1].name, expected[-1], *[item.name + b".gz" for item in items]):
            if elsewhere:
                _replace_elsewhere(meta, name)
            else:
                await _replace(fs, name)
        if cache == "reset":
            meta.reset(LOST)

    assert names(await walk(fs, ROOT, take=5, between=change))[2:] == expected
    assert sorted(names(await walk(fs, ROOT))[2:]) == sorted(meta.entries(ROOT))


@pytest.mark.parametrize("huge", [True, False])
@pytest.mark.parametrize("elsewhere", [False, True], ids=["here", "elsewhere"])
async def test_a_rewound_listing_includes_a_new_entry_beyond_the_cached_pages(
    meta: LocalMeta, huge: bool, elsewhere: bool
) -> None:
    fs = mount(meta, huge_directory=10 if huge else 10**6, page_entries=8)
    meta.populate(ROOT, [b"n%d" % n for n in range(40)])
    if huge:
        await walk(fs, ROOT)
    fh = fs.listings.opendir(ROOT, USER).fh
    await answer(fs.listings.readdir(ROOT, fh, 0, plus=True))
    if elsewhere:
        meta.populate(ROOT, [b"new"])
        _replace_elsewhere(meta, b"new")
    else:
        await make(fs, ROOT, b"new")
    listed = list(await answer(fs.listings.readdir(ROOT, fh, 0, plus=True)))
    while items := await answer(fs.listings.readdir(ROOT, fh, listed[-1].cookie, plus=True)):
        listed += items
    assert names(listed)[2:] == list(meta.entries(ROOT))


async def test_a_listing_continues_after_a_cache_reset(meta: LocalMeta) -> None:
    fs = mount(meta, page_entries=50)
    expected = [b"n%d" % n for n in range(400)]
    meta.populate(ROOT, expected)
    countdown = iter([False] * 5 + [True] + [False] * 100)

    async def forget(items: list) -> None:
        if next(countdown):
            meta.reset("lost")

    assert names(await walk(fs, ROOT, between=forget))[2:] == expected


async def test_readdir_resumes_from_a_cookie_on_an_unknown_handle(fs: FileSystem, meta: LocalMeta) -> None:
    meta.populate(ROOT, [b"n%d" % n for n in range(100)])
    items = await answer(fs.listings.readdir(ROOT, 77 << 8, position(50), plus=False))  # a handle from a previous worker
    assert names(list(items))[0] == b"n48"


async def test_a_listing_never_returns_stale_attributes(fs: FileSystem, meta: LocalMeta) -> None:
    meta.populate(ROOT, [b"n%d" % n for n in range(50)])
    await walk(fs, ROOT)
    ino = meta.path(b"n7").ino
    meta.foreign(setattr=pb.SetAttr(ino=ino, valid=1, mode=0o600))
    (item,) = (item for item in await walk(fs, ROOT) if item.name == b"n7")
    assert item.attr is None  # not known: the kernel will ask
    await answer(fs.attributes.getattr(ino, None))
    (item,) = (item for item in await walk(fs, ROOT) if item.name == b"n7")
    assert item.attr.fields.mode & 0o777 == 0o600


@pytest.mark.full
async def test_a_listing_fetches_missing_attributes_in_batches(fs: FileSystem, meta: LocalMeta) -> None:
    meta.populate(ROOT, [b"n%d" % n for n in range(500)])
    await walk(fs, ROOT)
    for ino, _ in meta.entries(ROOT).values():
        meta.foreign(setattr=pb.SetAttr(ino=ino, valid=1, mode=0o600))
    before = len(meta.sent)
    listing = await walk(fs, ROOT)
    assert all(item.attr.fields.mode & 0o777 == 0o600 for item in listing[2:])
    assert len(meta.sent) <= before + 2


async def test_dot_and_dotdot_are_listed_with_the_right_inodes(fs: FileSystem, meta: LocalMeta) -> None:
    top = (await fs.names.mkdir(ROOT, b"d", 0o755, 0, USER)).ino
    sub = (await fs.names.mkdir(top, b"e", 0o755, 0, USER)).ino
    assert [(item.name, item.ino) for item in await walk(fs, sub)] == [(b".", sub), (b"..", top)]
    assert [(item.name, item.ino) for item in await walk(fs, ROOT)][:2] == [(b".", ROOT), (b"..", ROOT)]


async def test_listing_and_removing_all_entries_takes_linear_work(meta: LocalMeta, monkeypatch: pytest.MonkeyPatch) -> None:
    fs, count = mount(meta, page_entries=4096), 20_000
    top = (await fs.names.mkdir(ROOT, b"d", 0o755, 0, USER)).ino
    directory = fs.cache.dirs.at(top)
    for n in range(count):
        directory.set(DirItem(b"n%d" % n, 10_000 + n, 8, n + 3, None))
    copied, compact = [], CachedDirectory._compact
    monkeypatch.setattr(CachedDirectory, "_compact", lambda self: copied.append(len(self.names)) or compact(self))
    served, removed, cookie = 0, 0, position(2)
    while items := at_once(fs.listings.readdir(top, 1 << 8, cookie, plus=False)):
        served += len(items)
        for item in items[:32]:
            directory.remove(item.name)
            removed += 1
        cookie = items[:32][-1].cookie
    assert removed == count
    assert served < 3 * count
    assert 0 < sum(copied) < 2 * count


@pytest.mark.parametrize("cause", ["a lost stream", "another reader"])
async def test_a_listing_does_not_end_early_if_its_cache_is_dropped_while_it_fetches_attributes(
    fs: FileSystem, meta: LocalMeta, cause: str
) -> None:
    expected = [b"n%d" % n for n in range(100)]
    meta.populate(ROOT, expected)
    listing = await walk(fs, ROOT)
    fs.cache.attrs.clear()
    fh = fs.listings.opendir(ROOT, USER).fh
    fetching = asyncio.ensure_future(answer(fs.listings.readdir(ROOT, fh, listing[51].cookie, plus=True)))
    if cause == "a lost stream":
        fs.reset(LOST)
    else:
        fs.cache.dirs.at(ROOT).relist()
    assert names(await fetching)[:3] == expected[50:53]


async def test_a_listing_page_keeps_its_entries_despite_many_concurrent_local_changes(
    fs: FileSystem, meta: LocalMeta, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(staleness, "MARKS_MAX", 3)
    meta.populate(ROOT, [b"old"])
    reading = await _start_readdir(fs, meta)
    for n in range(4):
        await fs.names.mkdir(ROOT, b"new%d" % n, 0o755, 0, USER)
    meta.deliver()
    assert b"old" in names(await reading)
    assert await answer(fs.names.lookup(ROOT, b"old", USER)) is not None


@pytest.mark.parametrize("first", ["the page", "the refusal"])
@pytest.mark.parametrize("listed", [[b"kept"], [b"a", b"kept", b"z"]])
async def test_a_listing_includes_an_entry_whose_concurrent_removal_fails(
    fs: FileSystem, meta: LocalMeta, listed: list[bytes], first: str
) -> None:
    meta.populate(ROOT, listed)
    reading = await _start_readdir(fs, meta)
    meta.holding = True
    refused = asyncio.ensure_future(refusal(fs.names.rmdir(ROOT, b"kept", USER)))
    await asyncio.sleep(0)
    meta.holding = False
    if first == "the refusal":
        meta.held.reverse()
    meta.deliver()
    assert await refused == errno.ENOTDIR
    assert names(await reading) == listed


async def _start_readdir(fs: FileSystem, meta: LocalMeta) -> asyncio.Future[list]:
    """Start a readdir of the root after `.` and `..`. Its reply is held back until `meta.deliver` is called."""
    meta.holding = True
    fh = fs.listings.opendir(ROOT, USER).fh
    reading = asyncio.ensure_future(answer(fs.listings.readdir(ROOT, fh, position(2), plus=True)))
    for _ in ("the reader", "its page"):  # each is a task
        await asyncio.sleep(0)
    assert meta.held
    meta.holding = False
    return reading
