"""Reads and listings without handles (keelfs/client/snapshot_calls.py)."""

from __future__ import annotations

import asyncio

import pytest

from keelfs.client import snapshot_calls
from keelfs.client.session.terms import Terms
from keelfs.client.snapshot_calls import LISTINGS_MAX, SnapshotCalls
from keelfs.fuseclient.kernel.negotiation import is_safe_without_opens
from tests.kit.client.kernel_calls import answer, position
from tests.kit.client.local_meta import ROOT, LocalMeta
from tests.kit.client.local_mount import USER, mount

NAMES = [b"n%d" % number for number in range(400)]


@pytest.fixture
async def meta() -> LocalMeta:
    meta = LocalMeta()
    meta.terms = Terms()
    meta.populate(ROOT, NAMES)
    return meta


async def test_readers_of_a_huge_directory_keep_their_own_windows(meta: LocalMeta) -> None:
    files = mount(meta, huge_directory=60, page_entries=50)
    calls = SnapshotCalls(files, meta)

    async def read(step: int) -> list[bytes]:
        names, cookie = [], position(2)
        while items := (await calls.readdir(ROOT, 0, cookie, plus=True))[:step]:
            names += [item.name for item in items]
            cookie = items[-1].cookie
            await asyncio.sleep(0)
        return names

    assert await asyncio.gather(read(3), read(7), read(20)) == [NAMES] * 3
    assert meta.counts["readdir"] <= 3 * (len(NAMES) / 50 + 3)
    assert not files.cache.handles.dirs
    await asyncio.gather(*(calls.readdir(ROOT, 0, position(200), plus=True) for _ in range(LISTINGS_MAX + 5)))  # never finished
    assert len(files.cache.handles.dirs) == LISTINGS_MAX


async def test_only_the_most_recently_read_files_stay_open(meta: LocalMeta, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshot_calls, "FILES_MAX", 2)
    files = mount(meta)
    calls, opened, file = SnapshotCalls(files, meta), [], files.cache.data.file
    monkeypatch.setattr(files.cache.data, "file", lambda attr: opened.append(attr.ino) or file(attr))
    a, b, c = (meta.path(name).ino for name in NAMES[:3])
    for ino in (a, b, a, c, a, b):
        await answer(calls.read(ino, 0, 0, 10))
    assert opened == [a, b, c, b]


def test_kernels_that_can_deadlock_when_fuse_open_is_skipped_are_recognized() -> None:
    assert all(map(is_safe_without_opens, ("5.4.0", "6.8.0-51-generic", "6.18.3", "7.3.0-fc")))
    assert not any(map(is_safe_without_opens, ("6.9-rc1", "6.14.0-37-generic", "6.18.2")))


async def test_files_that_the_kernel_has_cached_count_as_in_use_until_forgotten(meta: LocalMeta) -> None:
    files = mount(meta)
    calls, (read, unread, empty) = SnapshotCalls(files, meta), (meta.path(name).ino for name in NAMES[:3])
    for ino in (read, unread):
        meta.foreign_write(ino, b"contents")
    for name in NAMES[:3]:
        await calls.lookup(ROOT, name, USER)
    await answer(calls.read(read, 0, 0, 10))
    assert list(files.times.uses.cached) == [read, empty]
    calls.forget([read, empty])
    assert not files.times.uses.cached
