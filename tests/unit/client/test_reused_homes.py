"""After a rollback, one volume of a client gets an inode number that the client knows from another volume."""

from __future__ import annotations

import errno
import os
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path
from unittest.mock import Mock

import pytest

from keelfs.admin.stores import store_owner
from keelfs.base.tasks import result_of
from keelfs.client import assembly
from keelfs.client.attr import Attr
from keelfs.client.junctions import homes, volumes
from keelfs.client.junctions.routing import Junctions
from keelfs.client.operations import DirItem, Opened
from keelfs.client.session.held_inodes import HeldInodes
from keelfs.core import entry
from keelfs.core.inode.inode_flags import JUNCTION
from keelfs.core.snapshots.namespace import number_in
from keelfs.fuseclient.takeover.records import TakeoverRecords, open_records
from keelfs.fuseclient.takeover.tree import RecordedTree
from keelfs.fuseclient.takeover.volume import RecordedVolume
from keelfs.metaserver.replica.distances import Restart
from keelfs.protos import meta_pb2 as pb
from keelfs.protos.attr_layout import ATTR
from tests.kit.client.kernel_calls import refusal
from tests.kit.servers.disk_images import clone_disk
from tests.kit.servers.stream_peer import Harness, ino_of, serving
from tests.kit.waiting import until
from tests.unit.metaserver.api_files import ROOT, connect
from tests.unit.metaserver.archived import ask

pytestmark = pytest.mark.usefixtures("short_grace")
each_direction = pytest.mark.parametrize(("old", "new"), [("vol", "a"), ("a", "vol"), ("a", "b")])


class Mount:
    """A client of the volume "vol", which has junctions to "a" and "b". The state in "older" has no files."""

    site: Harness
    files: Junctions
    records: TakeoverRecords

    def __init__(self, home: Path, stack: AsyncExitStack, patch: pytest.MonkeyPatch) -> None:
        self.home, self.patch = home, patch
        self.servers, self.worker = AsyncExitStack(), AsyncExitStack()
        self.roots: dict[str, int] = {}
        stack.push_async_callback(self.servers.aclose)
        stack.push_async_callback(self.worker.aclose)

    async def set_up(self) -> None:
        site = self.site = await self.servers.enter_async_context(serving(self.home / "server", volume=False))
        for name in ("vol", "a", "b", "spare"):
            (self.home / name).mkdir()
            await site.make_volume(name, store=f"file://{self.home}/{name}")
            await ask(site, lambda admin, name=name: store_owner.take_ownership_at(admin, admin.volume(name)))
        self.roots["vol"] = (await site.peer()).attached.root
        for name in ("a", "b"):
            await self.attach("vol", name.encode(), name)
        async with site.server.resources.pressure.paused():
            clone_disk(self.home / "server", self.home / "older")

    async def attach(self, above: str, name: bytes, volume: str) -> None:
        root = (await self.site.peer(volume=above)).attached.root
        assert not (await self.site.server.leader_state.writes.call(entry.SetJunction(root, name, volume))).errno

    async def start_worker(self, *, has_records: bool = False) -> None:
        await self.worker.aclose()
        if has_records:
            continues = hasattr(self, "records")
            self.records = open_records(self.home, continues=continues)
            self.worker.callback(self.records.slots.close)
            tree = RecordedTree(self.records, RecordedVolume(self.records.top, continues=continues), is_proven=True)
            self.patch.setattr(assembly, "TreeLog", lambda: tree)
        self.files = (await connect(self.site, self.worker)).files
        self.files.attach_kernel(Mock(files=None, **{"settled.return_value": None, "cleared.return_value": None}))
        for name in ("a", "b"):
            self.roots[name] = (await self.look_up("vol", name.encode())).ino

    async def create_elsewhere(self, volume: str, name: bytes) -> int:
        return ino_of(await (await self.site.peer(volume=volume)).create(name))

    async def hold(self, volume: str) -> int:
        """Return the number of a file that the kernel holds, and that "older" lacks."""
        await self.create_elsewhere(volume, b"lost")
        return (await self.look_up(volume, b"lost")).ino

    async def hold_junction(self) -> int:
        await self.attach("vol", b"lost", "spare")
        return (await self.look_up("vol", b"lost")).ino

    async def close_volumes(self) -> None:
        attached = self.files.volumes
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(volumes, "IDLE_S", 0.0)
            await until(lambda: attached._close_idle() or not (attached.open or attached.ending))

    async def go_back(self) -> None:
        sessions = {client.meta: client.meta.attachment for client in self.files.volumes.clients()}
        await self.servers.aclose()
        self.site = await self.servers.enter_async_context(serving(self.home / "older", volume=False, listen=self.site.listen))
        await until(lambda: all(meta.connected and meta.attachment is not former for meta, former in sessions.items()))

    async def reuse(self, ino: int, volume: str) -> None:
        await self.go_back()
        assert await self.create_elsewhere(volume, b"new") == ino

    async def look_up(self, volume: str, name: bytes) -> Attr:
        attr = await result_of(self.files.names.lookup(self.roots[volume], name, ROOT))
        assert attr is not None
        return attr

    async def getattr(self, ino: int) -> Attr:
        return await result_of(self.files.attributes.getattr(ino, None))

    async def listed(self, volume: str, name: bytes) -> DirItem:
        listings, root = self.files.listings, self.roots[volume]
        fh = (await result_of(listings.opendir(root, ROOT))).fh
        [item] = [item for item in await result_of(listings.readdir(root, fh, 0, plus=True)) if item.name == name]
        listings.releasedir(root, fh)
        return item

    async def held(self, volume: str) -> HeldInodes:
        return (await self.files.volumes.reach(self.roots[volume]))[1].meta.held_inodes

    async def check_new_file_works(self, volume: str) -> None:
        attr = await self.look_up(volume, b"new")
        assert await self.getattr(attr.ino) == attr
        assert self.files.client_at(attr.ino).meta.url.volume == volume


