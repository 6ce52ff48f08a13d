"""Writes under a byte quota: write(2) enforces the exact limit, and files without a limit need no reservations."""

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
from keelfs.client.files import quota_reservation
from keelfs.client.files.quota_reservation import IDLE_S, UNIT, FileReservation, Pool, QuotaReservation, units
from keelfs.client.operations import FATTR_SIZE, WRITE_MAPPED
from keelfs.client.session.attachment import Attachment
from keelfs.client.session.slice_service import MetaSliceService
from keelfs.core import overdraft
from keelfs.core.errors import FsError as Refused
from keelfs.metaserver.lease import overdrafts
from keelfs.objects.slices import SliceToCommit
from keelfs.protos import meta_pb2 as pb
from keelfs.protos import recalls
from tests.kit.client.kernel_calls import answer
from tests.kit.client.local_meta import ROOT, LocalMeta
from tests.kit.client.local_mount import USER
from tests.kit.waiting import until
from tests.unit.client.session.limited_mount import Mounted


async def test_a_write_is_short_where_the_quota_ends_and_the_next_is_refused() -> None:
    mounted = Mounted(10 * UNIT)
    file = await mounted.open(b"f")
    assert await mounted.write(file, 0, 8 * UNIT) == 8 * UNIT
    assert await mounted.write(file, 8 * UNIT, 8 * UNIT) == 2 * UNIT
    with pytest.raises(FsError, match="EDQUOT"):
        await mounted.write(file, 10 * UNIT, 1)
    assert await mounted.write(file, 0, 10 * UNIT) == 10 * UNIT  # overwriting needs no more quota
    await mounted.close(file)
    assert mounted.meta.path(b"f").size == 10 * UNIT


async def test_a_write_at_the_quota_limit_may_use_space_that_is_already_charged() -> None:
    mounted = Mounted(UNIT)
    file = await mounted.open(b"f")
    assert await mounted.write(file, 0, 100) == 100
    assert await mounted.write(file, 100, UNIT) == UNIT - 100
    with pytest.raises(FsError):
        await mounted.write(file, UNIT, 1)


@pytest.mark.parametrize("first_limit", [UNIT, 10 * UNIT])
async def test_a_mount_that_has_forgotten_a_pool_can_use_the_quota_to_its_last_byte(first_limit: int) -> None:
    mounted = Mounted(first_limit)
    file = await mounted.open(b"f")
    await mounted.write(file, 0, 100)
    await mounted.close(file)
    # Leave only the rest of the file's last unit, and what the mount has reserved.
    limit = UNIT + mounted.reserved
    mounted.limit(limit)
    mounted.reservation.moved()
    file = await mounted.open(b"f")
    assert await mounted.write(file, 100, limit) == limit - 100
    with pytest.raises(FsError, match="EDQUOT"):
        await mounted.write(file, limit, 1)
    await mounted.close(file)
    assert mounted.meta.path(b"f").size == limit


@pytest.mark.parametrize("reopens", [False, True])
async def test_a_file_without_cached_attributes_can_fill_its_last_unit_at_the_quota_limit(reopens: bool) -> None:
    """Regression: the mount took the last unit for full, and refused a write that needed no quota."""
    mounted = Mounted(UNIT)
    file = await mounted.open(b"f")
    await mounted.write(file, 0, 100)
    await answer(mounted.fs.locks.flush(*file, 0))
    if reopens:
        await mounted.close(file)
        file = await mounted.open(b"f")
    mounted.fs.cache.attrs.drop(file[0])
    assert await mounted.write(file, 100, UNIT) == UNIT - 100
    with pytest.raises(FsError, match="EDQUOT"):
        await mounted.write(file, UNIT, 1)
    await mounted.close(file)
    assert mounted.meta.path(b"f").size == UNIT


async def test_a_hole_at_the_end_of_a_file_cannot_be_extended_at_the_quota_limit() -> None:
    mounted = Mounted(UNIT)
    file = await mounted.open(b"f")
    await mounted.write(file, 0, UNIT)
    await mounted.fs.io.resize(mounted.fs.cache.files[file[0]], pb.SetAttr(ino=file[0], valid=FATTR_SIZE, size=UNIT + 100))
    await mounted.close(file)
    with pytest.raises(FsError, match="EDQUOT"):
        await mounted.write(await mounted.open(b"f"), UNIT + 100, 1)


