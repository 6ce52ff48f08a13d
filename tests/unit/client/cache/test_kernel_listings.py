"""When the kernel may keep a listing (listings.py)."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from keelfs.client.filesystem import FileSystem
from keelfs.protos import meta_pb2 as pb
from tests.kit.client.kernel_calls import answer, make, walk
from tests.kit.client.local_meta import ROOT, LocalMeta
from tests.kit.client.local_mount import USER, Kernel, mount


async def listed(meta: LocalMeta, clock: Callable[[], float] = lambda: 0.0, **options: object) -> tuple[FileSystem, Kernel]:
    meta.populate(ROOT, [b"a", b"b"])
    fs, kernel = mount(meta, clock=clock, **{"atime": "noatime", **options}), Kernel()
    fs.attach_kernel(kernel)
    await answer(fs.attributes.getattr(ROOT, None))
    await walk(fs, ROOT)
    return fs, kernel


def flags(fs: FileSystem) -> tuple[bool, bool]:
    """Whether the next reader may use the kernel's copy, and whether it may fill it."""
    opened = fs.listings.opendir(ROOT, USER)
    fs.listings.releasedir(ROOT, opened.fh)
    return opened.keep_cache, opened.cache_listing


@pytest.mark.parametrize("event", ["change elsewhere", "own change", "reset", "expiry"])
async def test_the_kernel_keeps_a_listing_until_a_change_reset_or_expiry(meta: LocalMeta, event: str) -> None:
    now_s = 0.0
    fs, _ = await listed(meta, lambda: now_s)
    assert flags(fs) == (True, True)
    if event == "change elsewhere":
        meta.foreign(unlink=pb.Unlink(parent=ROOT, name=b"a"))
    elif event == "own change":
        await make(fs, ROOT, b"c")
    elif event == "reset":
        meta.reset("lost")
    else:
        now_s = 1.0
    await answer(fs.attributes.getattr(ROOT, None))
    assert flags(fs) == flags(fs) == (False, True)
    await walk(fs, ROOT)
    assert flags(fs) == (True, True)


@pytest.mark.parametrize("options", [{"strong": True}, {"entry_ttl_s": 0}, {"atime": "strictatime"}], ids=str)
async def test_strict_mount_options_disable_the_kernels_listing_cache(meta: LocalMeta, options: dict[str, object]) -> None:
    fs, _ = await listed(meta, **options)
    assert not flags(fs)[0]


async def test_a_listing_invalidated_while_it_is_read_is_not_cached_for_later_readers(meta: LocalMeta) -> None:
    fs, kernel = await listed(meta)
    fh = fs.listings.opendir(ROOT, USER).fh
    last = (await answer(fs.listings.readdir(ROOT, fh, 0, plus=True)))[-1].cookie
    meta.foreign(unlink=pb.Unlink(parent=ROOT, name=b"a"))
    assert flags(fs) == (False, False)
    kernel.inodes.clear()
    assert not await answer(fs.listings.readdir(ROOT, fh, last, plus=True))
    assert kernel.inodes == [(ROOT, True)]
    fs.listings.releasedir(ROOT, fh)
    assert flags(fs) == (False, True)


async def test_a_reset_drops_the_listing_of_an_open_directory(meta: LocalMeta) -> None:
    fs, kernel = await listed(meta)
    fs.listings.opendir(ROOT, USER)
    meta.reset("lost")
    assert kernel.inodes == [(ROOT, True)]
