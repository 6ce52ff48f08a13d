"""Two mounts that change one directory pass its lease between them."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator
from pathlib import Path
from unittest import mock

import pytest

from keelfs.client.lease import demand, rotation
from keelfs.metaserver.lease import rotations
from keelfs.protos import meta_pb2 as pb
from tests.kit.waiting import DEADLINE_S, until
from tests.unit.client.lease_scene import Mount, Scene, scene


@pytest.fixture
async def both(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Scene]:
    """Two mounts share `d`, and can get its lease only through a rotation. Quanta never become overdue."""
    monkeypatch.setattr(rotations, "QUANTUM_MAX_S", math.inf)
    monkeypatch.setattr(demand.Demand, "count", lambda *_, **__: 0)
    async with scene(tmp_path) as mounts:
        await mounts.one.mkdir("d")
        await mounts.two.write("d/old", b"old")
        yield mounts


async def rotate_lease(mount: Mount, ino: int, step: int = pb.RotateLease.ENQUEUE) -> int:
    return (await mount.meta.read(pb.Request(rotate_lease={"ino": ino, "action": step}))).rotation_size


def join(mount: Mount, ino: int) -> None:
    mount_rotation = mount.meta.router.held.rotation
    while not mount_rotation.directory:
        mount_rotation.count_remote_change(ino, asyncio.get_running_loop().time() - 1)
        mount_rotation.changed_elsewhere(ino, overlaps=True)


@pytest.mark.full
async def test_busy_mounts_both_get_the_lease_and_see_all_files(both: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rotations, "PAUSE_S", 0.0)
    ino, holders, written = await both.one.ino("d"), [""], list[tuple[Mount, str]]()

    async def flood(mount: Mount, other: Mount, stem: str) -> None:
        while len(holders) < 5:
            await mount.write(path := f"d/{stem}{len(written)}", path.encode())
            written.append((other, path))
            if mount.meta.is_leased(ino) and holders[-1] != stem:
                holders.append(stem)
            await asyncio.sleep(0)

    async with asyncio.timeout(60):
        await asyncio.gather(flood(both.one, both.two, "a"), flood(both.two, both.one, "b"))
    for reader, path in written:
        assert await reader.read(path) == path.encode()
    await until(lambda: not both.harness.server.leader_state.tables.leases.rotations.directories)


@pytest.mark.parametrize(("step", "members"), [(pb.RotateLease.LEAVE, 1), (pb.RotateLease.GIVE_UP, 0)])
async def test_a_rotation_delays_only_its_members_and_only_in_its_directory(both: Scene, step: int, members: int) -> None:
    ino, file = await both.two.ino("d"), await both.two.ino("d/old")
    assert await rotate_lease(both.one, ino) == 1
    await both.two.write("d/outsider")
    queued = asyncio.ensure_future(rotate_lease(both.two, ino))
    await until(lambda: both.harness.server.leader_state.tables.leases.rotations.size(both.two.meta.session_id))
    held_back = both.two.meta.change(pb.Request(unlink={"parent": ino, "name": b"outsider"}))
    await both.two.meta.read(pb.Request(getattr={"ino": file}))
    await both.two.write("elsewhere")
    assert b"outsider" in both.at_server("d")
    await rotate_lease(both.one, ino, step)
    await held_back
    assert await queued == members


async def test_a_directory_with_subdirectories_has_no_rotation(both: Scene) -> None:
    assert await rotate_lease(both.one, both.one.fs.root) == 0


@pytest.mark.full
@pytest.mark.parametrize(("is_contended", "caches_names"), [(True, False), (True, True), (False, False)])
async def test_a_mount_joins_a_lease_rotation_only_under_contention_and_without_cached_names(
    both: Scene, is_contended: bool, caches_names: bool
) -> None:
    ino, mount_rotation = await both.one.ino("d"), both.one.meta.router.held.rotation
    both.one.meta.events.caches_names.subscribe(lambda _: caches_names)
    for _ in range(2 * rotation.SAMPLE_CHANGES):
        mount_rotation.count_remote_change(ino, asyncio.get_running_loop().time() - 1)
        if is_contended:
            mount_rotation.changed_elsewhere(ino, overlaps=True)
    assert bool(mount_rotation.directory) == (is_contended and not caches_names)


async def test_the_kernel_learns_at_each_turn_that_the_directory_is_contended(both: Scene) -> None:
    ino = await both.one.ino("d")
    both.one.fs.cache.kernel = kernel = mock.Mock(**{"caches_names.return_value": False})
    join(both.one, ino)
    await until(lambda: kernel.note_remote_change.called)
    kernel.note_remote_change.assert_called_with(ino)
    both.one.fs.cache.kernel = None


async def test_a_mount_that_closes_during_its_turn_leaves_the_lease_rotation(
    both: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rotation, "_IDLE_S", 600)
    ino, mount_rotation = await both.one.ino("d"), both.one.meta.router.held.rotation
    join(both.one, ino)
    await until(lambda: mount_rotation.has_quantum)
    await both.one.fs.close()
    await both.one.meta.close()
    assert not mount_rotation.directory
    assert await rotate_lease(both.two, ino) == 1


@pytest.mark.parametrize("ending", ["leave", "give up", "reconnect"])
async def test_a_create_that_waits_for_its_turn_in_a_lease_rotation_blocks_no_other_request(both: Scene, ending: str) -> None:
    """Such a create must not count as an open in flight.

    Releases wait for the opens in flight, and after a second, all requests behind the next open wait for the releases.
    """
    ino, meta = await both.two.ino("d"), both.two.meta
    await rotate_lease(both.one, ino)
    join(both.two, ino)
    await until(lambda: both.harness.server.leader_state.tables.leases.rotations.size(meta.session_id))
    waiting = meta.change(pb.Request(create={"parent": ino, "name": b"new", "mode": 0o644}))
    async with asyncio.timeout(DEADLINE_S):
        await both.two.write("elsewhere")
        meta.session.force_releases()
        await both.two.write("further")
        assert not waiting.done()
        if ending == "reconnect":
            meta.connector.reconnect("a test")
        await rotate_lease(both.one, ino, pb.RotateLease.GIVE_UP if ending == "give up" else pb.RotateLease.LEAVE)
        await waiting
    assert await both.one.find("d/new")


@pytest.mark.full
@pytest.mark.parametrize("has_overlapped", [False, True])
async def test_after_one_overlapping_change_every_notification_counts_as_contention(
    both: Scene, monkeypatch: pytest.MonkeyPatch, has_overlapped: bool
) -> None:
    ino, mount_rotation = await both.one.ino("d"), both.one.meta.router.held.rotation
    for number in range(2 * rotation.SAMPLE_CHANGES):
        mount_rotation.count_remote_change(ino, asyncio.get_running_loop().time() - 1)
        monkeypatch.setattr(rotation, "QUIET_S", DEADLINE_S if number else 0)  # the first notification expires at once
        mount_rotation.changed_elsewhere(ino, overlaps=has_overlapped and not number)
    assert bool(mount_rotation.directory) == has_overlapped


@pytest.mark.parametrize(("is_earlier", "overlaps"), [(False, True), (True, False)])
async def test_a_change_in_a_busy_directory_overlaps_only_with_changes_that_were_in_flight(
    both: Scene, monkeypatch: pytest.MonkeyPatch, is_earlier: bool, overlaps: bool
) -> None:
    """BusyDirectory comes with the mount's own answers, also if two mounts only take turns."""
    held, noted = both.one.meta.router.held, []
    held.follow(answer := asyncio.get_running_loop().create_future(), "create", [])
    with monkeypatch.context() as patch:
        patch.setattr(held.rotation, "changed_elsewhere", lambda ino, overlaps: noted.append(overlaps))
        held.notified(pb.Notification(busy_directory=pb.BusyDirectory(ino=5, is_earlier=is_earlier)))
    answer.cancel()
    assert noted == [overlaps]
