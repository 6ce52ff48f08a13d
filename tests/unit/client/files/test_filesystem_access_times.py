"""Access times and opens on trust at the client: what counts as a read, what is sent, and when nothing is."""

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


async def reads(fs: FileSystem, meta: LocalMeta) -> int:
    """How many inodes the service hears of, once everything is sent."""
    before = noted(meta)
    await fs.close()
    return noted(meta) - before


def noted(meta: LocalMeta) -> int:
    return sum(len(request.inodes) for request in meta.asked("note_reads"))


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
async def test_which_reads_count(meta: LocalMeta, policy: str, times: tuple[int, int, int], counted: bool) -> None:
    fs = mount(meta, atime=policy)
    ino = set_times(meta, *times)
    await read_once(fs, ino)
    assert await reads(fs, meta) == counted


async def test_a_read_costs_no_request_of_its_own_and_shows_at_once(fs: FileSystem, meta: LocalMeta) -> None:
    ino = set_times(meta, 5 * NS, 5 * NS, 5 * NS)
    await read_once(fs, ino)
    assert meta.changes == 0
    seen = (await answer(fs.attributes.getattr(ino, None))).fields
    assert seen.atime_s > 5
    assert seen.mtime_s == 5
    await read_once(fs, ino)  # the answer to the open knows the old time still
    assert await reads(fs, meta) == 1
    assert meta.changes == 1
    assert meta.inode(ino).atime_ns > 5 * NS


async def test_what_is_no_read(fs: FileSystem, meta: LocalMeta) -> None:
    ino = set_times(meta, 5, 5, 5)
    await read_once(fs, ino, os.O_RDONLY | os.O_NOATIME)
    opened = await answer(fs.io.open(ino, os.O_WRONLY, USER))
    fs.locks.release(ino, opened.fh)
    assert await reads(fs, meta) == 0


async def test_an_open_of_kept_pages_counts_since_the_kernel_says_no_more(meta: LocalMeta) -> None:
    fs = mount(meta, atime=STRICTATIME)
    ino = set_times(meta, 5, 5, 5)
    first = await answer(fs.io.open(ino, os.O_RDONLY, USER))
    fs.locks.release(ino, first.fh)
    assert not fs.times._read
    second = await answer(fs.io.open(ino, os.O_RDONLY, USER))
    assert second.keep_cache
    assert list(fs.times._read) == [ino]
    await fs.close()


async def test_a_listing_counts(fs: FileSystem, meta: LocalMeta) -> None:
    await answer(fs.attributes.getattr(ROOT, None))
    opened = await answer(fs.listings.opendir(ROOT, USER))
    await answer(fs.listings.readdir(ROOT, opened.fh, 0, plus=False))
    assert await reads(fs, meta) == 1


async def test_a_full_batch_goes_at_once(fs: FileSystem, meta: LocalMeta) -> None:
    for ino in range(1000, 1000 + BATCH_MAX + 1):
        fs.times.note(ino)
    await fs.cache.settled()
    assert noted(meta) == BATCH_MAX
    assert await reads(fs, meta) == 1


# --- opens on trust


async def test_an_open_on_trust(meta: LocalMeta) -> None:
    meta.attachment = replace(meta.attachment, cached_opens=True)
    fs = mount(meta, hold_after_s=0, atime=NOATIME)
    ino = meta.path(b"f").ino

    async def asked(flags: int = os.O_RDONLY) -> bool:
        """Whether the open waited for the service; what is held behind is let go first."""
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

    assert await asked()
    assert not await asked()
    assert await asked(os.O_WRONLY)
    assert not await asked()
    meta.foreign(setattr=pb.SetAttr(ino=ino, valid=1, mode=0o600))
    assert await asked()


async def test_only_opens_on_trust_that_last_are_held(meta: LocalMeta, monkeypatch: pytest.MonkeyPatch) -> None:
    meta.attachment = replace(meta.attachment, cached_opens=True)
    fs = mount(meta, hold_after_s=0.001, atime=NOATIME)
    ino = meta.path(b"f").ino
    await read_once(fs, ino)
    asked, read = [], meta.read
    monkeypatch.setattr(meta, "read", lambda request: asked.append(request) or read(request))
    fs.locks.release(ino, (await fs.io.open(ino, os.O_RDONLY, USER)).fh)
    opened = await fs.io.open(ino, os.O_RDONLY, USER)
    await until(lambda: asked)
    await fs.cache.settled()
    assert (len(asked), meta.holds[ino]) == (1, 1)
    fs.locks.release(ino, opened.fh)
    assert not meta.holds


async def test_a_file_whose_pages_are_kept_is_opened_without_its_map(meta: LocalMeta, monkeypatch: pytest.MonkeyPatch) -> None:
    ino = meta.path(b"f").ino
    meta.foreign(setattr=pb.SetAttr(ino=ino, valid=8, size=100))
    fs, asked, read = mount(meta, atime=NOATIME), [], meta.read
    monkeypatch.setattr(meta, "read", lambda request: asked.append(request) or read(request))
    for _ in range(2):
        await read_once(fs, ino)
    assert [one.open.want_slices for one in asked if one.HasField("open")] == [True, False]


async def test_an_open_on_trust_of_what_is_gone(meta: LocalMeta) -> None:
    meta.attachment = replace(meta.attachment, cached_opens=True)
    fs = mount(meta, hold_after_s=0, atime=NOATIME)
    ino = meta.path(b"f").ino
    await read_once(fs, ino)
    await answer(fs.attributes.getattr(ROOT, None))  # takes the release along
    meta.foreign(unlink=pb.Unlink(parent=ROOT, name=b"f"), told=False)
    opened = await answer(fs.io.open(ino, os.O_RDONLY, USER))
    await fs.cache.settled()
    assert fs.cache.files[ino].stale
    fs.locks.release(ino, opened.fh)
    assert not meta.holds


async def test_a_service_that_is_gone_does_not_keep_a_mount_from_ending(
    meta: LocalMeta, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A mount that had read something lived on after its end for as long as no server answered."""
    monkeypatch.setattr(access_times, "CLOSE_S", 0.01)
    fs = mount(meta)
    await read_once(fs, set_times(meta, 5, 5, 5))
    monkeypatch.setattr(meta, "change", lambda request: asyncio.get_running_loop().create_future())
    async with asyncio.timeout(30):
        await fs.close()
