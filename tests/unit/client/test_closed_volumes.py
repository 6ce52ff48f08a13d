"""The kernel holds inodes of an attached volume while the mount has no session with it."""

from __future__ import annotations

import errno
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from keelfs.admin.stores import store_owner
from keelfs.api.client import Client
from keelfs.base.tasks import result_of
from keelfs.client import assembly
from keelfs.client.attr import Attr
from keelfs.client.junctions import volumes
from keelfs.client.session.receiver import FrameReceiver
from keelfs.fuseclient.takeover.records import TakeoverRecords, open_records
from keelfs.fuseclient.takeover.slots import MISSING
from keelfs.fuseclient.takeover.tree import RecordedTree
from keelfs.fuseclient.takeover.volume import RecordedVolume
from keelfs.metaserver.changelog.log import Changelog
from keelfs.metaserver.changelog.segments import Trimmed
from keelfs.metaserver.replica.distances import Restart
from tests.kit.client.kernel_calls import refusal
from tests.kit.servers.disk_images import clone_disk
from tests.kit.servers.stream_peer import Harness, ino_of, serving
from tests.kit.waiting import until
from tests.unit.metaserver.api_files import ROOT, connect
from tests.unit.metaserver.archived import ask

pytestmark = pytest.mark.usefixtures("short_grace")
#: The name of each case says what happens while the volume is closed.
each_mount = pytest.mark.parametrize(
    "mount", ["no records", "no takeover", "takeover", "discarded records", "incomplete records"], indirect=True
)


class Mount:
    """Holds the files "survivor" and "lost" of the volume "inner". The state in "older" has only the first."""

    site: Harness
    client: Client
    records: TakeoverRecords
    root: int
    survivor: int
    lost: int

    def __init__(self, home: Path, case: str, stack: AsyncExitStack, patch: pytest.MonkeyPatch) -> None:
        self.home, self.case, self.patch = home, case, patch
        self.servers, self.worker = AsyncExitStack(), AsyncExitStack()
        stack.push_async_callback(self.servers.aclose)
        stack.push_async_callback(self.worker.aclose)

    async def set_up(self) -> None:
        site = self.site = await self.servers.enter_async_context(serving(self.home / "server", volume=False))
        for name in ("vol", "inner"):
            (self.home / name).mkdir()
            await site.make_volume(name, store=f"file://{self.home}/{name}")
            await ask(site, lambda admin, name=name: store_owner.take_ownership_at(admin, admin.volume(name)))
        peer = await site.peer(volume="inner")
        self.root, self.survivor = peer.attached.root, ino_of(await peer.create(b"survivor"))
        async with site.server.resources.pressure.paused():
            clone_disk(self.home / "server", self.home / "older")
        self.lost = ino_of(await peer.create(b"lost"))
        await self.start_worker(continues=False)
        for name in (b"survivor", b"lost"):
            await self.look_up(name)

    async def start_worker(self, *, continues: bool) -> None:
        if self.case != "no records":
            self.records = open_records(self.home, continues=continues)
            self.worker.callback(self.records.slots.close)
            tree = RecordedTree(self.records, RecordedVolume(self.records.top, continues=continues), is_proven=True)
            self.patch.setattr(assembly, "TreeLog", lambda: tree)
        self.client = await connect(self.site, self.worker)
        self.client.files.attach_kernel(Mock(files=None, **{"settled.return_value": None, "cleared.return_value": None}))
        for ino in (self.root, self.survivor, self.lost):
            self.client.files.register_inode(ino, "inner")

    async def close_volume(self) -> None:
        attached = self.client.files.volumes
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(volumes, "IDLE_S", 0.0)
            await until(lambda: attached._close_idle() or not (attached.open or attached.ending))
        if self.case == "discarded records":
            assert self.records.slots.put(1, 0, bytes(2 << 20)) == MISSING
        elif self.case == "incomplete records":
            self.records.held_marks.set_incomplete()
        if self.case not in ("no records", "no takeover"):
            await self.worker.aclose()
            await self.start_worker(continues=True)

    async def go_back(self) -> None:
        await self.servers.aclose()
        self.site = await self.servers.enter_async_context(serving(self.home / "older", volume=False, listen=self.site.listen))
        assert ino_of(await (await self.site.peer(volume="inner")).create(b"new")) == self.lost

    async def look_up(self, name: bytes) -> Attr | None:
        return await result_of(self.client.files.names.lookup(self.root, name, ROOT))

    async def getattr(self, ino: int) -> Attr:
        return await result_of(self.client.files.attributes.getattr(ino, None))


