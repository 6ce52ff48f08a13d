"""Writing below a limit on bytes: refused by write(2), to the byte, and without a question where there is no limit."""

from __future__ import annotations

import asyncio
import errno
import os
from dataclasses import replace
from types import SimpleNamespace
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from keelfs.base.errors import FsError
from keelfs.client.files.quota_reservation import IDLE_S, UNIT, FileReservation, Pool, QuotaReservation, units
from keelfs.client.session.attachment import Attachment
from keelfs.client.session.slice_service import MetaSliceService
from keelfs.core.entry import QUOTA_DIRECTORY, SetQuota
from keelfs.core.errors import FsError as Refused
from keelfs.core.model import Limits
from keelfs.objects.slices import SliceToCommit
from keelfs.protos import meta_pb2 as pb
from keelfs.protos import recalls
from tests.kit.client.kernel_calls import answer
from tests.kit.client.local_meta import ROOT, LocalMeta
from tests.kit.client.local_mount import USER, mount
from tests.kit.client.manual_threads import ManualClock


class Mounted:
    """`limit`: of bytes for everything; None: another directory has one."""

    def __init__(self, limit: int | None) -> None:
        self.meta = LocalMeta()
        self.clock = ManualClock()
        self.reservation = QuotaReservation(self.meta, self.clock)
        self.fs = mount(self.meta, reservation=self.reservation)
        if limit is None:
            self.limit(UNIT, self.meta.foreign(mkdir=pb.MkDir(parent=ROOT, name=b"limited")).inode.ino)
        else:
            self.limit(limit)

    def limit(self, size: int, directory: int = ROOT) -> None:
        self.meta.apply(SetQuota(self.meta.volume, QUOTA_DIRECTORY, directory, Limits(bytes=size)))

    @property
    def reserved(self) -> int:
        return self.meta.leader.tables.reservations.held

    async def open(self, name: bytes) -> tuple[int, int]:
        attr, opened = await self.fs.io.create(ROOT, name, 0o644, 0, os.O_RDWR | os.O_CREAT, USER)
        return attr.ino, opened.fh

    async def write(self, file: tuple[int, int], offset: int, size: int) -> int:
        return await answer(self.fs.io.write(*file, offset, memoryview(bytes(size)), False))

    async def close(self, file: tuple[int, int]) -> None:
        await answer(self.fs.locks.flush(*file, 0))
        self.fs.locks.release(*file)
        await self.fs.cache.settled()


async def test_a_write_is_short_where_the_quota_ends_and_the_next_is_refused() -> None:
    mounted = Mounted(10 * UNIT)
    file = await mounted.open(b"f")
    assert await mounted.write(file, 0, 8 * UNIT) == 8 * UNIT
    assert await mounted.write(file, 8 * UNIT, 8 * UNIT) == 2 * UNIT
    with pytest.raises(FsError, match="EDQUOT"):
        await mounted.write(file, 10 * UNIT, 1)
    assert await mounted.write(file, 0, 10 * UNIT) == 10 * UNIT  # what is there may be written over
    await mounted.close(file)
    assert mounted.meta.path(b"f").size == 10 * UNIT


async def test_what_fits_into_a_unit_that_is_paid_is_taken() -> None:
    mounted = Mounted(UNIT)
    file = await mounted.open(b"f")
    assert await mounted.write(file, 0, 100) == 100
    assert await mounted.write(file, 100, UNIT) == UNIT - 100
    with pytest.raises(FsError):
        await mounted.write(file, UNIT, 1)


async def test_where_no_limit_holds_one_question_serves_a_directory() -> None:
    mounted = Mounted(None)
    for name in (b"f", b"g", b"h"):
        file = await mounted.open(name)
        for at in range(5):
            assert await mounted.write(file, at * UNIT, UNIT) == UNIT
        await mounted.close(file)
    assert mounted.meta.counts["reserve_quota"] == 1