@pytest.fixture
async def mount(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Mount]:
    monkeypatch.setattr(Restart, "begin_leadership", lambda *_: None)  # no numbers are skipped, as after a memory snapshot
    async with AsyncExitStack() as stack:
        mount = Mount(tmp_path, stack, monkeypatch)
        await mount.set_up()
        yield mount


@each_direction
async def test_a_number_stays_with_its_holder(mount: Mount, old: str, new: str) -> None:
    await mount.start_worker()
    lost = await mount.hold(old)
    await mount.reuse(lost, new)
    assert await refusal(mount.look_up(new, b"new")) == errno.ESTALE
    assert (await mount.listed(new, b"new")).attr is None
    assert await refusal(mount.getattr(lost)) == errno.ESTALE
    assert (await mount.held(new)).births.peek(lost) is None
    mount.files.forget([lost])
    assert (await mount.listed(new, b"new")).attr is not None
    await mount.check_new_file_works(new)


@each_direction
async def test_a_number_that_nobody_holds_moves(mount: Mount, old: str, new: str) -> None:
    await mount.start_worker()
    mount.files.forget([lost := await mount.hold(old)])
    await mount.reuse(lost, new)
    await mount.check_new_file_works(new)


@pytest.mark.sampled(5)
@pytest.mark.parametrize("new", ["vol", "b"])
@pytest.mark.parametrize("case", ["no records", "no takeover", "takeover"])
@pytest.mark.parametrize("slot", [0, 5])
async def test_a_closed_volume_keeps_its_numbers(mount: Mount, new: str, case: str, slot: int) -> None:
    await mount.start_worker(has_records=case != "no records")
    lost = await mount.hold("a")
    if slot:
        await hold_only_in_snapshot(mount, "a", lost, slot)
    await mount.close_volumes()
    if case == "takeover":
        await mount.start_worker(has_records=True)
    await mount.reuse(lost, new)
    assert await refusal(mount.look_up(new, b"new")) == errno.ESTALE
    mount.files.forget([number_in(slot, lost)])
    await mount.check_new_file_works(new)
    if case == "takeover":
        await mount.start_worker(has_records=True)
        assert mount.files.volumes.homes.of(lost).name == new


async def hold_only_in_snapshot(mount: Mount, volume: str, ino: int, slot: int) -> None:
    attr = await mount.getattr(ino)
    (await mount.held(volume)).note(Attr(ATTR.pack(*attr.fields._replace(ino=number_in(slot, ino)))))
    mount.files.forget([ino])


