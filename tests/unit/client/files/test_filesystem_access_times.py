"""Access times and cached opens in the client: which calls count as reads, and which requests they cause."""

from __future__ import annotations

import asyncio
import os
from dataclasses import replace

import pytest

from keelfs.client.files import access_times
from keelfs.client.files.access_times import BATCH_MAX, NOATIME, RELATIME, STRICTATIME
from keelfs.client.filesystem import FileSystem
from keelfs.protos import meta_pb2 as pb
from tests.kit.client.kernel_calls import answer
from tests.kit.client.local_meta import ROOT, LocalMeta
from tests.kit.client.local_mount import NS, USER, mount
from tests.kit.waiting import until

DAY_S = 86_400


@pytest.fixture
def meta(meta: LocalMeta) -> LocalMeta:
    meta.populate(ROOT, [b"f"])
    meta.foreign_write(meta.path(b"f").ino, b"contents")
    return meta


async def read_once(fs: FileSystem, ino: int, flags: int = os.O_RDONLY) -> None:
    opened = await answer(fs.io.open(ino, flags, USER))
    await answer(fs.io.read(ino, opened.fh, 0, 100))
    fs.locks.release(ino, opened.fh)


async def reads_reported_on_close(fs: FileSystem, meta: LocalMeta) -> int:
    """Close the file system, and return how many read inodes it reports to the service while closing."""
    before = reported_reads(meta)
    await fs.close()
    return reported_reads(meta) - before


def reported_reads(meta: LocalMeta) -> int:
    return sum(len(request.inodes) for request in meta.requests_for("note_reads"))


def set_times(meta: LocalMeta, atime_ns: int, mtime_ns: int, ctime_ns: int) -> int:
    ino = meta.path(b"f").ino
    times = pb.SetAttr(ino=ino, valid=1 << 4 | 1 << 5 | 1 << 10, atime_ns=atime_ns, mtime_ns=mtime_ns, ctime_ns=ctime_ns)
    meta.foreign(setattr=times)
    return ino


FUTURE = 1 << 62


@pytest.mark.parametrize(
    ("policy", "times", "counted"),
    [
        (RELATIME, (5, 5, 4), True),
        (RELATIME, (5, 4, 5), True),
        (RELATIME, (5, 4, 4), True),  # a day old
        (RELATIME, (FUTURE, 4, 4), False),
        (RELATIME, (FUTURE, FUTURE, 4), True),
        (STRICTATIME, (FUTURE, 4, 4), True),
        (NOATIME, (5, 5, 5), False),
    ],
)
async def test_the_atime_policy_decides_which_reads_are_reported(
    meta: LocalMeta, policy: str, times: tuple[int, int, int], counted: bool
) -> None:
    fs = mount(meta, atime=policy)
    ino = set_times(meta, *times)
    await read_once(fs, ino)
    assert await reads_reported_on_close(fs, meta) == counted


async def test_a_read_updates_the_cached_atime_without_a_request(fs: FileSystem, meta: LocalMeta) -> None:
    ino = set_times(meta, 5 * NS, 5 * NS, 5 * NS)
    await read_once(fs, ino)
    assert meta.changes == 0
    fields = (await answer(fs.attributes.getattr(ino, None))).fields
    assert fields.atime_s > 5
    assert fields.mtime_s == 5
    await read_once(fs, ino)  # the reply to the open still has the old atime
    assert await reads_reported_on_close(fs, meta) == 1
    assert meta.changes == 2  # one for the atime, one for the use map
    assert meta.inode(ino).atime_ns > 5 * NS


async def test_noatime_reads_and_write_only_opens_do_not_update_atime(fs: FileSystem, meta: LocalMeta) -> None:
    ino = set_times(meta, 5, 5, 5)
    await read_once(fs, ino, os.O_RDONLY | os.O_NOATIME)
    opened = await answer(fs.io.open(ino, os.O_WRONLY, USER))
    fs.locks.release(ino, opened.fh)
    assert await reads_reported_on_close(fs, meta) == 0


async def test_an_open_that_keeps_the_page_cache_counts_as_a_read(meta: LocalMeta) -> None:
    """The kernel serves the reads from its page cache, so the mount sees only the open."""
    fs = mount(meta, atime=STRICTATIME)
    ino = set_times(meta, 5, 5, 5)
    first = await answer(fs.io.open(ino, os.O_RDONLY, USER))
    fs.locks.release(ino, first.fh)
    assert not fs.times._unreported
    second = await answer(fs.io.open(ino, os.O_RDONLY, USER))
    assert second.keep_cache
    assert list(fs.times._unreported) == [ino]
    await fs.close()


