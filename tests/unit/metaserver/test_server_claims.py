"""After a failover, changes wait for a leaseholder that does not answer (invariant L10)."""

from __future__ import annotations

import asyncio
import errno
import time
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from keelfs.core import keys, reads, session_closing
from keelfs.core.lock import claims
from keelfs.metaserver.serving import changes
from keelfs.protos import admin_pb2
from keelfs.protos import meta_pb2 as pb
from tests.kit.servers.mirrored import equal, sites
from tests.kit.servers.stream_peer import Harness, ino_of, serving
from tests.kit.waiting import until
from tests.unit.metaserver.leased_scene import Mount, Scene, lose_with_leader, mount, scene


@pytest.fixture(autouse=True)
def short_periods(short_lease: None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("keelfs.metaserver.leader.leasing.CLAIMS_INTERVAL_S", 0.02)


@pytest.fixture
async def held(tmp_path: Path) -> AsyncIterator[Scene]:
    async with scene(tmp_path) as prepared:
        yield prepared


async def blocked_mkdir(harness: Harness, rival: Mount, directory: int, holder: Mount) -> asyncio.Task[pb.Response]:
    task = asyncio.create_task(rival.change(mkdir=pb.MkDir(parent=directory, name=b"lock", mode=0o755)))
    await until(lambda: task.done() or harness.server.leader_state.leases.claims.blocking_s(holder.attached.session))
    assert not task.done()
    return task


async def resume(harness: Harness, holder: Mount) -> Mount:
    resumed = harness.stranger(Mount)
    resumed.frozen, resumed.seq = True, holder.seq
    return await resumed.attach(session=holder.attached.session, secret=holder.attached.secret, leases=True, acknowledges=True)


async def test_a_change_waits_for_an_absent_holders_journal_and_a_read_does_not(held: Scene) -> None:
    await held.lose_holder_and_leader()
    blocked = await blocked_mkdir(held.harness, held.rival, held.leased, held.holder)
    assert ino_of(await held.rival.lookup(b"a file", held.leased)) == held.below
    resumed = await resume(held.harness, held.holder)
    lock, _ = await resumed.mkdir(b"lock", held.leased, at_ns=1)
    assert (await held.rival.create(b"owner", lock)).errno == errno.EINPROGRESS
    await resumed.send(pb.ClientFrame(returned_all=True))
    assert (await blocked).errno == errno.EEXIST
    await until(lambda: not list(held.harness.server.store.scan(keys.CLAIM)))


async def test_a_new_leader_blocks_only_the_directories_that_a_dead_mount_had_leased(tmp_path: Path) -> None:
    async with scene(tmp_path) as old:
        returned, _ = await old.holder.mkdir(b"returned")
        journaled, _ = await old.holder.mkdir(b"journaled", old.leased, at_ns=1)
        below_journaled, _ = await old.holder.mkdir(b"below", journaled, at_ns=1)
        below_leased, _ = await old.holder.mkdir(b"below", old.leased, at_ns=1)
        assert not (await old.holder.read(acquire_lease=pb.AcquireLease(ino=old.other))).errno
        await old.holder.send(pb.ClientFrame(returned=[returned, below_journaled, below_leased]))
        await until(lambda: not claims.exists(old.harness.server.store, old.holder.attached.session, returned))
    async with serving(tmp_path, volume=False) as harness:
        rival = await mount(harness)
        for directory in (old.leased, journaled, old.other):
            assert (await rival.create(b"lock", directory)).errno == errno.EINPROGRESS
            assert (await rival.read(acquire_lease=pb.AcquireLease(ino=directory, entries_max=9))).errno == errno.EAGAIN
        for directory in (rival.root, returned, below_journaled, below_leased):
            assert not (await rival.create(b"lock", directory)).errno


async def test_an_eviction_does_not_shorten_the_grace_period(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The evicted mount may merely be partitioned, and still answer from its caches."""
    async with scene(tmp_path) as old:
        session = old.holder.attached.session
    monkeypatch.setattr("keelfs.metaserver.lease.table.LEASE_S", 2)
    began_s = time.monotonic()
    async with serving(tmp_path, volume=False) as harness, harness.admin_stub() as stub:
        await stub.EvictSession(admin_pb2.EvictSessionRequest(volume="vol", session=session))
        assert time.monotonic() - began_s >= 2


async def test_a_leased_mkdir_is_one_log_entry(held: Scene) -> None:
    before = held.harness.server.store.index_applied
    assert (await held.holder.mkdir(b"new"))[1]
    assert held.harness.server.store.index_applied == before + 1


async def test_the_removal_of_a_tree_waits_until_a_holder_in_it_is_evicted(held: Scene) -> None:
    session = held.holder.attached.session
    await held.holder.mkdir(b"deep", held.other)
    await held.lose_holder_and_leader()
    async with held.harness.admin_stub() as stub:
        removing = stub.RemoveTree(admin_pb2.RemoveTreeRequest(volume="vol", path=b"other"))
        await until(lambda: held.table.claims.blocking_s(session))
        await stub.RemoveTree(admin_pb2.RemoveTreeRequest(volume="vol", path=b"file"))
        assert not removing.done()
        await stub.EvictSession(admin_pb2.EvictSessionRequest(volume="vol", session=session))
        assert (await removing).ino == held.other


async def test_a_holder_that_stays_in_contact_and_never_writes_back_is_evicted(
    held: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    await held.lose_holder_and_leader()
    blocked = await blocked_mkdir(held.harness, held.rival, held.leased, held.holder)
    await resume(held.harness, held.holder)
    sessions = held.harness.server.leader_state.sessions
    monkeypatch.setattr(sessions, "_is_overdue", lambda *_: False)
    sessions.ttl_s = 0.01
    assert not (await blocked).errno


async def test_the_next_leader_continues_the_time_for_which_a_holder_has_blocked(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("keelfs.metaserver.session.sessions.NOTE_S", 0.05)
    async with scene(tmp_path) as old:
        number, store = old.holder.attached.session, old.harness.server.store
        await old.lose_holder_and_leader()
        assert (await old.rival.create(b"lock", old.leased)).errno == errno.EINPROGRESS
        monkeypatch.setattr(old.table.claims, "blocking_s", lambda _: 119.9)
        await until(lambda: (record := reads.session(store, number)) and record.timers.blocking_ms)
    async with serving(tmp_path, volume=False) as harness:
        blocked = await blocked_mkdir(harness, await mount(harness), old.leased, old.holder)
        monkeypatch.setattr(harness.server.leader_state.sessions, "_is_overdue", lambda *_: False)
        await resume(harness, old.holder)
        await until(blocked.done)
        assert not blocked.result().errno


async def test_a_snapshot_does_not_wait_for_an_absent_holder(held: Scene) -> None:
    await held.lose_holder_and_leader()
    assert not (await held.rival.change(create_snapshot=pb.CreateSnapshot(ino=held.leased, name=b"now"))).errno
    assert held.table.claims.of_session(held.holder.attached.session)


async def test_a_blocked_change_does_not_stop_the_later_ones(held: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    """While a change is blocked, the session cannot acknowledge the results of later changes."""
    await held.lose_holder_and_leader()
    assert (await held.rival.create(b"lock", held.leased)).errno == errno.EINPROGRESS
    monkeypatch.setattr(changes, "IDENTITY_RESULTS_MAX", 0)
    await held.rival.mkdir(b"later", held.other, seq=2 * changes.RESULTS_MIN)


async def test_an_unmount_deletes_its_claims_in_steps(held: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(session_closing, "STEP_WORK", 2)
    for number in range(4):
        await held.holder.mkdir(b"%d" % number)
    await held.holder.send(pb.ClientFrame(detach=True))
    store = held.harness.server.store
    await until(lambda: store.get(keys.session(held.holder.attached.session)) is None)
    assert not list(store.scan(keys.CLAIM))


async def test_a_blocked_change_is_released_when_its_stream_closes(held: Scene) -> None:
    """Otherwise a client could fill the leader's memory by reconnecting, and use up the share of its identity's
    other mounts.
    """
    await held.lose_holder_and_leader()
    blocked = await blocked_mkdir(held.harness, held.rival, held.leased, held.holder)
    session = held.harness.server.leader_state.sessions.get(held.rival.attached.session)
    lane = session.stream.lane
    assert lane.held_bytes
    blocked.cancel()
    await held.rival.close()
    await until(lambda: session.stream is None)
    assert not lane.held_bytes


@pytest.mark.full
async def test_changes_from_a_mirror_wait_for_a_leaseholder_at_the_source(tmp_path: Path) -> None:
    async with sites(tmp_path, "away") as (source, mirror):
        holder = await mount(source)
        leased, _ = await holder.mkdir(b"leased")
        await lose_with_leader(source, holder)
        rival = await mount(mirror)
        blocked = await blocked_mkdir(source, rival, leased, holder)
        create = pb.Create(parent=leased, name=b"free", mode=0o644, exclusive=True)
        assert (await rival.change(create=create)).errno == errno.EINPROGRESS
        assert (await rival.lookup(b"lock", leased)).errno == errno.ENOENT
        assert claims.exists(mirror.server.store, holder.attached.session, leased)  # for a promotion
        resumed = await resume(source, holder)
        await resumed.mkdir(b"lock", leased, at_ns=1)
        await resumed.send(pb.ClientFrame(returned_all=True))
        assert (await blocked).errno == errno.EEXIST
        assert ino_of(await rival.change(seq=rival.seq, create=create)) == ino_of(await rival.lookup(b"free", leased))
        await until(lambda: not list(mirror.server.store.scan(keys.CLAIM)))
        await equal(source, mirror)
