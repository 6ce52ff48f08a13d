"""A mount removes what another one has written, with few requests."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from keelfs.client.lease import demand
from keelfs.core import footprint
from keelfs.protos import meta_pb2 as pb
from tests.kit.client.kernel_calls import answer
from tests.kit.client.local_mount import USER
from tests.kit.waiting import until
from tests.unit.client.lease_scene import Mount, Scene, scene


@pytest.fixture
async def both(tmp_path: Path) -> AsyncIterator[Scene]:
    async with scene(tmp_path, trash_days=1) as made:
        yield made


@pytest.fixture
def sent(both: Scene, monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """The requests of mount `one` by kind, without those of its journal."""
    counts, submit = Counter[str](), both.one.meta.session.submit

    def counted(request: pb.Request, **options: Any) -> object:
        counts[request.WhichOneof("op")] += not request.at_ns
        return submit(request, **options)

    monkeypatch.setattr(both.one.meta.session, "submit", counted)
    return counts


async def write_tree(both: Scene, directories: int, files: int) -> None:
    await both.two.mkdir("tree")
    for directory in range(directories):
        await both.two.mkdir(f"tree/{directory}")
        for file in range(files):
            await both.two.write(f"tree/{directory}/{file}")
    await both.two.sync()
    await until(lambda: not len(both.harness.server.leader_state.tables.open_files))  # no lease covers such a file


async def listed(mount: Mount, ino: int) -> list[str]:
    return [one.name.decode() for one in (await mount.meta.read(pb.Request(readdir={"ino": ino}))).entries]


async def remove_directory(mount: Mount, path: str) -> None:
    for name in await listed(mount, await mount.ino(path)):
        await mount.unlink(f"{path}/{name}")
    await answer(mount.fs.names.rmdir(*await mount.place(path), USER))


@pytest.mark.parametrize("files", [1, 5])
async def test_only_the_first_directory_of_a_tree_is_removed_without_a_lease(
    both: Scene, sent: Counter[str], files: int
) -> None:
    await write_tree(both, 12, files)
    for directory in range(12):
        await remove_directory(both.one, f"tree/{directory}")
    assert (sent["unlink"], sent["rmdir"]) == (min(files, demand.CHANGES_MIN - 1), 1)
    assert not await listed(both.two, await both.two.ino("tree"))


async def test_scattered_removals_soon_take_no_leases(both: Scene, sent: Counter[str]) -> None:
    await write_tree(both, 12, 2)
    await remove_directory(both.one, "tree/0")
    for directory in range(1, 12):
        await both.one.unlink(f"tree/{directory}/0")
    assert sent["acquire_lease"] == demand.TREE_DIRECTORIES


@pytest.mark.parametrize(("is_removal", "changes"), [(True, 12), (False, 124)])
def test_removals_are_worth_a_large_directory_sooner(is_removal: bool, changes: int) -> None:
    wanted = demand.Demand(lambda: 0.0)
    *earlier, last = [wanted.count(1, saves_lease=False, is_removal=is_removal) for _ in range(changes)]
    assert max(earlier) <= footprint.WHOLE_ENTRIES_MAX < last


def test_the_removal_of_a_tree_leaves_a_contended_directory_shared() -> None:
    wanted = demand.Demand(lambda: 0.0)
    wanted.count(1, saves_lease=False, is_removal=True)
    wanted.removed(1)
    wanted.changed_elsewhere(2)
    assert [bool(wanted.count(ino, saves_lease=False, is_removal=True)) for ino in (2, 3)] == [False, True]
