"""A job's files are at the servers when it has closed them, or has renamed their directory (invariant L13)."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
from collections.abc import AsyncIterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from keelfs.base.errors import FsError
from keelfs.client.lease import bulk_work
from keelfs.client.session.detach import end_abandoned
from keelfs.client.session.session_files import SessionFile
from keelfs.metaserver.lease import directory_renames
from keelfs.metaserver.lease.table import EVERYTHING, REPORT
from tests.kit.servers.meta_calls import meta_calls
from tests.kit.waiting import until
from tests.unit.client.lease_scene import Mount, Scene, scene

BULK_FILES = 12
PACKED = bytes(9000)


@pytest.fixture
async def both(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Scene]:
    monkeypatch.setattr(bulk_work, "BULK_FILES", BULK_FILES)
    monkeypatch.setattr(bulk_work, "BRANCH_FILES", BULK_FILES // 4)
    async with scene(tmp_path, sets_aside=True) as running:
        for path in ("ckpt", "ckpt/tmp", "ckpt/tmp/ranks", "ckpt/tmp/ranks/1"):
            await running.two.mkdir(path)
        yield running


async def unpack(mount: Mount, directory: str) -> None:
    for number in range(2 * BULK_FILES):
        await mount.write(f"{directory}/{number}", PACKED)
    assert await mount.holds(directory)
    await mount.sync()


def leases(both: Scene) -> int:
    return len(both.harness.server.leader_state.leases)


async def test_a_job_that_logs_and_saves_a_few_files_gets_no_lease(both: Scene) -> None:
    await both.one.mkdir("run")
    for name in ("model", "rng", "loader"):
        await both.one.write(f"run/{name}.tmp", PACKED)
        await both.one.rename(f"run/{name}.tmp", f"run/{name}")
    for _ in range(2 * BULK_FILES):
        await both.one.write("run/log", b"step\n", os.O_APPEND)
    assert sorted(both.at_server("run")) == [b"loader", b"log", b"model", b"rng"]
    assert not leases(both)


async def test_new_subdirectories_inherit_the_lease_of_bulk_work(both: Scene) -> None:
    await unpack(both.one, "ckpt")
    await both.one.mkdir("ckpt/new")
    assert await both.one.holds("ckpt/new")


async def test_a_lease_from_removals_covers_neither_new_files_nor_appends(both: Scene) -> None:
    for number in range(8):
        await both.one.write(f"ckpt/{number}")
    for number in range(6):
        await both.one.unlink(f"ckpt/{number}")
    assert await both.one.holds("ckpt/7")
    await both.one.write("ckpt/7", PACKED, os.O_APPEND)
    assert both.one.meta.drained() is None
    await both.one.write("ckpt/marker", b"2")
    assert b"marker" in both.at_server("ckpt")
    assert not await both.one.holds("ckpt")


async def test_a_job_does_not_prolong_the_lease_of_bulk_work_that_has_ended(
    both: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    await unpack(both.one, "ckpt")
    held = both.one.meta.router.held
    held._return_idle()
    monkeypatch.setattr(bulk_work, "PAUSE_S", 0)
    await both.one.write("ckpt/0", b"step\n", os.O_APPEND)
    await both.one.mkdir("ckpt/step")
    await both.one.write("ckpt/step/model")
    held._return_idle()
    await until(lambda: not leases(both))


@pytest.mark.parametrize("publisher", ["one", "two"])
async def test_the_rename_of_a_directory_waits_for_the_files_below_it(both: Scene, publisher: str) -> None:
    await unpack(both.one, "ckpt/tmp/ranks/1")
    await getattr(both, publisher).take("ckpt")
    both.store.open.clear()
    await both.one.write("ckpt/tmp/ranks/1/last", PACKED)
    await getattr(both, publisher).find("ckpt/tmp")
    publishing = asyncio.ensure_future(getattr(both, publisher).rename("ckpt/tmp", "ckpt/step"))
    asyncio.get_running_loop().call_later(0.05, both.store.open.set)
    await publishing
    assert b"last" in both.at_server("ckpt/step/ranks/1")


@pytest.mark.parametrize("unanswered", [None, REPORT, EVERYTHING])
@pytest.mark.parametrize("is_lost", [False, True])
async def test_the_rename_of_a_directory_fails_if_a_mount_that_wrote_below_it_is_lost(
    both: Scene, unanswered: int | None, is_lost: bool
) -> None:
    await unpack(both.one, "ckpt/tmp/ranks/1")
    table, writer = both.harness.server.leader_state.leases, both.one.meta.session_id
    async with both.away():
        await both.one.write("ckpt/tmp/ranks/1/last", PACKED)
        publishing = asyncio.ensure_future(both.two.rename("ckpt/tmp", "ckpt/step"))
        await until(lambda: (writer, REPORT) in table._recalls)
        if unanswered is not None:
            table._revoke(writer, unanswered)
            await until(lambda: (writer, EVERYTHING) in table._recalls or table.claims.blocking_s(writer))
        if is_lost:
            await both.expire()
            with pytest.raises(FsError, match="files may be missing") as refusal:
                await publishing
            assert refusal.value.errno == errno.EIO
            assert both.at_server("ckpt") == [b"tmp"]
            publishing = asyncio.ensure_future(both.two.rename("ckpt/tmp", "ckpt/step"))
            await publishing
    await publishing
    assert is_lost or b"last" in both.at_server("ckpt/step/ranks/1")


@pytest.mark.parametrize("is_recent", [True, False])
async def test_the_rename_of_a_directory_also_fails_shortly_after_the_loss_of_a_writer(
    both: Scene, monkeypatch: pytest.MonkeyPatch, is_recent: bool
) -> None:
    """The publisher first writes an index, which waits until the writer's session has expired."""
    monkeypatch.setattr(directory_renames, "LOSS_KEPT_S", 3600 * is_recent)
    await unpack(both.one, "ckpt/tmp")
    async with both.away():
        await both.one.write("ckpt/tmp/last", PACKED)
        indexing = asyncio.ensure_future(both.two.write("ckpt/tmp/index"))
        await both.expire()
        await indexing
        await both.two.rename("ckpt/tmp/ranks", "ckpt/elsewhere")
        both.harness.server.leader_state.leasing.admission.renames.forget_old_losses()
        with pytest.raises(FsError, match="files may be missing") if is_recent else contextlib.nullcontext():
            await both.two.rename("ckpt/tmp", "ckpt/step")