async def test_files_of_a_directory_share_their_reservation() -> None:
    mounted = Mounted(64 << 20)
    for at in range(20):
        file = await mounted.open(b"%d" % at)
        await mounted.write(file, 0, UNIT)
        await mounted.close(file)
    assert mounted.meta.counts["reserve_quota"] == 1


async def test_a_tree_that_is_made_here_asks_once() -> None:
    mounted = Mounted(64 << 20)

    async def fill(parent: int, name: bytes) -> None:
        attr, opened = await mounted.fs.io.create(parent, name, 0o644, 0, os.O_RDWR | os.O_CREAT, USER)
        await mounted.write((attr.ino, opened.fh), 0, UNIT)

    folders = [ROOT]
    for _ in range(5):
        folders.append((await mounted.fs.names.mkdir(folders[-1], b"d", 0o755, 0, USER)).ino)
        await fill(folders[-1], b"f")
    assert mounted.meta.counts["reserve_quota"] == 1
    await mounted.fs.names.rename(folders[4], b"f", ROOT, b"moved", 0, USER)
    await fill(folders[5], b"g")
    assert mounted.meta.counts["reserve_quota"] == 1
    await mounted.fs.names.rename(folders[4], b"d", ROOT, b"elsewhere", 0, USER)  # there may be other limits
    await fill(folders[5], b"h")
    assert mounted.meta.counts["reserve_quota"] == 2


async def test_quota_that_nobody_uses_is_returned() -> None:
    mounted = Mounted(64 << 20)
    file = await mounted.open(b"f")
    await mounted.write(file, 0, UNIT)
    assert mounted.reserved > UNIT
    with pytest.raises(Refused):
        mounted.meta.leader.tables.reservations.reserve(mounted.meta.other, mounted.meta.path(b"f"), 64 << 20, 64 << 20)
    mounted.meta.hear()
    await mounted.fs.cache.settled()
    assert mounted.reserved == UNIT  # what is dirty
    await mounted.close(file)
    for _ in range(3):
        mounted.clock.advance(IDLE_S)
        await mounted.fs.cache.settled()
    assert not mounted.reserved
    assert not mounted.clock.timers


async def test_a_closed_file_system_returns_no_quota_any_more() -> None:
    """The request would fail on the closed session, and leave a warning in the log."""
    mounted = Mounted(64 << 20)
    await mounted.write(await mounted.open(b"f"), 0, UNIT)
    await mounted.fs.close()
    before = mounted.meta.counts["return_quota"]
    for _ in range(3):
        mounted.clock.advance(IDLE_S)
        await mounted.fs.cache.settled()
    assert mounted.meta.counts["return_quota"] == before


async def test_while_others_return_quota_it_is_asked_again() -> None:
    mounted = Mounted(64 << 20)
    file = await mounted.open(b"f")
    mounted.meta.failures["reserve_quota"] = errno.EAGAIN
    with pytest.raises(FsError, match="EDQUOT"):  # nobody waits for ever
        await mounted.write(file, 0, UNIT)
    assert sum(mounted.clock.slept) >= 10
    assert mounted.meta.counts["reserve_quota"] > 10
    del mounted.meta.failures["reserve_quota"]
    assert await mounted.write(file, 0, UNIT) == UNIT


async def test_after_a_reconnect_quota_is_reserved_for_what_is_dirty() -> None:
    mounted = Mounted(64 << 20)
    file = await mounted.open(b"f")
    await mounted.write(file, 0, 5 * UNIT)
    mounted.meta.reset("lost")
    mounted.meta.reset("reconnected")
    await mounted.fs.cache.settled()
    assert mounted.reserved == 5 * UNIT
    await mounted.close(file)


