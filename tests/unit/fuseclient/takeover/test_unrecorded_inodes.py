"""The kernel holds an inode that the takeover records lack, and a state that has gone back assigns its number again."""

from __future__ import annotations

import contextlib
import errno
import os
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from keelfs.client.attr import Attr
from keelfs.fuseclient.takeover import held, kinds
from keelfs.fuseclient.takeover.client import WorkerSession
from keelfs.fuseclient.takeover.records import RECORDS_FILE, VolumeRecords
from keelfs.fuseclient.takeover.slots import MISSING, Slots
from keelfs.metaserver.replica.distances import Restart
from keelfs.protos import meta_pb2 as pb
from tests.kit.client.kernel_calls import refusal
from tests.kit.servers.disk_images import clone_disk
from tests.kit.servers.stream_peer import Harness, ino_of, serving
from tests.unit.fuseclient.takeover.killed_worker import worker

pytestmark = pytest.mark.usefixtures("short_grace")
each_cause = pytest.mark.parametrize("cause", ["full disk", "too many inodes", "discarded records", "0.5.0"])


@contextlib.contextmanager
def full_disk() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "posix_fallocate", Mock(side_effect=OSError(errno.ENOSPC, "full")))
        yield


async def getattr_of(session: WorkerSession, ino: int) -> pb.Response:
    return await session.meta.read(pb.Request(getattr=pb.GetAttr(ino=ino)))


@contextlib.asynccontextmanager
async def successor(directory: Path, site: Harness) -> AsyncIterator[WorkerSession]:
    async with worker(directory, site, continues=True, is_on_trial=False) as (_, session):
        await session.attach()
        yield session


def hold_unrecorded(records: VolumeRecords, session: WorkerSession, attr: Attr, cause: str) -> None:
    with full_disk() if cause == "full disk" else contextlib.nullcontext():
        session.meta.held_inodes.note(attr)
    if cause == "too many inodes":
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(held, "HELD_MAX", 1)
            for ino in range(10_000, 12_000):
                records.held.save(ino, bytes(8))
    elif cause == "discarded records":
        with full_disk():
            assert records.slots.put(kinds.WRITE, records.slots.next_order(), b"", bytes(1 << 20)) == MISSING


def pass_through_0_5_0(directory: Path) -> None:
    """Drop the optional records that this release does not know, as it does."""
    with contextlib.closing(Slots(directory / RECORDS_FILE)) as slots:
        for record in slots.load():
            if record.kind >= kinds.HELD:
                slots.drop(record.slot)


async def first_worker(directory: Path, site: Harness, cause: str) -> tuple[int, Attr]:
    """Returns an inode that the state in "new" has too, and a held one that it lacks."""
    peer = await site.peer()
    async with worker(directory, site, continues=False) as (records, first):
        await first.attach()
        survivor = ino_of(await peer.create(b"survivor"))
        async with site.server.resources.pressure.paused():
            clone_disk(directory / "old", directory / "new")
        attr = Attr((await getattr_of(first, ino_of(await peer.create(b"lost")))).attr)
        hold_unrecorded(records, first, attr, cause)
    if cause == "0.5.0":
        pass_through_0_5_0(directory)
    return survivor, attr


@pytest.fixture(autouse=True)
def reused_numbers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Restart, "begin_leadership", lambda *_: None)  # no numbers are skipped, as after a memory snapshot


@pytest.mark.sampled(3)
@each_cause
@pytest.mark.parametrize("serves_before", [False, True])
async def test_a_successor_does_not_take_a_new_inode_for_an_unrecorded_one(
    tmp_path: Path, cause: str, serves_before: bool
) -> None:
    async with serving(tmp_path / "old") as site:
        _, lost = await first_worker(tmp_path, site, cause)
        for _ in range(2 * serves_before):
            async with successor(tmp_path, site) as session:
                await getattr_of(session, lost.ino)  # nothing is refused without a rollback
    async with serving(tmp_path / "new", volume=False) as site:
        new = Attr((await (await site.peer()).create(b"new")).attr)
        assert new.ino == lost.ino
        for _ in range(2):  # the second worker sees no rollback itself
            async with successor(tmp_path, site) as session:
                assert await refusal(getattr_of(session, lost.ino)) == errno.ESTALE
                assert session.meta.held_inodes.is_taken(new)
                await getattr_of(session, session.meta.root)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("cause", ["full disk", "discarded records", "0.5.0"])
@pytest.mark.parametrize("is_forgotten", [False, True])
async def test_a_rollback_before_the_takeover_counts_while_a_lost_inode_is_held(
    tmp_path: Path, cause: str, is_forgotten: bool
) -> None:
    async with serving(tmp_path / "old") as site:
        survivor, lost = await first_worker(tmp_path, site, "")
    async with serving(tmp_path / "new", volume=False) as site:
        assert ino_of(await (await site.peer()).create(b"new")) == lost.ino
        async with worker(tmp_path, site, continues=True, is_on_trial=False) as (records, session):
            await session.attach()
            attr = Attr((await getattr_of(session, survivor)).attr)
            if cause == "full disk":
                with full_disk():
                    for ino in range(10_000, 100_000):
                        records.held.save(ino, bytes(8))
            else:
                hold_unrecorded(records, session, attr, cause)
            await getattr_of(session, survivor)  # this worker has the whole list in its memory
            if is_forgotten:
                session.meta.held_inodes.forget([lost.ino])
        if cause == "0.5.0":
            pass_through_0_5_0(tmp_path)
        async with successor(tmp_path, site) as session:
            if is_forgotten:
                await getattr_of(session, lost.ino)
            else:
                assert await refusal(getattr_of(session, lost.ino)) == errno.ESTALE
                assert await refusal(getattr_of(session, survivor)) == errno.ESTALE


async def test_a_file_that_was_written_after_the_rollback_stays_usable(tmp_path: Path) -> None:
    async with serving(tmp_path / "old") as site:
        survivor, lost = await first_worker(tmp_path, site, "")
    async with serving(tmp_path / "new", volume=False) as site:
        async with worker(tmp_path, site, continues=True, is_on_trial=False) as (records, session):
            await session.attach()
            await getattr_of(session, survivor)
            records.writes.file(survivor).wrote(0, memoryview(b"unsaved"), 0, append=False, kill_priv=False)
        pass_through_0_5_0(tmp_path)
        async with successor(tmp_path, site) as session:
            assert await refusal(getattr_of(session, lost.ino)) == errno.ESTALE
            session.meta.held_inodes.note(Attr((await getattr_of(session, survivor)).attr))
