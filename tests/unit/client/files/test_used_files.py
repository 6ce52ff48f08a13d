"""Which reads reach the use map, and how often a client reports them."""

from __future__ import annotations

import asyncio
import errno
import os
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass

import pytest

from keelfs.base import number_set
from keelfs.client.files import access_times
from keelfs.client.files.access_times import NOATIME
from keelfs.client.filesystem import FileSystem
from keelfs.client.operations import NOATIME_FL
from keelfs.core.lifecycle.uses import DAY_NS, UseMap
from keelfs.metaserver.node_time import NodeTime
from keelfs.protos import meta_pb2 as pb
from tests.kit.client.kernel_calls import answer
from tests.kit.client.local_meta import ROOT, LocalMeta
from tests.kit.client.local_mount import USER, Kernel, mount
from tests.kit.waiting import until

DAY = time.time_ns() // DAY_NS + 1


@dataclass
class Scene:
    """A noatime mount with a file. It is noon of the day `today`."""

    meta: LocalMeta
    fs: FileSystem
    ino: int
    today: int = DAY

    def day(self, ino: int = 0) -> int:
        return UseMap(self.meta.store, self.meta.volume).day(ino or self.ino)

    def reported(self) -> list[int]:
        return [ino for request in self.meta.requests_for("note_reads") for ino in request.used]

    async def open_and_close(self, flags: int = os.O_RDONLY) -> None:
        self.fs.locks.release(self.ino, (await self.fs.io.open(self.ino, flags, USER)).fh)


@pytest.fixture
async def scene(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Scene]:
    scenes: list[Scene] = []

    def noon_ns(*_: object) -> int:
        return (scenes[0].today if scenes else DAY) * DAY_NS + DAY_NS // 2

    monkeypatch.setattr(access_times, "USES_S", 0.002)
    monkeypatch.setattr(NodeTime, "wall_ns", noon_ns)
    meta = LocalMeta()
    monkeypatch.setattr(type(meta.time), "now_ns", noon_ns)
    meta.populate(ROOT, [b"f"])
    meta.foreign_write(ino := meta.path(b"f").ino, b"contents")
    scenes.append(Scene(meta, mount(meta, atime=NOATIME), ino))
    yield scenes[0]
    scenes[0].fs.times._alarm.close()


async def test_the_last_use_of_a_file_is_reported_once_a_day_without_changing_the_inode(scene: Scene) -> None:
    before = scene.meta.foreign(set_flags=pb.SetFlags(ino=scene.ino, flags=NOATIME_FL)).inode
    for scene.today in (DAY, DAY, DAY + 900, DAY + 900, DAY + 1):  # the clock was wrong for a while
        await scene.open_and_close(os.O_NOATIME)
        await until(lambda: scene.day() == scene.today and not scene.fs.times.uses.unreported)
    await scene.fs.close()
    assert (scene.reported(), scene.meta.inode(scene.ino)) == ([scene.ino] * 3, before)


async def test_stats_listings_writes_and_internal_opens_do_not_count_as_uses(scene: Scene) -> None:
    fs = scene.fs
    await answer(fs.names.lookup(ROOT, b"f", USER))
    await answer(fs.listings.readdir(ROOT, (await answer(fs.listings.opendir(ROOT, USER))).fh, 0, plus=True))
    await scene.open_and_close(os.O_WRONLY)
    await fs.io.open_own(scene.ino)
    scene.today += 1
    await fs.close()
    assert not scene.reported()


async def test_open_files_and_cached_symlinks_count_as_used_until_the_kernel_drops_them(scene: Scene) -> None:
    fs, link = scene.fs, scene.meta.foreign(symlink=pb.SymLink(parent=ROOT, name=b"l", target=b"f")).inode.ino
    fs.attach_kernel(Kernel())
    opened = await fs.io.open(scene.ino, os.O_RDONLY, USER)
    await answer(fs.names.readlink(link))
    for scene.today in (DAY, DAY + 1, DAY + 20):
        await until(lambda: scene.day() == scene.day(link) == scene.today and not fs.times.uses.unreported)
    fs.locks.release(scene.ino, opened.fh)
    fs.forget([link])
    scene.today += 1
    await fs.close()
    assert scene.day() == scene.day(link) == DAY + 20


async def test_a_read_through_a_handle_of_a_previous_worker_counts_as_a_use(scene: Scene) -> None:
    await answer(scene.fs.io.read(scene.ino, await scene.fs.io.open_own(scene.ino), 0, 10))
    await until(scene.day)


async def test_continuous_reads_do_not_postpone_the_use_report(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(access_times, "BATCH_S", 0.2)
    scene.fs.times.note(scene.ino)  # as each read does under strictatime
    await scene.open_and_close()
    await until(lambda: scene.fs.times.note(scene.ino) or scene.day())


async def test_a_failed_use_report_is_retried_and_logged_once(scene: Scene, caplog: pytest.LogCaptureFixture) -> None:
    scene.meta.failures["note_reads"] = errno.EROFS
    await scene.open_and_close()
    await until(lambda: len(scene.reported()) > 2)
    scene.meta.failures.clear()
    await until(scene.day)
    assert caplog.text.count("cannot report") == 1


@pytest.mark.parametrize("connected", [False, True])
async def test_close_warns_if_the_last_use_report_gets_no_reply(
    scene: Scene, connected: bool, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(access_times, "CLOSE_S", 0.01 if connected else 1000)
    await scene.open_and_close()
    scene.meta.holding, scene.meta.connected = True, connected
    await asyncio.wait_for(scene.fs.close(), 30)
    assert "not recorded this client's last reads" in caplog.text


async def test_the_set_of_unreported_uses_is_bounded(
    scene: Scene, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(number_set, "PAGES_MAX", 2)
    for ino in (1 << 20, 2 << 20, scene.ino):
        scene.fs.times.note_use(ino)
    assert list(scene.fs.times.uses.unreported) == [1 << 20, 2 << 20]
    assert "more files than it can report" in caplog.text
    await until(lambda: not scene.fs.times.uses.unreported)
    await scene.open_and_close()
    await until(scene.day)
