"""Two mounts append to one file: each write is there completely and once, whatever the mounts know of each other."""

from __future__ import annotations

import errno

import pytest

from keelfs.base.errors import FsError
from keelfs.client.attr import Attr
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
    """Two of them, A and B, which share their threads."""

    def __init__(self) -> None:
        super().__init__(DataSettings("vol", block_bytes=BLOCK, inline_bytes=INLINE, buffer_bytes=60 * BLOCK))
        other = StoreDataPath(self.store, self.service, self.settings, clock=ManualClock(), threads=self.threads)
        self.paths = [self.path, other]
        self.a, self.b = self.open(), other.file(self.service.attr())

    async def append(self, file: StoredFile, data: bytes) -> None:
        """As a handle with O_APPEND does."""
        if file.mixes(file.append_at, len(data), True):
            await self.do(file.flush())
        waiting = file.write(file.append_at, memoryview(data), False, append=True)
        if waiting is not None:
            await self.do(waiting)

    async def read(self, file: StoredFile, offset: int = 0, size: int = 4 << 20) -> bytes:
        return await read(file, offset, size, self.threads)

    async def content(self, offset: int = 0) -> bytes:
        """As a third mount reads it."""
        path = StoreDataPath(self.store, self.service, DataSettings("vol", block_bytes=BLOCK), threads=self.threads)
        return await self.read(path.file(self.service.attr()), offset)


@pytest.mark.parametrize("size", [5, INLINE + 1, 3 * BLOCK + 5])
async def test_nothing_is_lost_when_neither_knows_of_the_other(size: int) -> None:
    mounts = Mounts()
    for _ in range(3):
        await mounts.append(mounts.a, b"a" * size)
        await mounts.append(mounts.b, b"b" * size)
        await mounts.do(mounts.b.flush())
        await mounts.do(mounts.a.flush())
    assert await mounts.content() == (b"b" * size + b"a" * size) * 3


async def test_what_was_appended_before_and_after_a_flush_stays_in_order() -> None:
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


async def test_the_appender_sees_its_data_where_it_will_be() -> None:
    mounts = Mounts()
    await mounts.append(mounts.a, b"mine")
    await mounts.append(mounts.b, b"others, ")
    await mounts.do(mounts.b.flush())
    mounts.a.refresh(mounts.service.attr())
    assert mounts.a.size == 12
    assert await mounts.read(mounts.a) == b"others, mine"


async def test_across_the_end_of_a_chunk() -> None:
    mounts = Mounts()
    mounts.a.refresh(mounts.service.set_size(INO, CHUNK_BYTES - 700))
    mounts.b.refresh(mounts.service.attr())
    await mounts.append(mounts.b, b"b" * 600)
    await mounts.append(mounts.a, b"a" * 600)
    await mounts.do(mounts.b.flush())
    await mounts.do(mounts.a.flush())
    assert await mounts.content(CHUNK_BYTES - 700) == b"b" * 600 + b"a" * 600


async def test_ordinary_writes_on_the_same_mount_keep_their_place() -> None:
    mounts = Mounts()
    mounts.a.write(0, memoryview(b"0123456789"), False)
    await mounts.append(mounts.a, b"end")
    mounts.a.write(2, memoryview(b"xx"), False)
    await mounts.append(mounts.b, b"b")
    await mounts.do(mounts.b.flush())
    assert mounts.a.mixes(9, 5, False)
    await mounts.do(mounts.a.flush())
    assert await mounts.content() == b"01xx456789bend"


async def test_a_log_that_was_cut_elsewhere_gets_no_hole() -> None:
    mounts = Mounts()
    await mounts.append(mounts.a, b"old" * 100)
    await mounts.do(mounts.a.flush())
    await mounts.append(mounts.a, b"new")
    mounts.service.set_size(INO, 0)
    await mounts.do(mounts.a.flush())
    assert await mounts.content() == b"new"


async def test_whether_the_data_was_moved_is_told() -> None:
    mounts = Mounts()
    told: list[bool] = []

    def note(attr: Attr, moved: bool) -> None:
        told.append(moved)

    mounts.paths[0].on_commit = note
    await mounts.append(mounts.a, b"a")
    await mounts.do(mounts.a.flush())
    await mounts.append(mounts.b, b"b")
    await mounts.do(mounts.b.flush())
    await mounts.append(mounts.a, b"a")
    await mounts.do(mounts.a.flush())
    assert told == [False, True]


async def test_data_that_may_not_be_inline_is_put_in_objects() -> None:
    mounts = Mounts()
    await mounts.append(mounts.a, b"small")
    mounts.service.refuse = errno.EOPNOTSUPP
    await mounts.do(mounts.a.flush())
    assert len(mounts.store.objects) == 1
    assert await mounts.content() == b"small"
    assert mounts.paths[0].stats()["dirty_bytes"] == 0


async def test_a_lost_answer_is_an_error_and_no_second_append() -> None:
    mounts = Mounts()
    await mounts.append(mounts.a, b"once")
    mounts.service.lose = "after"
    for _ in range(2):
        with pytest.raises(FsError, match="EIO"):
            await mounts.do(mounts.a.flush())
    assert await mounts.content() == b"once"
