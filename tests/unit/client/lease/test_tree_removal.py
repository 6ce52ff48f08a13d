"""A mount that removes many directories leases them ahead, but claims no tree that it has not begun to change."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Iterable
from pathlib import Path
from typing import Any

import pytest

from keelfs.base.errors import FsError
from keelfs.client.lease import demand
from keelfs.core import footprint, reads
from keelfs.protos import meta_pb2 as pb
from tests.kit.client.kernel_calls import answer
from tests.kit.client.local_mount import USER
from tests.kit.waiting import until
from tests.unit.client.lease_scene import Mount, Scene, scene

EMPTY = [f"top/{number}" for number in range(20)]


@pytest.fixture
async def both(tmp_path: Path, request: pytest.FixtureRequest) -> AsyncIterator[Scene]:
    async with scene(tmp_path, trash_days=getattr(request, "param", 1)) as mounts:
        yield mounts


def count_round_trips(mount: Mount, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Return a list that gets the kind of the first request of each round trip. The journal's requests do not count."""
    trips: list[str] = []
    submit, is_together = mount.meta.session.submit, asyncio.Event()

    def counted(request: pb.Request, **options: Any) -> object:
        if not request.at_ns and not is_together.is_set():
            trips.append(request.WhichOneof("op"))
            is_together.set()
            asyncio.get_running_loop().call_soon(is_together.clear)
        return submit(request, **options)

    monkeypatch.setattr(mount.meta.session, "submit", counted)
    return trips


async def make(both: Scene, mount: Mount, paths: Iterable[str]) -> None:
    """Make directories, and files for the names that end with `f`. The mount has no leases afterwards."""
    for path in paths:
        await (mount.write(path) if path.endswith("f") else mount.mkdir(path))
    mount.meta.router.held.return_all()
    await mount.sync()
    state = both.harness.server.leader_state
    await until(lambda: not len(state.leases) and not len(state.tables.open_files))


async def rmdir(mount: Mount, *paths: str) -> None:
    for path in paths:
        await answer(mount.fs.names.rmdir(*await mount.place(path), USER))


async def remove_tree(mount: Mount, parent: int, name: bytes, ino: int) -> None:
    for entry in (await mount.meta.read(pb.Request(readdir={"ino": ino}))).entries:
        if entry.name.endswith(b"f"):
            await answer(mount.fs.names.unlink(ino, entry.name, USER))
        else:
            await remove_tree(mount, ino, entry.name, entry.ino)
    await answer(mount.fs.names.rmdir(parent, name, USER))


async def rm_r(mount: Mount, path: str) -> None:
    await remove_tree(mount, *await mount.place(path), await mount.ino(path))


async def leased(both: Scene, paths: Iterable[str]) -> list[str]:
    """Return those of the paths that are leased, once no lease is on its way."""
    await until(lambda: not both.one.meta.router.held.acquiring)
    server, root = both.harness.server, both.one.fs.root
    return [path for path in paths if server.leader_state.leases.get(reads.resolve(server.store, root, path.encode()).ino)]


@pytest.mark.parametrize(("both", "maker"), [(0, "one"), (1, "two")], indirect=["both"])
async def test_empty_directories_share_round_trips(both: Scene, monkeypatch: pytest.MonkeyPatch, maker: str) -> None:
    paths = [f"top/{number}" for number in range(120)]
    await make(both, getattr(both, maker), ["top", *paths])
    trips = count_round_trips(both.one, monkeypatch)
    await rmdir(both.one, *sorted(paths))  # as the shell sorts them, which is not the order of the listing
    assert trips.count("rmdir") == 1
    assert trips.count("acquire_lease") <= 30
    await both.one.sync()
    assert not both.at_server("top")


