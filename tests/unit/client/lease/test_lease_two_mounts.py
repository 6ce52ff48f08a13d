"""Leases on existing directories pass between two mounts, which always see the same state (invariants L1 and L3)."""

from __future__ import annotations

import asyncio
import errno
import os
import random
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Final
from unittest import mock

import pytest

from keelfs.base.errors import FsError
from keelfs.client.lease import demand, local_state, packer
from keelfs.client.operations import FATTR_CTIME, FATTR_MODE, LockRange
from keelfs.client.session.events import RECONNECTED
from keelfs.core import footprint, reads
from keelfs.core.entry import SetAttrValid
from keelfs.core.inode.junctions import INODE
from keelfs.core.tree import inode_creation
from keelfs.metaserver.lease import headroom
from keelfs.metaserver.session.endings import MOVED
from keelfs.protos import meta_pb2 as pb
from keelfs.protos.attr_layout import VERSION_SHIFT
from tests.kit import acl_text
from tests.kit.budget import Budget
from tests.kit.client.kernel_calls import answer, close, read
from tests.kit.client.local_mount import USER
from tests.kit.waiting import until
from tests.unit.client.lease_scene import Mount, Scene, change_and_check, scene

MIB: Final = 1 << 20


@pytest.fixture
def greedy(monkeypatch: pytest.MonkeyPatch) -> None:
    """Mounts ask for a lease at each change, whatever has happened before."""
    monkeypatch.setattr(demand.Demand, "count", lambda *_, **__: 1000)


@pytest.fixture
async def both(tmp_path: Path) -> AsyncIterator[Scene]:
    """Both mounts have cached the file `d/old`."""
    async with scene(tmp_path) as mounts:
        await mounts.two.mkdir("d")
        await mounts.two.write("d/old", b"old")
        assert await mounts.one.read("d/old") == await mounts.two.read("d/old")
        await until(lambda: not len(mounts.harness.server.leader_state.tables.open_files))
        yield mounts


@pytest.mark.full
async def test_a_sole_writer_gets_the_lease_and_other_mounts_drop_their_caches(both: Scene) -> None:
    assert await both.two.find("d/new") is None
    old = await both.two.ino("d/old")
    for n in range(demand.CHANGES_MIN):
        assert not await both.one.holds("d")
        await both.one.write(f"d/{n}")
    assert await both.one.holds("d/old")
    await both.one.write("d/new", b"new")
    await both.one.write("d/old", b"longer")
    assert (await answer(both.two.fs.attributes.getattr(old, None))).fields.size == len(b"longer")
    assert await both.two.read("d/new") == b"new"


@pytest.mark.full
async def test_a_recall_takes_only_the_directory_that_is_needed(both: Scene) -> None:
    for path in ("top", "top/a", "top/b"):
        await both.one.mkdir(path)
    assert await both.two.find("top/a")
    assert [await both.one.holds(path) for path in ("top", "top/a", "top/b")] == [False, False, True]


@pytest.mark.full
@pytest.mark.parametrize("creator", ["one", "two"])
async def test_a_snapshot_includes_write_back_changes_without_ending_the_lease(both: Scene, creator: str) -> None:
    top, old = await both.two.ino("d"), {name: os.urandom(9000) for name in "abc"}  # one pack
    await both.one.mkdir("d/held")
    for name, data in old.items():
        await both.one.write(f"d/held/{name}", data)
    await getattr(both, creator).meta.change(pb.Request(create_snapshot={"ino": top, "name": b"v1"}))
    assert await both.one.holds("d/held/a")
    await both.one.write("d/held/a", b"new")
    await both.one.unlink("d/held/b")
    for mount in (both.one, both.two):
        assert {name: await mount.read(f"d/.snapshots/v1/held/{name}") for name in old} == old
        assert await mount.read("d/held/a") == b"new"
        await both.one.sync()


