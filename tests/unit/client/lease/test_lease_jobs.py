"""Which work earns a lease, and that the rename of a directory waits for the files below it (invariant L13)."""

from __future__ import annotations

import asyncio
import itertools
import os
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from keelfs.client.lease import demand
from keelfs.client.lease.demand import CHANGES_MIN
from keelfs.client.session.detach import end_abandoned
from keelfs.client.session.session_files import SessionFile
from keelfs.metaserver.lease.table import REPORT
from keelfs.protos.lease_times import LEASE_S
from tests.kit.client.kernel_calls import answer, close, write
from tests.kit.client.local_mount import USER
from tests.kit.waiting import until
from tests.unit.client.lease_scene import Mount, Scene, scene

pytestmark = pytest.mark.usefixtures("long_hold")

PACKED = bytes(9000)


@pytest.fixture
async def both(tmp_path: Path) -> AsyncIterator[Scene]:
    """Mount `two` has made the directories, and has returned their leases."""
    async with scene(tmp_path, sets_aside=True) as running:
        for path in ("ckpt", "ckpt/tmp", "ckpt/tmp/ranks", "ckpt/tmp/ranks/1"):
            await running.two.mkdir(path)
        running.two.meta.router.held.return_all()
        await running.two.sync()
        await until(lambda: not leases(running))
        yield running


async def unpack(mount: Mount, directory: str) -> None:
    for number in range(2 * CHANGES_MIN):
        await mount.write(f"{directory}/{number}", PACKED)
    assert await mount.holds(directory)
    await mount.sync()


def leases(both: Scene) -> int:
    return len(both.harness.server.leader_state.leases)


@pytest.mark.parametrize("change", ["create", "rename"])
async def test_a_few_changes_of_names_in_a_row_earn_a_lease(both: Scene, change: str) -> None:
    await both.one.write("ckpt/0")
    for number in range(1, CHANGES_MIN):
        assert not leases(both)
        path = f"ckpt/{number}"
        await (both.one.write(path) if change == "create" else both.one.rename(f"ckpt/{number - 1}", path))
    assert await both.one.holds("ckpt")


async def test_appends_earn_no_lease(both: Scene) -> None:
    await both.one.write("ckpt/log")
    ino = await both.one.ino("ckpt/log")
    for step in range(2 * CHANGES_MIN):
        fh = (await answer(both.one.fs.io.open(ino, os.O_WRONLY | os.O_APPEND, USER))).fh
        await write(both.one.fs, ino, fh, step, b"x")
        await close(both.one.fs, ino, fh)
    assert not leases(both)


def test_changes_with_pauses_between_them_earn_no_lease() -> None:
    lease_demand = demand.Demand(itertools.count(0, 2 * demand.IN_A_ROW_S).__next__)
    assert not any(lease_demand.count(1, is_expected=False, is_removal=False) for _ in range(2 * CHANGES_MIN))


async def test_a_new_directory_is_leased_without_its_parent(both: Scene) -> None:
    await both.one.mkdir("ckpt/new")
    assert [await both.one.holds(path) for path in ("ckpt", "ckpt/new")] == [False, True]


async def test_a_subdirectory_of_a_leased_directory_is_leased_at_its_first_change(both: Scene) -> None:
    await unpack(both.one, "ckpt")
    assert not await both.one.holds("ckpt/tmp")
    await both.one.write("ckpt/tmp/first")
    assert await both.one.holds("ckpt/tmp")


async def test_a_lease_from_removals_also_covers_new_files(both: Scene) -> None:
    for number in range(CHANGES_MIN):
        await both.two.write(f"ckpt/{number}")
    for number in range(CHANGES_MIN):
        await both.one.unlink(f"ckpt/{number}")
    await both.one.write("ckpt/marker", b"2")
    assert await both.one.holds("ckpt/marker")


async def test_new_subdirectories_inherit_the_lease(both: Scene) -> None:
    await unpack(both.one, "ckpt")
    await both.one.mkdir("ckpt/new")
    assert await both.one.holds("ckpt/new")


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


@pytest.mark.parametrize("ending", ["return", "revocation", "expiry"])
async def test_the_rename_of_a_directory_publishes_the_closed_files_of_an_absent_writer(both: Scene, ending: str) -> None:
    await unpack(both.one, "ckpt/tmp/ranks/1")
    leader, writer = both.harness.server.leader_state, both.one.meta.session_id
    async with both.unlogged():
        await both.one.write("ckpt/tmp/ranks/1/last", PACKED)
        publishing = asyncio.ensure_future(both.two.rename("ckpt/tmp", "ckpt/step"))
        await until(lambda: (writer, REPORT) in leader.leases._recalls)
        if ending == "revocation":
            leader.sessions.get(writer).last_contact_s -= LEASE_S
        elif ending == "expiry":
            await both.expire()
        if ending != "return":
            await publishing
    await publishing
    assert await both.two.read("ckpt/step/ranks/1/last") == PACKED


@pytest.mark.parametrize("publisher", ["one", "two"])
async def test_a_writer_that_comes_back_after_its_expiry_is_not_lost(both: Scene, publisher: str) -> None:
    await unpack(both.one, "ckpt/tmp")
    async with both.unlogged():
        await both.one.write("ckpt/tmp/last", PACKED)
        await both.expire_with_loss()
    if publisher == "two":
        await until(lambda: both.harness.server.leader_state.leases.is_up_to_date(both.one.meta.session_id))
    await getattr(both, publisher).rename("ckpt/tmp", "ckpt/step")
    assert b"last" in both.at_server("ckpt/step")


async def test_a_writer_loses_nothing_if_its_successor_ends_its_session(both: Scene) -> None:
    await unpack(both.one, "ckpt/tmp")
    dead, other = both.one.meta, both.two.meta
    async with both.unlogged():
        await both.one.write("ckpt/tmp/last", PACKED)
        file = SessionFile("vol", "", dead.session_id, dead.session.secret.hex(), False, "", "", 0, 0)
        assert await end_abandoned(file, other.url.addresses, other.dialer.access)
        await both.two.rename("ckpt/tmp", "ckpt/step")
        assert await both.two.read("ckpt/step/last") == PACKED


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
