"""Two mounts append to one file. Each write appears whole and exactly once, however stale their views are."""

from __future__ import annotations

import errno

import pytest

from keelfs.base.errors import FsError
from keelfs.client.attr import Attr, with_local_writes
from keelfs.client.blocks.settings import DataSettings
from keelfs.client.data.data_path import StoreDataPath
from keelfs.client.data.file_data import StoredFile
from keelfs.objects.block import SEGMENT_BYTES
from keelfs.objects.slices import CHUNK_BYTES
from tests.kit.client.manual_threads import ManualClock, read
from tests.unit.client.data.manual_mount import ManualMount
from tests.unit.client.local_slices import INO

BLOCK = SEGMENT_BYTES
INLINE = 512


class Mounts(ManualMount):
    """Two mounts that share their threads, and have the same file open as `a` and `b`."""

    def __init__(self) -> None:
        super().__init__(DataSettings("vol", block_bytes=BLOCK, inline_bytes=INLINE, buffer_bytes=60 * BLOCK))
        other = StoreDataPath(self.store, self.service, self.settings, clock=ManualClock(), threads=self.threads)
        self.paths = [self.path, other]
        self.a, self.b = self.open(), other.file(self.service.attr())

    async def append(self, file: StoredFile, data: bytes) -> None:
        """Append `data` as a handle with O_APPEND does."""
        if file.needs_flush_before(file.append_at, len(data), True):
            await self.do(file.flush())
        waiting = file.write(file.append_at, memoryview(data), False, append=True)
        if waiting is not None:
            await self.do(waiting)

    async def read(self, file: StoredFile, offset: int = 0, size: int = 4 << 20) -> bytes:
        return await read(file, offset, size, self.threads)

    async def content(self, offset: int = 0) -> bytes:
        """Return the file's contents as a third mount reads them."""
        path = StoreDataPath(self.store, self.service, DataSettings("vol", block_bytes=BLOCK), threads=self.threads)
        return await self.read(path.file(self.service.attr()), offset)


@pytest.mark.parametrize("size", [5, INLINE + 1, 3 * BLOCK + 5])
async def test_concurrent_appends_from_two_mounts_lose_nothing(size: int) -> None:
    mounts = Mounts()
    for _ in range(3):
        await mounts.append(mounts.a, b"a" * size)
        await mounts.append(mounts.b, b"b" * size)
        await mounts.do(mounts.b.flush())
        await mounts.do(mounts.a.flush())
    assert await mounts.content() == (b"b" * size + b"a" * size) * 3


async def test_appends_before_and_after_a_flush_stay_in_order() -> None:
    mounts = Mounts()
    await mounts.append(mounts.a, b"1" * 600)
    flush = mounts.a.flush()
    await mounts.append(mounts.b, b"other")
    await mounts.do(mounts.b.flush())
    await mounts.do(flush)
    await mounts.append(mounts.a, b"2")
    await mounts.append(mounts.a, b"3")
    await mounts.do(mounts.a.flush())
    assert await mounts.content() == b"other" + b"1" * 600 + b"23"


async def test_an_appender_reads_its_uncommitted_data_after_appends_by_other_mounts() -> None:
    mounts = Mounts()
    await mounts.append(mounts.a, b"mine")
    await mounts.append(mounts.b, b"others, ")
    await mounts.do(mounts.b.flush())
    mounts.a.refresh(mounts.service.attr())
    assert mounts.a.size == 12
    assert await mounts.read(mounts.a) == b"others, mine"


async def test_a_displaced_append_can_cross_a_chunk_boundary() -> None:
    mounts = Mounts()
    mounts.a.refresh(mounts.service.set_size(INO, CHUNK_BYTES - 700))
    mounts.b.refresh(mounts.service.attr())
    await mounts.append(mounts.b, b"b" * 600)
    await mounts.append(mounts.a, b"a" * 600)
    await mounts.do(mounts.b.flush())
    await mounts.do(mounts.a.flush())
    assert await mounts.content(CHUNK_BYTES - 700) == b"b" * 600 + b"a" * 600


async def test_ordinary_writes_mixed_with_appends_keep_their_offsets() -> None:
    mounts = Mounts()
    mounts.a.write(0, memoryview(b"0123456789"), False)
    await mounts.append(mounts.a, b"end")
    mounts.a.write(2, memoryview(b"xx"), False)
    await mounts.append(mounts.b, b"b")
    await mounts.do(mounts.b.flush())
    assert mounts.a.needs_flush_before(9, 5, False)
    await mounts.do(mounts.a.flush())
    assert await mounts.content() == b"01xx456789bend"


async def test_an_append_after_a_truncate_by_another_mount_leaves_no_hole() -> None:
    mounts = Mounts()
    await mounts.append(mounts.a, b"old" * 100)
    await mounts.do(mounts.a.flush())
    await mounts.append(mounts.a, b"new")
    mounts.service.set_size(INO, 0)
    await mounts.do(mounts.a.flush())
    assert await mounts.content() == b"new"


async def test_a_truncation_in_the_log_entry_of_a_commit_does_not_read_as_a_hole() -> None:
    """Regression: both changes have one version, so the mount kept the commit's size, and read zeros up to it."""
    mounts = Mounts()
    await mounts.append(mounts.a, b"old" * 100)
    await mounts.do(mounts.a.flush())
    truncated = mounts.service.set_size(INO, 0)
    mounts.a.refresh(with_local_writes(truncated, 300, 0, 0, False, 0))  # the truncation's version, and the commit's size
    assert mounts.a.size == 300
    assert await mounts.read(mounts.a) == b""


async def test_the_commit_callback_reports_whether_an_append_landed_at_another_offset() -> None:
    mounts = Mounts()
    moved_flags: list[bool] = []

    def note(attr: Attr, moved: bool) -> None:
        moved_flags.append(moved)

    mounts.paths[0].on_commit = note
    await mounts.append(mounts.a, b"a")
    await mounts.do(mounts.a.flush())
    await mounts.append(mounts.b, b"b")
    await mounts.do(mounts.b.flush())
    await mounts.append(mounts.a, b"a")
    await mounts.do(mounts.a.flush())
    assert moved_flags == [False, True]


async def test_an_append_refused_as_inline_data_is_stored_as_an_object() -> None:
    mounts = Mounts()
    await mounts.append(mounts.a, b"small")
    mounts.service.refuse = errno.EOPNOTSUPP
    await mounts.do(mounts.a.flush())
    assert len(mounts.store.objects) == 1
    assert await mounts.content() == b"small"
    assert mounts.paths[0].stats()["dirty_bytes"] == 0


async def test_a_lost_commit_reply_gives_eio_and_does_not_append_twice() -> None:
    mounts = Mounts()
    await mounts.append(mounts.a, b"once")
    mounts.service.lose = "after"
    for _ in range(2):
        with pytest.raises(FsError, match="EIO"):
            await mounts.do(mounts.a.flush())
    assert await mounts.content() == b"once"