@pytest.mark.parametrize("publisher", ["one", "two"])
async def test_a_writer_that_comes_back_after_its_expiry_is_not_lost(both: Scene, publisher: str) -> None:
    await unpack(both.one, "ckpt/tmp")
    async with both.away():
        await both.one.write("ckpt/tmp/last", PACKED)
        await both.expire()
    if publisher == "two":
        await until(lambda: both.harness.server.leader_state.leases.is_up_to_date(both.one.meta.session_id))
    await getattr(both, publisher).rename("ckpt/tmp", "ckpt/step")
    assert b"last" in both.at_server("ckpt/step")


async def test_each_directory_above_a_lost_writer_is_refused_once(both: Scene) -> None:
    await unpack(both.one, "ckpt/tmp/ranks/1")
    async with both.away():
        await both.expire()
        for directory in ("ckpt/tmp/ranks/1", "ckpt/tmp"):
            with pytest.raises(FsError, match="files may be missing"):
                await both.two.rename(directory, f"{directory}.done")
            await both.two.rename(directory, f"{directory}.done")


async def test_all_attempts_of_a_grpc_rename_fail_if_a_writer_is_lost(both: Scene) -> None:
    """Regression: only the first was refused, and then got the success of the second as its outcome."""
    await unpack(both.one, "ckpt/tmp")
    async with both.away(), meta_calls(both.harness) as meta:
        await both.expire()
        publish = {"rename": {"path": "ckpt/tmp", "new_path": "ckpt/step", "request_id": "1"}}
        assert await meta.errnos(publish, publish) == [errno.EIO] * 2
        assert both.at_server("ckpt") == [b"tmp"]
        await meta.Rename("ckpt/tmp", new_path="ckpt/step", request_id="2")


async def test_a_writer_is_lost_too_if_its_successor_ends_its_session(both: Scene) -> None:
    await unpack(both.one, "ckpt/tmp")
    dead, other = both.one.meta, both.two.meta
    async with both.away():
        file = SessionFile("vol", "", dead.session_id, dead.session.secret.hex(), False, "", "", 0, 0)
        assert await end_abandoned(file, other.url.addresses, other.dialer.access)
        with pytest.raises(FsError, match="files may be missing"):
            await both.two.rename("ckpt/tmp", "ckpt/step")


async def test_a_slow_cleaner_does_not_keep_the_lease_of_its_first_removals(
    both: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    for number in range(8):
        await both.one.write(f"ckpt/{number}")
    for number in range(6):
        await both.one.unlink(f"ckpt/{number}")
    assert leases(both)
    monkeypatch.setattr(bulk_work, "PAUSE_S", 0)
    for number in (6, 7):
        await both.one.unlink(f"ckpt/{number}")
        both.one.meta.router.held._return_idle()
    await until(lambda: not leases(both))


async def test_a_claim_on_a_removed_directory_blocks_no_rename(both: Scene) -> None:
    sessions = both.harness.server.leader_state.sessions
    session = sessions.get(both.one.meta.session_id)
    both.harness.server.leader_state.leases.claims.unsettle(session.id, session.volume, [1 << 30])  # as after a failover
    await both.two.rename("ckpt/tmp", "ckpt/step")


async def test_a_mount_that_unmounts_after_its_last_file_is_not_lost(both: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    await unpack(both.one, "ckpt/tmp/ranks/1")
    table = both.harness.server.leader_state.leases
    monkeypatch.setattr(both.one.meta.router.held, "recall", lambda _: None)  # it crosses the detach
    publishing = asyncio.ensure_future(both.two.rename("ckpt/tmp", "ckpt/step"))
    await until(lambda: table._recalls)
    await both.one.meta.close()
    await publishing


async def test_the_rename_of_a_directory_does_not_wait_for_leaseholders_elsewhere(both: Scene) -> None:
    await both.one.mkdir("data")
    await unpack(both.one, "data")
    async with both.away():
        await both.two.rename("ckpt/tmp", "ckpt/step")
        assert leases(both)


@pytest.mark.parametrize("is_earlier", [True, False])
def test_only_mounts_that_were_lost_earlier_prolong_a_loss(is_earlier: bool) -> None:
    claimants, now_s = [2] * is_earlier, 0.0
    claims = Mock(of_session=lambda session: [7], sessions_in=lambda volume: claimants, any_in=lambda volume: True)
    table = Mock(claims=claims, directories_of=lambda session: [], is_up_to_date=lambda session: False)
    renames = directory_renames.DirectoryRenames(Mock(), table, lambda: now_s)
    renames.drop_session(Mock(id=1, volume=1))
    claimants, now_s = [2], 2 * directory_renames.LOSS_KEPT_S
    renames.forget_old_losses()
    assert bool(renames._losses) == is_earlier