async def test_dirty_data_still_counts_when_its_renewal_has_failed() -> None:
    """The next write forgot it, so the mount accepted more than the limit, and `close` failed."""
    mounted = Mounted(8 * UNIT)
    file = await mounted.open(b"f")
    await mounted.write(file, 0, 5 * UNIT)
    mounted.meta.failures["reserve_quota"] = errno.EAGAIN
    mounted.meta.reset("lost")
    mounted.meta.reset("reconnected")
    await mounted.fs.cache.settled()
    del mounted.meta.failures["reserve_quota"]
    assert await mounted.write(file, 5 * UNIT, 5 * UNIT) == 3 * UNIT
    await mounted.close(file)


async def test_a_commit_between_a_reconnect_and_the_renewal_can_be_sent() -> None:
    """It named a pool with a negative number, which no request can hold. So `close` failed with EIO at a failover."""
    mounted = Mounted(64 << 20)
    file = await mounted.open(b"f")
    await mounted.write(file, 0, 100)
    mounted.meta.reset("reconnected")
    pool, quota_bytes = mounted.reservation.leaves(file[0], 100)
    assert pb.CommitSlices(pool=pool, reserved_bytes=quota_bytes) == pb.CommitSlices(reserved_bytes=UNIT)
    await mounted.fs.cache.settled()
    assert not mounted.reserved  # no later write may use what the commit has used
    await mounted.close(file)


@pytest.mark.parametrize("is_applied", [False, True])
async def test_a_commit_without_an_answer_counts_once_after_a_reconnect(is_applied: bool) -> None:
    """It did not count until it was applied, so a new leader granted its quota again, and `close` failed."""
    mounted = Mounted(8 * UNIT)
    meta, file = mounted.meta, await mounted.open(b"f")
    await mounted.write(file, 0, 5 * UNIT)
    service = MetaSliceService(meta, mounted.reservation)
    part = SliceToCommit(0, 0, await service.new_slice_id(), 3 * UNIT, 0, 3 * UNIT, b"")
    meta.holding, meta.failures = True, {} if is_applied else {"commit_slices": errno.EIO}
    commit = asyncio.create_task(service.commit(file[0], [part], 0, False))
    await asyncio.sleep(0)
    meta.holding, meta.failures = False, {}
    meta.reset("reconnected")
    assert mounted.reserved == (2 if is_applied else 5) * UNIT
    await asyncio.sleep(0)
    mounted.reservation.wanted(1)
    assert not meta.counts["return_quota"]
    assert not mounted.reservation.take(mounted.fs.cache.files[file[0]], 5 * UNIT, UNIT)
    meta.deliver()
    await asyncio.gather(commit, return_exceptions=True)
    await mounted.fs.cache.settled()
    assert mounted.reserved == 2 * UNIT


async def test_a_renewal_gets_nothing_if_others_hold_more_than_is_left() -> None:
    """It got a negative amount, which no answer can hold, and that stopped the server."""
    mounted = Mounted(10 * UNIT)
    meta, file = mounted.meta, await mounted.open(b"f")
    meta.leader.tables.reservations.reserve(meta.other, meta.path(b"f"), 10 * UNIT, 0)
    mounted.limit(2 * UNIT)
    renewed = await meta.read(pb.Request(reserve_quota=pb.ReserveQuota(ino=file[0], needed=UNIT, renews=True)))
    assert (renewed.granted_bytes, mounted.reserved) == (0, 10 * UNIT)


async def test_an_unanswered_renewal_ends_with_its_stream() -> None:
    """The next stream sent it again beside its own, so the mount took twice its quota from the renewals of others."""
    mounted = Mounted(64 << 20)
    meta, file = mounted.meta, await mounted.open(b"f")
    await mounted.write(file, 0, UNIT)
    meta.holding = True
    meta.reset("reconnected")
    meta.holding = False
    meta.events.reset.emit("lost")
    meta.session.resume(())
    assert not meta.session.next_frame()
    await mounted.fs.cache.settled()