async def test_a_snapshot_of_the_top_volume_keeps_its_numbers(mount: Mount) -> None:
    await mount.start_worker()
    await hold_only_in_snapshot(mount, "vol", lost := await mount.hold("vol"), 5)
    await mount.reuse(lost, "a")
    assert await refusal(mount.look_up("a", b"new")) == errno.ESTALE
    mount.files.forget([number_in(5, lost)])
    await mount.check_new_file_works("a")


async def test_a_volume_with_incomplete_records_keeps_every_number_that_it_has_shown(mount: Mount) -> None:
    await mount.start_worker(has_records=True)
    lost = await mount.hold("a")
    mount.records.attached["a"].held.drop(lost)
    mount.records.held_marks.set_incomplete()
    await mount.close_volumes()
    await mount.reuse(lost, "vol")
    assert await refusal(mount.look_up("vol", b"new")) == errno.ESTALE


@each_direction
async def test_a_refused_create_leaves_no_handle(mount: Mount, old: str, new: str) -> None:
    async def create(volume: str) -> tuple[Attr, Opened]:
        return await result_of(mount.files.io.create(mount.roots[volume], b"new", 0o644, 0, os.O_RDWR, ROOT))

    await mount.start_worker()
    lost, opened = await create(old)
    mount.files.locks.release(lost.ino, opened.fh)
    await mount.files.syncfs()
    await mount.go_back()
    assert await refusal(create(new)) == errno.ESTALE
    assert not any(client.files.cache.handles.files for client in mount.files.volumes.clients())
    mount.files.forget([lost.ino])
    await mount.check_new_file_works(new)


async def test_a_lost_junction_gives_way_to_a_file(mount: Mount) -> None:
    await mount.start_worker()
    lost = await mount.hold_junction()
    await mount.reuse(lost, "a")
    assert await refusal(mount.look_up("a", b"new")) == errno.ESTALE
    mount.files.forget([lost])
    await mount.check_new_file_works("a")


async def test_a_lost_junction_gives_way_to_a_directory_of_the_same_volume(mount: Mount) -> None:
    await mount.start_worker()
    mount.files.forget([lost := await mount.hold_junction()])
    await mount.go_back()
    assert (
        ino_of(await (await mount.site.peer()).change(mkdir=pb.MkDir(parent=mount.roots["vol"], name=b"new", mode=0o755)))
        == lost
    )
    assert not (await mount.look_up("vol", b"new")).inode_flags & JUNCTION
    await mount.check_new_file_works("vol")


async def test_a_root_may_have_a_held_number_because_it_is_shown_with_another(mount: Mount) -> None:
    await mount.start_worker()
    lost = await mount.hold_junction()
    await mount.go_back()
    (mount.home / "c").mkdir()
    await mount.site.make_volume("c", store=f"file://{mount.home}/c")
    await ask(mount.site, lambda admin: store_owner.take_ownership_at(admin, admin.volume("c")))
    assert (await mount.site.peer(volume="c")).attached.root == lost
    await mount.attach("vol", b"c", "c")
    mount.roots["c"] = (await mount.look_up("vol", b"c")).ino
    assert (await mount.getattr(mount.roots["c"])).ino == mount.roots["c"]
    await mount.create_elsewhere("c", b"new")
    await mount.listed("c", b"new")
    await mount.check_new_file_works("c")
    assert mount.files.volumes.homes.of(lost).name == "vol"
    below = await mount.files.names.mkdir(mount.roots["c"], b"below", 0o755, 0, ROOT)
    assert (await result_of(mount.files.names.lookup(below.ino, b"..", ROOT))).ino == mount.roots["c"]


@pytest.mark.parametrize("searched_max", [0, 32])
def test_a_removed_number_leaves_its_neighbors(monkeypatch: pytest.MonkeyPatch, searched_max: int) -> None:
    monkeypatch.setattr(homes, "_SEARCHED_MAX", searched_max)
    table = homes.Homes("top", lambda *_: None)
    table.restore("a", 0, 0b110)
    table.restore("b", 0, 0b010)  # earlier releases could record a number for two volumes
    assert table.of(1) != "top"
    table.remove(1)
    assert (table.of(1), table.of(2)) == ("top", "a")