@pytest.mark.full
async def test_mounts_that_take_turns_do_not_pass_the_lease_back_and_forth(both: Scene) -> None:
    for n in range(200):
        await (both.one, both.two)[n // 10 % 2].write(f"d/{n}")
        assert not any(mount.meta.router.held.rotation.directory for mount in (both.one, both.two))
    assert both.harness.server.leader_state.leases.recalled <= 4


@pytest.mark.full
async def test_a_lease_excludes_a_file_that_another_mount_has_open(both: Scene) -> None:
    ino = await both.two.ino("d/old")
    opened = await answer(both.two.fs.io.open(ino, os.O_RDONLY, USER))
    await both.one.take("d")
    assert not await both.one.holds("d/old")
    await both.one.write("d/old", b"new")
    await both.one.unlink("d/old")
    assert await read(both.two.fs, ino, opened.fh) == b"new"
    await close(both.two.fs, ino, opened.fh)


@pytest.mark.full
async def test_a_cached_file_is_opened_without_a_request_only_under_a_lease(both: Scene) -> None:
    await both.one.take("d")
    await both.one.write("d/new", b"new")
    with mock.patch.object(both.one.meta, "read", wraps=both.one.meta.read) as read_spy:
        assert await both.one.read("d/new") == b"new"
        assert not any(call.args[0].HasField("open") for call in read_spy.call_args_list)
        assert await both.two.read("d/new") == b"new"
        assert await both.one.read("d/new") == b"new"
        assert any(call.args[0].HasField("open") for call in read_spy.call_args_list)


@pytest.mark.full
@pytest.mark.parametrize("cached", [False, True])
@pytest.mark.parametrize("remover", ["one", "two"])
async def test_a_file_opened_under_a_lease_stays_readable_after_unlink(both: Scene, remover: str, cached: bool) -> None:
    await both.one.take("d")
    if cached:
        await both.one.read("d/old")
    ino = await both.one.ino("d/old")
    opened = await answer(both.one.fs.io.open(ino, os.O_RDONLY, USER))
    await getattr(both, remover).unlink("d/old")
    await both.one.sync()
    assert both.harness.server.leader_state.tables.open_files.held(ino)
    assert await read(both.one.fs, ino, opened.fh) == b"old"
    await close(both.one.fs, ino, opened.fh)


@pytest.mark.full
@pytest.mark.parametrize("leaves_by", ["recall", "unlink"])
@pytest.mark.usefixtures("long_hold")
async def test_a_listing_from_before_the_lease_does_not_undo_a_write(
    both: Scene, leaves_by: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: the mount cached a size of 0 for a file that it had written.

    The service listed the new file before its commit, and the file left the lease before the reply arrived. The service's
    version for the create was higher than the local version for the commit, so the stale attributes won.
    """
    leaseholder, data = both.one, bytes(9000)
    directory, may_send = await leaseholder.ino("d"), asyncio.Event()

    async def after_a_slow_gate(_: int, send: Callable[[], Awaitable[pb.Response]]) -> pb.Response:
        await may_send.wait()
        return await send()

    with mock.patch.object(leaseholder.meta.router.journal, "after", side_effect=after_a_slow_gate) as gate:
        listing = asyncio.ensure_future(leaseholder.fs.listings.page(leaseholder.fs.cache.dirs.at(directory)))
        await until(lambda: gate.called)
    await leaseholder.take("d")
    await leaseholder.write("d/first", data)  # fetches slice numbers, so that the next commit does not wait for the service
    await leaseholder.sync()
    for name in ("UPLOAD_S", "RECALLED_S"):
        monkeypatch.setattr(packer, name, 3600)
    both.store.open.clear()  # keeps the commit in the journal
    with mock.patch.object(
        leaseholder.meta.session, "next_frame", return_value=None
    ):  # an answer would raise the local version
        await leaseholder.write("d/f")
        leaseholder.meta.router.journal.batcher.seal()  # in one batch, the create would wait for the commit
        await leaseholder.write("d/f", data, flags=0)
        committed = await leaseholder.find("d/f")
        ino = committed.ino
        if leaves_by == "recall":
            leaseholder.meta.router.held.recall(directory)
        else:
            opened = await answer(leaseholder.fs.io.open(ino, os.O_RDONLY, USER))
            await leaseholder.unlink("d/f")
    leaseholder.meta.sender.flush()
    await until(lambda: b"f" in both.at_server("d"))
    may_send.set()
    await listing
    server_inode = reads.resolve(both.harness.server.store, directory, b"f")
    assert (server_inode.size, server_inode.version << VERSION_SHIFT > committed.version) == (0, True), (
        "the test has missed its case"
    )
    both.store.open.set()
    assert (await answer(leaseholder.fs.attributes.getattr(ino, None))).fields.size == len(data)
    if leaves_by == "unlink":
        assert await read(leaseholder.fs, ino, opened.fh) == data
        await close(leaseholder.fs, ino, opened.fh)


@pytest.mark.full
async def test_default_acls_are_inherited_under_a_lease(both: Scene) -> None:
    value = acl_text.to_bytes("u::rwx,u:1001:rwx,g::r-x,m::rwx,o::---")
    await both.two.meta.change(
        pb.Request(setxattr={"ino": await both.two.ino("d"), "name": acl_text.DEFAULT.encode(), "value": value})
    )
    await both.one.take("d")
    await both.one.mkdir("d/sub")
    await both.one.write("d/sub/f")
    request_fields = {"ino": await both.one.ino("d/sub/f"), "name": acl_text.ACCESS.encode()}
    assert await both.one.holds("d/sub/f")
    await both.one.sync()
    for mount in (both.one, both.two):
        reply = await mount.meta.read(pb.Request(getxattr=request_fields))
        assert reply.data == acl_text.to_bytes("u::rw-,u:1001:rwx,g::r-x,m::r--,o::---")


async def test_a_rename_cycle_through_an_unleased_directory_is_refused(both: Scene) -> None:
    for path in ("top", "top/a", "top/a/gap", "top/a/gap/below"):
        await both.one.mkdir(path)
    await both.one.sync()
    await answer(both.two.fs.attributes.getattr(await both.one.ino("top/a/gap"), None))
    with pytest.raises(FsError, match="EINVAL"):
        await both.one.rename("top/a", "top/a/gap/below/a")


@pytest.mark.full
async def test_a_lease_can_be_reacquired_after_a_lost_connection(both: Scene) -> None:
    await both.one.take("d")
    await both.one.write("d/f", bytes(9000))
    both.harness.server.leader_state.tables.streams.end_all(MOVED)
    await until(lambda: both.one.meta.connector.reconnects)
    await both.one.take("d")
    assert await both.two.read("d/f") == bytes(9000)


async def test_the_oldest_leases_are_returned_to_save_memory(both: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(local_state, "DIRECTORIES_MAX", 3)
    for path in ("top", "top/a", "top/b", "top/c"):
        await both.one.mkdir(path)
    assert [await both.one.holds(path) for path in ("top", "top/a", "top/c")] == [True, False, True]


@pytest.mark.full
@pytest.mark.parametrize("meanwhile", ["reconnect", "signal"])
@pytest.mark.usefixtures("long_hold")
async def test_a_lock_request_waiting_for_a_recall_is_not_treated_as_granted(both: Scene, meanwhile: str) -> None:
    """Regression: LockWait and CancelLock overtook the request and did not find it queued, so two mounts held the lock."""
    await both.one.take("d")
    await both.one.sync()
    ino, lock = await both.one.ino("d/old"), LockRange(7, 1, 1, 0, 2**63 - 1, 0)
    await answer(both.one.fs.locks.setlk(ino, 0, lock, wait=False))
    both.store.open.clear()  # delays the recall
    await both.one.write("d/f", bytes(9000))
    locking = asyncio.ensure_future(both.two.fs.locks.setlk(ino, 0, lock, wait=True))
    await until(lambda: ino not in both.one.meta.router.state.inodes, "the recall")
    if meanwhile == "reconnect":
        both.two.fs.reset(RECONNECTED)
    else:
        locking.cancel()
    await both.two.write("later")
    both.store.open.set()
    await both.two.write("d/after the lock request")
    if meanwhile == "reconnect":
        locking.cancel()
    with pytest.raises(FsError, match="EINTR"):
        await locking


@pytest.mark.full
@pytest.mark.parametrize("leased", [False, True])
@pytest.mark.usefixtures("long_hold")
async def test_a_fast_clock_does_not_make_a_mount_conflict_with_itself(both: Scene, leased: bool) -> None:
    """Regression: after a failover, a ctime that a request had set by the mount's clock looked like another mount's change."""
    if leased:
        await both.one.take("d")
    ino = await both.one.ino("d/old")
    await both.one.meta.change(pb.Request(setattr={"ino": ino, "valid": FATTR_CTIME, "ctime_ns": time.time_ns() + 10**12}))
    await both.one.take("d")
    await both.one.sync()
    both.store.open.clear()  # keeps the following changes in the journal
    await both.one.write("d/f", bytes(9000))
    changing = both.one.meta.change(pb.Request(setattr={"ino": ino, "valid": FATTR_MODE, "mode": 0o600}))
    server = both.harness.server
    server.leader_state.leases.load(reads.sessions(server.store))  # as a new leader does
    both.store.open.set()
    await changing
    await both.one.sync()


# --- quotas -----------------------------------------------------------------------------------------------------------------


async def fill(mount: Mount, directory: str, data: bytes) -> int:
    """Write files until the quota is exhausted, and return how many were written."""
    for n in range(10_000):
        try:
            await mount.write(f"{directory}/{n}", data)
        except FsError as error:
            assert "EDQUOT" in str(error)  # noqa: PT017
            return n
    raise AssertionError("the quota does not hold")


@pytest.mark.full
@pytest.mark.parametrize(("limits", "fit"), [({"inodes": 502}, 500), ({"bytes": 300 << 14}, 300)])
async def test_leaseholders_fill_a_directory_quota_exactly(
    both: Scene, monkeypatch: pytest.MonkeyPatch, limits: dict, fit: int
) -> None:
    for module in ("keelfs.core.footprint", "keelfs.metaserver.lease.headroom"):
        monkeypatch.setattr(f"{module}.WINDOW_BYTES", 16 * footprint.CHANGE_BYTES)
    monkeypatch.setattr(headroom, "WINDOW_CHANGES", 16)
    await both.one.mkdir("q")
    await both.limit("q", **limits)
    places = ((both.one, "q/one"), (both.two, "q/two"))
    for mount, path in places:
        await mount.mkdir(path)
        assert await mount.holds(path)
    assert sum(await asyncio.gather(*[fill(mount, path, bytes(1 << 14)) for mount, path in places])) == fit


@pytest.mark.full
async def test_snapshot_usage_over_quota_ends_a_lease_without_refusing_its_journal(both: Scene) -> None:
    """Files are moved out of the quota after a snapshot, then truncated.

    The data that the snapshot keeps is then charged to the quota, which the lease's headroom did not account for.
    """
    await both.two.mkdir("q")
    await both.limit("q", bytes=512 * MIB)
    for name in "abc":
        await both.two.write(f"q/{name}")
        first = (await both.two.meta.change(pb.Request(allocate_ids={"kind": 2, "count": 7}))).first_id
        slices = [pb.NewSlice(chunk=n, slice=first + n, size=64 * MIB, len=64 * MIB) for n in range(7)]
        await both.two.meta.change(pb.Request(commit_slices={"ino": await both.two.ino(f"q/{name}"), "slices": slices}))
        await both.two.meta.change(pb.Request(create_snapshot={"ino": await both.two.ino("q"), "name": name.encode()}))
        await both.two.rename(f"q/{name}", f"d/{name}")
    await both.one.mkdir("q/held")
    await both.one.write("q/held/first", b"reserves quota for further writes")
    await both.one.sync()
    for name in "abc":
        await both.two.meta.change(pb.Request(setattr={"ino": await both.two.ino(f"d/{name}"), "valid": SetAttrValid.SIZE}))
    assert await both.one.holds("q/held")
    await both.one.write("q/held/f", b"answered")
    await both.one.sync()
    assert await both.two.read("q/held/f") == b"answered"
    await both.one.write("q/held/g", b"reserved earlier")
    assert await both.two.read("q/held/g") == b"reserved earlier"
    with pytest.raises(FsError, match="EDQUOT"):
        await both.one.write("q/held/h", b"refused")


async def test_a_large_change_cannot_use_quota_reserved_by_a_leaseholder(both: Scene) -> None:
    await both.one.mkdir("q")
    await both.limit("q", bytes=512 * MIB)
    await both.two.write("q/large")
    await both.one.mkdir("q/held")
    await both.one.write("q/held/f", bytes(9000))
    assert await both.one.holds("q/held/f")
    with pytest.raises(FsError, match="EDQUOT"):
        await both.two.meta.change(pb.Request(fallocate={"ino": await both.two.ino("q/large"), "length": 512 * MIB}))


@pytest.mark.full
@pytest.mark.parametrize("mover", ["one", "two"])
async def test_a_leased_directory_that_moves_under_a_quota_obeys_it(both: Scene, mover: str) -> None:
    await both.one.mkdir("q")
    await both.limit("q", inodes=10)
    for path in ("top", "top/below"):
        await both.one.mkdir(path)
    await getattr(both, mover).rename("top", "q/top")
    assert await fill(both.one, "q/top/below", b"") == 8


# --- randomized --------------------------------------------------------------------------------------------------------------


@pytest.mark.full
@pytest.mark.budget(full_s=15)
@pytest.mark.parametrize("workers", [1, 2, 4])
async def test_random_changes_are_seen_at_once_while_leases_come_and_go(
    tmp_path_factory: pytest.TempPathFactory, greedy: None, budget: Budget, workers: int
) -> None:
    for seed in budget.seeds():
        async with scene(
            tmp_path_factory.mktemp("round"), trash_days=(seed + workers) % 2, capacity_bytes=((seed + workers) % 3 == 2) << 40
        ) as both:
            for path in ("a", "a/b", "c"):
                await both.one.mkdir(path)
            await asyncio.gather(
                *[change_and_check(both, random.Random(f"{seed} {n}"), n, 400 // workers) for n in range(workers)]
            )
            assert both.harness.server.leader_state.leases.recalled > 10


async def test_a_leaseholder_leaves_changes_near_the_depth_limit_to_the_service(
    both: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Here the depth limit is 12, leases are granted down to level 3, and a lease extends 4 levels further down."""
    monkeypatch.setattr(inode_creation, "DEPTH_MAX", 12)
    monkeypatch.setattr(footprint, "LEASED_DEPTH_MAX", 3)
    monkeypatch.setattr(local_state, "LEASED_LEVELS", 4)
    paths = ["/".join(["deep"] * levels) for levels in range(1, 14)]
    for path in paths[:-1]:
        await both.one.mkdir(path)
    with pytest.raises(FsError) as refusal:
        await both.one.mkdir(paths[-1])
    assert refusal.value.errno == errno.ENAMETOOLONG
    assert [await both.one.holds(path) for path in (paths[2], paths[6])] == [True, False]
    assert await both.two.find(paths[-2])


async def test_a_mount_reveals_an_inode_number_to_commands_only_after_write_back(both: Scene) -> None:
    """`keelfs compact` and `keelfs file clone` use the number in a session of their own."""
    await both.one.mkdir("new")
    await both.one.sync()
    for name in ("first", "second"):  # the first may have to wait for inode numbers
        await both.one.mkdir(f"new/{name}")
        ino = await both.one.ino(f"new/{name}")
        assert await answer(both.one.fs.attributes.getxattr(ino, INODE, USER)) == b"%d" % ino
        assert name.encode() in both.at_server("new")
