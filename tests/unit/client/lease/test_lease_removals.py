"""A mount needs few requests to remove a tree that another mount has written."""

from __future__ import annotations

import asyncio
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

pytestmark = pytest.mark.usefixtures("long_hold")


@pytest.fixture
async def both(tmp_path: Path) -> AsyncIterator[Scene]:
    async with scene(tmp_path, trash_days=1) as mounts:
        yield mounts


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
    # A lease does not cover files that another mount has open.
    await until(lambda: not len(both.harness.server.leader_state.tables.open_files))


async def list_names(mount: Mount, ino: int) -> list[str]:
    return [entry.name.decode() for entry in (await mount.meta.read(pb.Request(readdir={"ino": ino}))).entries]


async def remove_directory(mount: Mount, path: str) -> None:
    for name in await list_names(mount, await mount.ino(path)):
        await mount.unlink(f"{path}/{name}")
    await answer(mount.fs.names.rmdir(*await mount.place(path), USER))


@pytest.mark.full
@pytest.mark.parametrize("files", [1, 5])
async def test_only_the_first_directory_of_a_tree_is_removed_without_a_lease(
    both: Scene, sent: Counter[str], files: int
) -> None:
    await write_tree(both, 12, files)
    for directory in range(12):
        await remove_directory(both.one, f"tree/{directory}")
    assert (sent["unlink"], sent["rmdir"]) == (min(files, demand.CHANGES_MIN - 1), 1)
    assert not await list_names(both.two, await both.two.ino("tree"))


@pytest.mark.full
async def test_scattered_removals_ask_for_no_lease_once_the_removal_of_a_tree_has_ended(
    both: Scene, sent: Counter[str]
) -> None:
    await write_tree(both, 12, 2)
    await remove_directory(both.one, "tree/0")
    both.one.meta.router.held.tree_removal._removed_s -= 2 * demand.IN_A_ROW_S
    for directory in range(1, 12):
        await both.one.unlink(f"tree/{directory}/0")
    assert not sent["acquire_lease"] + sent["load_entries"]


@pytest.mark.parametrize(("is_removal", "changes"), [(True, 12), (False, 124)])
def test_removals_trigger_a_lease_on_a_large_directory_sooner_than_other_changes(is_removal: bool, changes: int) -> None:
    lease_demand = demand.Demand(lambda: 0.0)
    *earlier, last = [lease_demand.count(1, is_expected=False, is_removal=is_removal) for _ in range(changes)]
    assert max(earlier) <= footprint.WHOLE_ENTRIES_MAX < last


def test_the_removal_of_a_tree_leaves_a_contended_directory_shared() -> None:
    lease_demand = demand.Demand(lambda: 0.0)
    lease_demand.changed_elsewhere(2)
    assert [bool(lease_demand.count(ino, is_expected=True, is_removal=True)) for ino in (2, 3)] == [False, True]


async def test_removals_do_not_wait_for_the_journal(both: Scene) -> None:
    await write_tree(both, 6, 2)
    for directory in range(2):
        await remove_directory(both.one, f"tree/{directory}")
    await both.one.mkdir("tree/new")
    both.store.open.clear()
    await both.one.write("tree/new/holds the journal back", bytes(9000))
    for directory in range(2, 6):
        await remove_directory(both.one, f"tree/{directory}")
    assert b"2" in both.at_server("tree")


async def test_reads_of_the_trash_and_of_a_removed_directory_wait_for_the_journal(both: Scene) -> None:
    await write_tree(both, 3, 1)
    leaseholder = both.one
    for directory in range(2):
        await remove_directory(leaseholder, f"tree/{directory}")
    await leaseholder.take("")
    trash, removed = await leaseholder.ino(".trash"), await leaseholder.ino("tree/2")
    both.store.open.clear()
    await leaseholder.write("holds the journal back", bytes(9000))
    await remove_directory(leaseholder, "tree/2")
    requests = [pb.Request(getattr={"ino": ino}) for ino in (trash, removed)]
    requests.append(pb.Request(lookup={"parent": leaseholder.fs.root, "name": b".trash"}))
    answers = [leaseholder.meta.read(request) for request in requests]
    await leaseholder.meta.read(pb.Request(confirm={}))
    assert not any(reply.done() for reply in answers)
    both.store.open.set()
    await asyncio.gather(*answers)