async def test_a_mount_reports_to_a_new_leader_only_after_its_renewals() -> None:
    """The report overtook them, and ended the grace period. Other mounts then took the quota."""
    meta = LocalMeta(leases=True)
    meta.holding = True
    with mock.patch.object(meta, "send_frame") as send_frame:
        renewal = meta.read(pb.Request(reserve_quota=pb.ReserveQuota(ino=ROOT, renews=True)))
        meta.router.held._give_back(recalls.EVERYTHING)
        assert not send_frame.called
        meta.deliver()
        await asyncio.gather(renewal, return_exceptions=True)
        send_frame.assert_called_once_with(pb.ClientFrame(returned_all=True))


async def test_a_limit_that_is_newer_than_the_stream_still_counts_when_that_is_lost() -> None:
    """The mount went back to what the stream's first answer had said, and accepted data without quota until the next."""
    mounted = Mounted(UNIT)
    mounted.meta.attachment = replace(mounted.meta.attachment, limited=False)
    mounted.reservation.limits_changed(True)
    mounted.reservation.reset("lost")
    assert mounted.reservation.limited
    mounted.reservation.reset("reconnected")
    assert not mounted.reservation.limited


async def test_limits_may_come_and_go() -> None:
    mounted = Mounted(UNIT)
    mounted.limit(0)
    mounted.meta.leader.tables.reservations.no_account_limits_bytes(mounted.meta.volume)
    mounted.meta.hear()
    file = await mounted.open(b"f")
    assert await mounted.write(file, 0, 2 * UNIT) == 2 * UNIT
    assert not mounted.meta.counts["reserve_quota"]
    await answer(mounted.fs.locks.flush(*file, 0))
    mounted.limit(UNIT)
    with pytest.raises(FsError):
        await mounted.write(file, 2 * UNIT, UNIT)


@pytest.mark.full
@given(st.lists(st.tuples(st.sampled_from(["write", "commit", "refused"]), st.integers(1, 3 * UNIT)), max_size=30))
def test_a_cover_is_what_the_file_will_be_charged(steps: list[tuple[str, int]]) -> None:
    """A file that grows at its end: what is held for it is always what its dirty bytes will cost, whatever was committed."""
    reservation = QuotaReservation(SimpleNamespace(attachment=Attachment(limited=True)))
    pool = Pool(1)
    pool.idle = 1 << 40
    cover = reservation._covers[5] = FileReservation(pool, 0)
    stored = dirty = 0
    for step, size in steps:
        if step == "write":
            assert reservation._draw(cover, size)
            dirty += size
        else:
            part = min(size, dirty)
            number, left = reservation.leaves(5, part)
            if step == "commit":
                assert left == units(stored + part) - units(stored)
                stored, dirty = stored + part, dirty - part
            else:
                reservation.came_back(5, part, number, left)
        assert cover.held == units(stored + dirty) - units(stored)


async def test_a_commit_takes_its_reservation_along_and_brings_it_back_when_refused() -> None:
    mounted = Mounted(64 << 20)
    file = await mounted.open(b"f")
    await mounted.write(file, 0, 3 * UNIT)
    service = MetaSliceService(mounted.meta, mounted.reservation)

    async def commit() -> pb.CommitSlices:
        await service.commit(file[0], [SliceToCommit(0, 0, await service.new_slice_id(), 2 * UNIT, 0, 2 * UNIT, b"")], 0, False)
        return mounted.meta.asked("commit_slices")[-1]

    mounted.meta.failures["commit_slices"] = errno.EDQUOT
    with pytest.raises(FsError):
        await commit()
    mounted.meta.failures.clear()
    assert (await commit()).reserved_bytes == 2 * UNIT
    refused, accepted = mounted.meta.asked("commit_slices")
    assert (refused.pool, refused.reserved_bytes) == (accepted.pool, accepted.reserved_bytes)
    assert (await commit()).reserved_bytes == UNIT  # the rest, and something that was there before
    last = await commit()
    assert (last.pool, last.reserved_bytes) == (0, 0)
