"""Which GETATTRs through a writer's handle raise the kernel's size first."""

from __future__ import annotations

import asyncio
import os
from unittest.mock import AsyncMock, MagicMock

import pytest

from keelfs.base.tasks import result_of
from keelfs.client.files.attributes import Attributes
from keelfs.client.files.kernel_file import KernelFile
from keelfs.client.files.locks import Locks
from keelfs.client.files.open_files import Handle, OpenFile

INO = 7


@pytest.mark.parametrize(
    ("access", "has_appends", "is_raised"), [(os.O_RDWR, False, True), (os.O_WRONLY, True, True), (os.O_RDWR, True, False)]
)
async def test_a_read_does_not_raise_the_size_beside_an_appender(access: int, has_appends: bool, is_raised: bool) -> None:
    """Regression: readers of a log that this mount appended to and another emptied got zeros, once in about 1,500 times."""
    in_kernel = KernelFile(kernel := MagicMock(dropped=lambda ino: None, wait_for_size=AsyncMock()), INO)
    if has_appends:
        in_kernel.note_append(0, 700, 0, os.O_APPEND | os.O_DIRECT)
    cache = MagicMock(always_asks=False, kernel_file=lambda file: in_kernel)
    cache.handles.files = {access: MagicMock(writable=True, file=MagicMock(size=700))}
    await result_of(Attributes(cache, MagicMock(), lambda: 0.0, acl=True).getattr(INO, access))
    assert kernel.raise_size.called == is_raised


@pytest.mark.parametrize("has_other_appenders", [False, True])
async def test_the_size_is_not_raised_during_a_call_that_may_be_a_first_append(has_other_appenders: bool) -> None:
    """Regression: a follower read that append, whose O_APPEND came from fcntl, in place of another mount's."""
    locked = asyncio.get_running_loop().create_future()
    kernel = MagicMock(dropped=lambda ino: None, wait_for_size=AsyncMock(), start_barrier=lambda ino: locked)
    file = OpenFile(INO, MagicMock(), MagicMock(), 0, in_kernel=KernelFile(kernel, INO))
    file.has_other_appenders = has_other_appenders
    Handle(file, os.O_RDWR)
    await file.in_kernel.raise_for_reader(lambda: 700, may_cache_appends=file.may_cache_appends)
    assert kernel.raise_size.called != has_other_appenders


@pytest.mark.parametrize("can_reset", [False, True])
async def test_beside_cached_appends_a_reset_raises_the_size(can_reset: bool) -> None:
    """Regression: an append began between the barrier and the notification, and a follower read it at the wrong offset."""
    kernel = MagicMock(dropped=lambda ino: None, start_barrier=lambda ino: None, is_behind=lambda ino, size: False)
    kernel.reset_size, kernel.can_reset = AsyncMock(return_value=can_reset), lambda ino: can_reset
    await KernelFile(kernel, INO).raise_for_reader(lambda: 700, may_cache_appends=True)
    assert kernel.raise_size.called != can_reset


async def test_a_size_is_no_longer_awaited_once_the_file_has_shrunk() -> None:
    """Regression: that size kept raising the ceiling, and each READ lowered it again, so a follower hung."""
    sizes, asked = [70_000], []

    async def wait_for_size(ino: int, size: int) -> None:
        asked.append(size)
        sizes.append(3000)

    kernel = MagicMock(dropped=lambda ino: None, wait_for_size=wait_for_size, may_raise=lambda ino, size: len(asked) == 2)
    await KernelFile(kernel, INO).raise_for_reader(lambda: sizes[-1], may_cache_appends=False)
    assert asked == [70_000, 3000]


@pytest.mark.parametrize("may_seek", [False, True])
async def test_only_a_seek_gets_a_larger_size_from_its_answer_while_the_inode_is_locked(may_seek: bool) -> None:
    """The thread that takes such a size clears the rest of the last page, perhaps only after the file has grown again."""
    kernel = MagicMock(dropped=lambda ino: None, start_barrier=lambda ino: asyncio.Future())
    await KernelFile(kernel, INO).raise_for_reader(lambda: 700, may_cache_appends=True, may_seek=may_seek)
    assert (kernel.void_answers.called, kernel.raise_size.called) == (not may_seek, False)


def test_any_cached_writer_of_a_followed_file_may_append() -> None:
    """Regression: the size was raised during the first append after F_SETFL, which readers then saw at the old end."""
    assert OpenFile(INO, MagicMock(), MagicMock(), 0, cached_writers=1, is_followed=True).may_cache_appends


async def test_a_lock_raises_the_size_after_all_reasons_to_wait() -> None:
    """Regression: after the first of two, the size stayed too small, and so did the position of the next append."""
    reasons = ["a thread may clear the page", "the padding is cached"]
    kernel = MagicMock(may_raise=lambda ino, size: not reasons, start_barrier=lambda ino: None)
    kernel.wait_for_size = AsyncMock(side_effect=lambda ino, size: reasons.pop())
    locks = MagicMock(_cache=MagicMock(kernel_file=lambda file: KernelFile(kernel, INO)))
    await Locks._correct_size(locks, MagicMock(size=700, queued_writes=0, resolve_size=AsyncMock()))
    kernel.raise_size.assert_called_once_with(INO, 700)