@pytest.fixture
async def mount(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Mount]:
    monkeypatch.setattr(Restart, "begin_leadership", lambda *_: None)  # no numbers are skipped, as after a memory snapshot
    async with AsyncExitStack() as stack:
        mount = Mount(tmp_path, request.param, stack, monkeypatch)
        await mount.set_up()
        yield mount


@pytest.mark.sampled(2)
@each_mount
@pytest.mark.parametrize("is_open", [False, True])
async def test_a_lost_inode_never_reaches_the_new_one(mount: Mount, is_open: bool) -> None:
    if not is_open:
        await mount.close_volume()
    await mount.go_back()
    if is_open:
        [inner] = mount.client.files.volumes.open.values()
        await until(lambda: mount.lost in inner.meta.held_inodes.lost)
        await mount.close_volume()
    assert await refusal(mount.getattr(mount.lost)) == errno.ESTALE
    assert await refusal(mount.look_up(b"new")) == errno.ESTALE
    if mount.case not in ("discarded records", "incomplete records"):
        await mount.getattr(mount.survivor)
        await mount.close_volume()
        mount.client.files.forget([mount.lost])
        assert await mount.look_up(b"new") is not None


@pytest.mark.sampled(2)
@each_mount
async def test_a_trimmed_changelog_costs_only_a_partial_list_its_inodes(mount: Mount, monkeypatch: pytest.MonkeyPatch) -> None:
    await mount.close_volume()
    await (await mount.site.peer(volume="inner")).create(b"later")
    monkeypatch.setattr(FrameReceiver, "absent_s", lambda _: 3600)
    monkeypatch.setattr(Changelog, "read", AsyncMock(side_effect=Trimmed(0, 1)))
    if mount.case in ("discarded records", "incomplete records"):
        assert await refusal(mount.getattr(mount.lost)) == errno.ESTALE
        return
    for ino in (mount.lost, mount.survivor):
        await mount.getattr(ino)
    assert await mount.look_up(b"later") is not None


@pytest.mark.parametrize("mount", ["incomplete records"], indirect=True)
async def test_an_idle_volume_stays_open_if_its_list_is_partial(mount: Mount, monkeypatch: pytest.MonkeyPatch) -> None:
    await mount.close_volume()
    await mount.getattr(mount.survivor)
    attached = mount.client.files.volumes
    monkeypatch.setattr(volumes, "IDLE_S", 0.0)
    await until(attached._idle)
    attached._close_idle()
    assert len(attached.open) == 1
    monkeypatch.setattr(volumes, "OPEN_MAX", 0)
    attached._close_idle()
    assert not attached.open


@pytest.mark.parametrize("mount", ["no takeover", "takeover"], indirect=True)
async def test_the_records_of_a_closed_volume_go_with_its_last_inode(mount: Mount) -> None:
    await mount.close_volume()
    for ino in (mount.lost, mount.survivor):
        assert (list(mount.records.attached), list(mount.records.closed)) == ([], ["inner"])
        mount.client.files.forget([ino])
    await mount.worker.aclose()
    await mount.start_worker(continues=True)
    assert (mount.records.were_lost, mount.records.attached, mount.records.closed) == (False, {}, {})