async def test_a_listing_counts_as_a_read_of_the_directory(fs: FileSystem, meta: LocalMeta) -> None:
    await answer(fs.attributes.getattr(ROOT, None))
    opened = await answer(fs.listings.opendir(ROOT, USER))
    await answer(fs.listings.readdir(ROOT, opened.fh, 0, plus=False))
    assert await reads_reported_on_close(fs, meta) == 1


async def test_a_full_batch_of_access_times_is_sent_immediately(fs: FileSystem, meta: LocalMeta) -> None:
    for ino in range(1000, 1000 + BATCH_MAX + 1):
        fs.times.note(ino)
    await fs.cache.settled()
    assert reported_reads(meta) == BATCH_MAX
    assert await reads_reported_on_close(fs, meta) == 1


# --- cached opens


async def test_reopening_an_unchanged_file_for_reading_does_not_wait_for_the_server(meta: LocalMeta) -> None:
    meta.attachment = replace(meta.attachment, cached_opens=True)
    fs = mount(meta, hold_after_s=0, atime=NOATIME)
    ino = meta.path(b"f").ino

    async def open_waits(flags: int = os.O_RDONLY) -> bool:
        """Open and release the file. Return whether the open waited for the service."""
        meta.holding = True
        opening = fs.io.open(ino, flags, USER)
        task = asyncio.ensure_future(opening)
        await asyncio.sleep(0)
        waited = not task.done()
        meta.holding = False
        meta.deliver()
        opened = await task
        await fs.cache.settled()
        assert meta.holds[ino] == 1
        fs.locks.release(ino, opened.fh)
        await fs.cache.settled()
        assert not meta.holds
        return waited

    assert await open_waits()
    assert not await open_waits()
    assert await open_waits(os.O_WRONLY)
    assert not await open_waits()
    meta.foreign(setattr=pb.SetAttr(ino=ino, valid=1, mode=0o600))
    assert await open_waits()


async def test_only_long_lived_cached_opens_are_reported_to_the_server(
    meta: LocalMeta, monkeypatch: pytest.MonkeyPatch
) -> None:
    meta.attachment = replace(meta.attachment, cached_opens=True)
    fs = mount(meta, hold_after_s=0.001, atime=NOATIME)
    ino = meta.path(b"f").ino
    await read_once(fs, ino)
    requests, read = [], meta.read
    monkeypatch.setattr(meta, "read", lambda request: requests.append(request) or read(request))
    fs.locks.release(ino, (await fs.io.open(ino, os.O_RDONLY, USER)).fh)
    opened = await fs.io.open(ino, os.O_RDONLY, USER)
    await until(lambda: requests)
    await fs.cache.settled()
    assert (len(requests), meta.holds[ino]) == (1, 1)
    fs.locks.release(ino, opened.fh)
    assert not meta.holds


async def test_an_open_that_keeps_the_page_cache_does_not_fetch_extents(
    meta: LocalMeta, monkeypatch: pytest.MonkeyPatch
) -> None:
    ino = meta.path(b"f").ino
    meta.foreign(setattr=pb.SetAttr(ino=ino, valid=8, size=100))
    fs, requests, read = mount(meta, atime=NOATIME), [], meta.read
    monkeypatch.setattr(meta, "read", lambda request: requests.append(request) or read(request))
    for _ in range(2):
        await read_once(fs, ino)
    assert [request.open.want_slices for request in requests if request.HasField("open")] == [True, False]


async def test_a_cached_open_of_a_deleted_file_becomes_stale(meta: LocalMeta) -> None:
    meta.attachment = replace(meta.attachment, cached_opens=True)
    fs = mount(meta, hold_after_s=0, atime=NOATIME)
    ino = meta.path(b"f").ino
    await read_once(fs, ino)
    await answer(fs.attributes.getattr(ROOT, None))  # this request also carries the release
    meta.foreign(unlink=pb.Unlink(parent=ROOT, name=b"f"), notify=False)
    opened = await answer(fs.io.open(ino, os.O_RDONLY, USER))
    await fs.cache.settled()
    assert fs.cache.files[ino].stale
    fs.locks.release(ino, opened.fh)
    assert not meta.holds


async def test_an_unreachable_service_does_not_block_unmounting(meta: LocalMeta, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: a mount that had read a file did not exit until a server answered."""
    monkeypatch.setattr(access_times, "CLOSE_S", 0.01)
    fs = mount(meta)
    await read_once(fs, set_times(meta, 5, 5, 5))
    monkeypatch.setattr(meta, "change", lambda request: asyncio.get_running_loop().create_future())
    async with asyncio.timeout(30):
        await fs.close()