async def test_removing_subdirectories_keeps_a_partial_lease(both: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(footprint, "WHOLE_ENTRIES_MAX", 32)
    paths = [f"top/{number}" for number in range(100)]
    await make(both, both.two, ["top", *paths])
    trips = count_round_trips(both.one, monkeypatch)
    await rmdir(both.one, *paths)
    assert trips.count("rmdir") == 1
    assert trips.count("acquire_lease") <= 30


async def test_the_first_removal_in_a_subtree_pays_for_the_rest(both: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    inside = ["", "/f", *(f"/{module}{rest}" for module in "abcd" for rest in ("", "/tests", "/tests/f", "/f"))]
    await make(both, both.two, ["top", *(f"top/{package}{rest}" for package in range(6) for rest in inside)])
    for package in range(5):  # these earn the lease on `top`
        await rm_r(both.one, f"top/{package}")
    await both.one.unlink("top/5/f")
    assert await leased(both, ["top/5/d/tests"])
    trips = count_round_trips(both.one, monkeypatch)
    await rm_r(both.one, "top/5")
    assert not trips
    await both.one.sync()
    assert not both.at_server("top")


async def test_each_directory_of_a_tree_is_leased_at_its_first_removal(both: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    await make(both, both.two, ["top", *EMPTY[:5], "top/full", "top/full/f"])
    await rmdir(both.one, *EMPTY[:5])
    trips = count_round_trips(both.one, monkeypatch)
    await rm_r(both.one, "top/full")
    assert not {"unlink", "rmdir"}.intersection(trips)


async def test_siblings_with_entries_are_not_leased(both: Scene) -> None:
    kept = ["top/job", "top/job/out"]
    await make(both, both.two, ["top", *kept, *EMPTY])
    await rmdir(both.one, *EMPTY[:-1])
    assert await leased(both, [*kept, EMPTY[-1]]) == [EMPTY[-1]]


async def test_a_directory_that_another_mount_is_changing_is_not_leased(both: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(demand, "QUIET_S", 3600)
    await make(both, both.two, ["top", *EMPTY])
    both.one.meta.router.held.demand.changed_elsewhere(await both.one.ino(EMPTY[-1]))
    await rmdir(both.one, *EMPTY[:-2])
    assert await leased(both, EMPTY[-2:]) == [EMPTY[-2]]


async def test_removing_old_checkpoints_leases_nothing_in_the_others(both: Scene) -> None:
    steps = [f"ckpt/{step}" for step in range(8)]
    paths = [f"{step}{rest}" for step in steps for rest in ("", "/0", "/0/f", "/1", "/1/f")]
    await make(both, both.one, ["ckpt", *paths, "ckpt/next"])
    kept = [path for path in paths if path >= steps[6]] + ["ckpt/next"]
    await rm_r(both.one, steps[0])
    assert not await leased(both, kept)
    for step in steps[1:6]:
        await rm_r(both.one, step)
    assert not await leased(both, kept)


async def test_a_directory_that_was_leased_ahead_is_not_removed_once_another_mount_has_filled_it(both: Scene) -> None:
    await make(both, both.two, ["top", *EMPTY])
    last = await both.two.ino(EMPTY[-1])
    await rmdir(both.one, *EMPTY[:-1])
    assert await leased(both, EMPTY[-1:])
    await answer(both.two.fs.names.mkdir(last, b"lock", 0o755, 0, USER))
    with pytest.raises(FsError, match="ENOTEMPTY"):
        await rmdir(both.one, EMPTY[-1])


async def test_a_create_in_a_directory_that_an_absent_mount_has_removed_waits_and_fails(both: Scene) -> None:
    await make(both, both.two, ["top", *EMPTY])
    last = await both.two.ino(EMPTY[-1])
    await rmdir(both.one, *EMPTY[:-1])
    assert await leased(both, EMPTY[-1:])
    async with both.unlogged():
        await rmdir(both.one, EMPTY[-1])
        await both.fail_over()
        both.end_grace()
        creating = asyncio.ensure_future(answer(both.two.fs.io.create(last, b"lock", 0o644, 0, os.O_WRONLY | os.O_EXCL, USER)))
        await until(lambda: both.harness.server.leader_state.leases.claims.blocking_s(both.one.meta.session_id))
        assert not creating.done()
    with pytest.raises(FsError, match="ENOENT"):
        await creating


async def test_a_mount_that_unmounts_while_leases_are_on_their_way_is_not_lost(both: Scene) -> None:
    await make(both, both.two, ["top", *EMPTY])
    both.one.meta.router.held._request_ahead({await both.one.ino(EMPTY[0]): 0})
    await asyncio.sleep(0)  # the request is sent
    await both.one.meta.close()
    await both.two.rename("top", "published")