async def test_mapped_pages_overdraw_however_large_the_debt_is(monkeypatch: pytest.MonkeyPatch) -> None:
    mounted = Mounted(UNIT)
    file = await mounted.open(b"f")

    async def write_back(page: int) -> int:
        return await answer(mounted.fs.io.write(*file, page * UNIT, memoryview(bytes(2 * UNIT)), True, WRITE_MAPPED))

    monkeypatch.setattr(overdrafts, "EXTENDING_MAX", -1)
    with monkeypatch.context() as before_finalize:
        before_finalize.setattr(overdraft, "SINCE", overdraft.SINCE + 1)
        with pytest.raises(FsError, match="EDQUOT"):  # the kernel would ignore a short count
            await write_back(0)
    assert await write_back(0) == 2 * UNIT
    assert await mounted.reservation.is_overdrawn(file[0], excessively=True)
    mounted.limit(1 << 20)
    assert not await mounted.reservation.is_overdrawn(file[0])
    mounted.meta.failures["reserve_quota"] = errno.EIO
    assert await write_back(100) == 2 * UNIT


async def test_each_step_of_an_overdraft_is_committed_before_the_next(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: the leader learned of an overdraft only seconds later, and so stopped the program far too late."""
    monkeypatch.setattr(quota_reservation, "OVERDRAFT_STEP", UNIT)
    monkeypatch.setattr(overdrafts, "EXTENDING_MAX", 2 * UNIT)
    mounted = Mounted(UNIT)
    file = await mounted.open(b"f")
    for page in range(8):
        await answer(mounted.fs.io.write(*file, page * UNIT, memoryview(bytes(UNIT)), True, WRITE_MAPPED))
    assert await mounted.reservation.is_overdrawn(file[0], excessively=True)


async def test_a_directory_without_a_limit_needs_one_reservation_request() -> None:
    mounted = Mounted(None)
    for name in (b"f", b"g", b"h"):
        file = await mounted.open(name)
        for at in range(5):
            assert await mounted.write(file, at * UNIT, UNIT) == UNIT
        await mounted.close(file)
    assert mounted.meta.counts["reserve_quota"] == 1


async def test_files_in_one_directory_share_a_quota_reservation() -> None:
    mounted = Mounted(64 << 20)
    for at in range(20):
        file = await mounted.open(b"%d" % at)
        await mounted.write(file, 0, UNIT)
        await mounted.close(file)
    assert mounted.meta.counts["reserve_quota"] == 1


async def test_a_locally_created_tree_needs_one_reservation_request() -> None:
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


async def test_unused_reserved_quota_is_returned() -> None:
    mounted = Mounted(64 << 20)
    file = await mounted.open(b"f")
    await mounted.write(file, 0, UNIT)
    assert mounted.reserved > UNIT
    with pytest.raises(Refused):
        mounted.meta.leader.tables.reservations.reserve(mounted.meta.other, mounted.meta.path(b"f"), 64 << 20, 64 << 20)
    mounted.meta.drain_queue()
    await mounted.fs.cache.settled()
    assert mounted.reserved == UNIT  # only for the dirty data
    await mounted.close(file)
    for _ in range(3):
        mounted.clock.advance(IDLE_S)
        await mounted.fs.cache.settled()
    assert not mounted.reserved
    assert not mounted.clock.timers


async def test_a_closed_file_system_sends_no_return_quota_requests() -> None:
    """The request would fail on the closed session, and leave a warning in the log."""
    mounted = Mounted(64 << 20)
    await mounted.write(await mounted.open(b"f"), 0, UNIT)
    await mounted.fs.close()
    before = mounted.meta.counts["return_quota"]
    for _ in range(3):
        mounted.clock.advance(IDLE_S)
        await mounted.fs.cache.settled()
    assert mounted.meta.counts["return_quota"] == before


async def test_a_reservation_is_retried_on_eagain_until_it_times_out() -> None:
    mounted = Mounted(64 << 20)
    file = await mounted.open(b"f")
    mounted.meta.failures["reserve_quota"] = errno.EAGAIN
    with pytest.raises(FsError, match="EDQUOT"):  # the retries time out
        await mounted.write(file, 0, UNIT)
    assert sum(mounted.clock.slept) >= 10
    assert mounted.meta.counts["reserve_quota"] > 10
    del mounted.meta.failures["reserve_quota"]
    assert await mounted.write(file, 0, UNIT) == UNIT


async def test_quota_for_dirty_data_is_reserved_again_after_a_reconnect() -> None:
    mounted = Mounted(64 << 20)
    file = await mounted.open(b"f")
    await mounted.write(file, 0, 5 * UNIT)
    mounted.meta.reset("lost")
    mounted.meta.reset("reconnected")
    await mounted.fs.cache.settled()
    assert mounted.reserved == 5 * UNIT
    await mounted.close(file)


async def test_dirty_data_still_counts_against_the_quota_after_a_failed_renewal() -> None:
    """Regression: the next write ignored the dirty data, so the mount accepted more than the limit, and `close` failed."""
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
    """Regression: the commit had a negative pool number, which cannot be encoded, so `close` failed with EIO at a failover."""
    mounted = Mounted(64 << 20)
    file = await mounted.open(b"f")
    await mounted.write(file, 0, 100)
    mounted.meta.reset("reconnected")
    pool, quota_bytes = mounted.reservation.charge_commit(file[0], 100)
    assert pb.CommitSlices(pool=pool, reserved_bytes=quota_bytes) == pb.CommitSlices(reserved_bytes=UNIT)
    await mounted.fs.cache.settled()
    assert not mounted.reserved  # later writes must not use what the commit has used
    await mounted.close(file)


@pytest.mark.parametrize("is_applied", [False, True])
async def test_a_commit_without_an_answer_counts_once_after_a_reconnect(is_applied: bool) -> None:
    """Regression: the commit did not count until it was applied, so a new leader granted its quota again and `close` failed."""
    mounted = Mounted(8 * UNIT)
    meta, file = mounted.meta, await mounted.open(b"f")
    await mounted.write(file, 0, 5 * UNIT)
    service = MetaSliceService(meta, mounted.reservation)
    part = SliceToCommit(0, 0, await service.new_slice_id(), 3 * UNIT, 0, 3 * UNIT, b"")
    meta.holding = True
    meta.failures = {} if is_applied else {"commit_slices": errno.EIO}
    commit = asyncio.create_task(service.commit(file[0], [part], 0, False))
    await asyncio.sleep(0)
    meta.holding, meta.failures = False, {}
    meta.reset("reconnected")
    assert mounted.reserved == (2 if is_applied else 5) * UNIT
    await asyncio.sleep(0)
    mounted.reservation.return_unused(1)
    assert not meta.counts["return_quota"]
    assert not mounted.reservation.take(mounted.fs.cache.files[file[0]], 5 * UNIT, UNIT)
    meta.deliver()
    await asyncio.gather(commit, return_exceptions=True)
    await mounted.fs.cache.settled()
    assert mounted.reserved == 2 * UNIT


async def test_a_quota_renewal_gets_zero_bytes_if_other_reservations_exceed_the_limit() -> None:
    """Regression: the renewal was granted a negative amount, which cannot be encoded, and the server stopped."""
    mounted = Mounted(10 * UNIT)
    meta, file = mounted.meta, await mounted.open(b"f")
    meta.leader.tables.reservations.reserve(meta.other, meta.path(b"f"), 10 * UNIT, 0)
    mounted.limit(2 * UNIT)
    renewed = await meta.read(pb.Request(reserve_quota=pb.ReserveQuota(ino=file[0], needed=UNIT, renews=True)))
    assert (renewed.granted_bytes, mounted.reserved) == (0, 10 * UNIT)


async def test_an_unanswered_quota_renewal_is_not_resent_on_the_next_stream() -> None:
    """Regression: both the old and a new renewal were sent, so the mount reserved twice, at other mounts' expense."""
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


async def test_a_mount_returns_its_leases_to_a_new_leader_only_after_renewing_its_quota() -> None:
    """Regression: `returned_all` overtook the quota renewals and ended the grace period. Other mounts then took the quota."""
    meta = LocalMeta(leases=True)
    meta.holding = True
    with mock.patch.object(meta, "send_frame") as send_frame:
        renewal = meta.read(pb.Request(reserve_quota=pb.ReserveQuota(ino=ROOT, renews=True)))
        meta.router.held._give_back(recalls.EVERYTHING)
        assert not send_frame.called
        meta.deliver()
        await asyncio.gather(renewal, return_exceptions=True)
        await until(lambda: send_frame.called)
        send_frame.assert_called_once_with(pb.ClientFrame(returned_all=True))


async def test_a_limit_set_after_the_attach_still_applies_while_disconnected() -> None:
    """Regression: the mount reverted to the setting from its attach, and accepted data without quota until it reconnected."""
    mounted = Mounted(UNIT)
    mounted.meta.attachment = replace(mounted.meta.attachment, limited=False)
    mounted.reservation.limits_changed(True)
    mounted.reservation.reset("lost")
    assert mounted.reservation.limited
    mounted.reservation.reset("reconnected")
    assert not mounted.reservation.limited


async def test_removing_and_setting_a_limit_take_effect_on_a_running_mount() -> None:
    mounted = Mounted(UNIT)
    mounted.limit(0)
    mounted.meta.leader.tables.reservations.record_no_byte_limits(mounted.meta.volume)
    mounted.meta.drain_queue()
    file = await mounted.open(b"f")
    assert await mounted.write(file, 0, 2 * UNIT) == 2 * UNIT
    assert not mounted.meta.counts["reserve_quota"]
    await answer(mounted.fs.locks.flush(*file, 0))
    mounted.limit(UNIT)
    with pytest.raises(FsError):
        await mounted.write(file, 2 * UNIT, UNIT)


@pytest.mark.full
@given(st.lists(st.tuples(st.sampled_from(["write", "commit", "refused"]), st.integers(1, 3 * UNIT)), max_size=30))
def test_a_file_reservation_equals_the_cost_of_its_dirty_data(steps: list[tuple[str, int]]) -> None:
    """This holds for an appended file after any sequence of writes, commits and refused commits."""
    reservation = QuotaReservation(SimpleNamespace(attachment=Attachment(limited=True)))
    pool = Pool(1)
    pool.idle = 1 << 40
    file_reservation = reservation._shares[5] = FileReservation(pool, 0)
    stored = dirty = 0
    for step, size in steps:
        if step == "write":
            assert reservation._draw(file_reservation, size)
            dirty += size
        else:
            part = min(size, dirty)
            pool_number, reserved_bytes = reservation.charge_commit(5, part)
            if step == "commit":
                assert reserved_bytes == units(stored + part) - units(stored)
                stored, dirty = stored + part, dirty - part
            else:
                reservation.refund_commit(5, part, pool_number, reserved_bytes)
        assert file_reservation.held == units(stored + dirty) - units(stored)


async def test_a_commit_consumes_its_reservation_unless_it_is_refused() -> None:
    mounted = Mounted(64 << 20)
    file = await mounted.open(b"f")
    await mounted.write(file, 0, 3 * UNIT)
    service = MetaSliceService(mounted.meta, mounted.reservation)

    async def commit() -> pb.CommitSlices:
        await service.commit(file[0], [SliceToCommit(0, 0, await service.new_slice_id(), 2 * UNIT, 0, 2 * UNIT, b"")], 0, False)
        return mounted.meta.requests_for("commit_slices")[-1]

    mounted.meta.failures["commit_slices"] = errno.EDQUOT
    with pytest.raises(FsError):
        await commit()
    mounted.meta.failures.clear()
    assert (await commit()).reserved_bytes == 2 * UNIT
    refused, accepted = mounted.meta.requests_for("commit_slices")
    assert (refused.pool, refused.reserved_bytes) == (accepted.pool, accepted.reserved_bytes)
    assert (await commit()).reserved_bytes == UNIT  # only one reserved unit is left
    last = await commit()
    assert (last.pool, last.reserved_bytes) == (0, 0)
