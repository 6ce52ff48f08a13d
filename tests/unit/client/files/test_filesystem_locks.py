"""File locks of a mount against an in-memory service: which requests are sent, and the effect of a lost stream or session."""

from __future__ import annotations

import asyncio
import errno
import os

import pytest

from keelfs.base.errors import FsError
from keelfs.client.files.locks import F_UNLCK, LAST
from keelfs.client.filesystem import FileSystem
from keelfs.client.operations import LockRange
from keelfs.protos import meta_pb2 as pb
from tests.kit.client.kernel_calls import answer
from tests.kit.client.local_meta import ROOT, LocalMeta
from tests.kit.client.local_mount import USER, Kernel, data_path

F_WRLCK = 1
WRITE = LockRange(7, 0, 1, 0, LAST, 99)
READ = WRITE._replace(type=0)
FLOCK = WRITE._replace(kind=1)
UNLOCK = WRITE._replace(type=F_UNLCK)


class Mount:
    def __init__(self) -> None:
        self.meta = LocalMeta()
        self.meta.populate(ROOT, [b"f", b"g"])
        self.fs = FileSystem(self.meta, data_path(self.meta))
        self.kernel = Kernel()
        self.fs.attach_kernel(self.kernel)
        self.ino = self.meta.path(b"f").ino

    async def open(self, flags: int = os.O_RDWR) -> int:
        return (await self.fs.io.open(self.ino, flags, USER)).fh

    async def set(self, fh: int, lock: LockRange, *, wait: bool = False) -> None:
        waiting = self.fs.locks.setlk(self.ino, fh, lock, wait=wait)
        if waiting is not None:
            await waiting

    async def flush(self, fh: int, owner: int = 7) -> None:
        waiting = self.fs.locks.flush(self.ino, fh, owner)
        if waiting is not None:
            await waiting

    def unlocked(self) -> list[tuple[int, int, int, int]]:
        return [
            (request.owner, request.kind, request.first, request.last)
            for request in self.meta.requests_for("set_lock")
            if request.type == F_UNLCK
        ]

    def set_remote_lock(self, type: int, *, notify: bool = True) -> None:
        """Acquire or release the lock as another mount."""
        lock = pb.SetLock(ino=self.ino, owner=1, type=type, last=LAST)
        self.meta.foreign(set_lock=lock, notify=notify)

    async def start_waiter(self, fh: int, lock: LockRange = WRITE) -> asyncio.Task[None]:
        """Start a lock request that blocks. If this mount has not locked anything yet, another mount takes the lock first."""
        if not self.meta.requests_for("set_lock"):
            self.set_remote_lock(F_WRLCK)
        task = asyncio.ensure_future(self.set(fh, lock, wait=True))
        for _ in range(5):
            await asyncio.sleep(0)
        assert not task.done()
        return task


@pytest.fixture
async def mount() -> Mount:
    return Mount()


async def test_closing_a_handle_without_locks_sends_no_request(mount: Mount) -> None:
    fh, other = await mount.open(), await mount.open()
    await mount.set(other, WRITE._replace(owner=8))
    before = len(mount.meta.sent)
    assert mount.fs.locks.flush(mount.ino, fh, 7) is None
    mount.fs.locks.release(mount.ino, fh)
    assert len(mount.meta.sent) == before


async def test_unlocking_an_unheld_lock_sends_no_request(mount: Mount) -> None:
    fh = await mount.open()
    before = len(mount.meta.sent)
    assert mount.fs.locks.setlk(mount.ino, fh, UNLOCK, wait=False) is None
    assert len(mount.meta.sent) == before


async def test_close_releases_only_the_record_locks_of_its_owner(mount: Mount) -> None:
    fh = await mount.open()
    for lock in (READ, READ._replace(owner=8), FLOCK._replace(owner=9)):
        await mount.set(fh, lock)
    await mount.flush(fh)
    assert mount.unlocked() == [(7, 0, 0, LAST)]
    await mount.flush(fh)
    assert mount.unlocked() == [(7, 0, 0, LAST)], "once is enough"


async def test_the_last_close_releases_the_locks_taken_through_the_handle(mount: Mount) -> None:
    fh, other = await mount.open(), await mount.open()
    await mount.set(fh, FLOCK._replace(type=0))
    await mount.set(fh, WRITE._replace(owner=8))
    await mount.set(other, FLOCK._replace(type=0, owner=9))
    mount.fs.locks.release(mount.ino, fh)
    await mount.fs.cache.settled()
    assert sorted(mount.unlocked()) == [(7, 1, 0, LAST), (8, 0, 0, LAST)]
    assert mount.meta.holds[mount.ino] == 2, "the other handle keeps the file"
    mount.fs.locks.release(mount.ino, other)
    await mount.fs.cache.settled()
    assert len(mount.unlocked()) == 3
    assert mount.meta.holds[mount.ino] == 0


@pytest.mark.parametrize("release_by", ["unlock", "flush", "downgrade"])
async def test_writes_are_committed_before_a_lock_is_released(mount: Mount, release_by: str) -> None:
    fh = await mount.open()
    opened = len(mount.meta.sent)
    await mount.set(fh, WRITE)
    mount.fs.io.write(mount.ino, fh, 0, memoryview(b"data"), False)
    if release_by == "flush":
        await mount.flush(fh)
    else:
        await mount.set(fh, UNLOCK if release_by == "unlock" else WRITE._replace(type=0))
    assert [request.WhichOneof("op") for request in mount.meta.sent[opened:]] == ["set_lock", "commit_slices", "set_lock"]
    assert mount.meta.requests_for("set_lock")[-1].type == (0 if release_by == "downgrade" else F_UNLCK)


async def test_a_lock_is_released_even_if_the_commit_fails(mount: Mount) -> None:
    fh = await mount.open()
    await mount.set(fh, WRITE)
    mount.fs.io.write(mount.ino, fh, 0, memoryview(b"data"), False)
    mount.meta.failures["commit_slices"] = errno.EIO
    with pytest.raises(FsError):
        await mount.set(fh, UNLOCK)
    assert mount.unlocked() == [(7, 0, 0, LAST)]


async def test_acquiring_a_lock_makes_earlier_remote_writes_visible(mount: Mount) -> None:
    """This needs no notification, because the reply that grants the lock carries the file's attributes."""
    fh = await mount.open()
    mount.meta.foreign_write(mount.ino, b"theirs", notify=False)
    await mount.set(fh, WRITE)
    assert (mount.ino, True) in mount.kernel.inodes
    assert await answer(mount.fs.io.read(mount.ino, fh, 0, 100)) == [b"theirs"]
    mount.kernel.inodes.clear()
    await mount.set(fh, WRITE)
    assert mount.kernel.inodes == [], "nothing has changed since"


async def test_a_lock_waiter_sees_remote_writes_once_it_gets_the_lock(mount: Mount) -> None:
    fh = await mount.open()
    task = await mount.start_waiter(fh)
    mount.meta.foreign_write(mount.ino, b"theirs", notify=False)
    mount.set_remote_lock(F_UNLCK)
    await task
    assert await answer(mount.fs.io.read(mount.ino, fh, 0, 100)) == [b"theirs"]


async def test_a_lock_grant_that_arrives_before_the_reply_wakes_the_waiter(mount: Mount) -> None:
    fh = await mount.open()
    mount.set_remote_lock(F_WRLCK)
    mount.meta.holding = True
    task = asyncio.ensure_future(mount.set(fh, WRITE, wait=True))
    await asyncio.sleep(0)
    mount.set_remote_lock(F_UNLCK)
    mount.meta.holding = False
    mount.meta.deliver()
    await task


@pytest.mark.parametrize("answered", [True, False])
async def test_a_lock_grant_missed_while_disconnected_is_found_on_reconnect(mount: Mount, answered: bool) -> None:
    fh = await mount.open()
    mount.set_remote_lock(F_WRLCK)
    mount.meta.holding = not answered
    task = asyncio.ensure_future(mount.set(fh, WRITE, wait=True))
    for _ in range(5):
        await asyncio.sleep(0)
    mount.set_remote_lock(F_UNLCK, notify=False)
    mount.meta.reset("reconnected")
    mount.meta.holding = False
    mount.meta.deliver()
    await asyncio.wait_for(task, 60)


async def test_a_blocked_lock_request_keeps_waiting_after_a_reconnect(mount: Mount) -> None:
    fh = await mount.open()
    task = await mount.start_waiter(fh)
    mount.meta.reset("reconnected")
    await mount.fs.cache.settled()
    assert not task.done()
    mount.set_remote_lock(F_UNLCK)
    await task


async def test_an_interrupted_lock_request_is_cancelled(mount: Mount) -> None:
    fh = await mount.open()
    task = await mount.start_waiter(fh)
    task.cancel()
    with pytest.raises(FsError, match="EINTR"):
        await task
    assert mount.meta.counts["cancel_lock"] == 1
    assert mount.fs.locks.flush(mount.ino, fh, 7) is None, "nothing is held"


async def test_a_lock_request_interrupted_after_it_was_granted_keeps_the_lock(mount: Mount) -> None:
    fh = await mount.open()
    task = await mount.start_waiter(fh)
    mount.set_remote_lock(F_UNLCK, notify=False)
    task.cancel()
    await task
    await mount.flush(fh)
    assert mount.unlocked() == [(7, 0, 0, LAST)]


async def test_an_interrupted_lock_request_that_was_refused_returns_the_server_error(mount: Mount) -> None:
    fh = await mount.open()
    mount.meta.holding = True
    mount.meta.failures["set_lock"] = errno.EDEADLK
    task = asyncio.ensure_future(mount.set(fh, WRITE, wait=True))
    await asyncio.sleep(0)
    task.cancel()
    await asyncio.sleep(0)
    mount.meta.deliver()
    with pytest.raises(FsError) as refused:
        await task
    assert refused.value.errno == errno.EDEADLK


async def test_session_expiry_fails_lock_holders_and_waiters_with_eio(mount: Mount) -> None:
    fh, waiter = await mount.open(), await mount.open()
    await mount.set(fh, WRITE)
    task = await mount.start_waiter(waiter, WRITE._replace(owner=8))
    mount.meta.reset("expired")
    with pytest.raises(FsError, match="EIO"):
        await task
    await mount.fs.cache.settled()
    with pytest.raises(FsError, match="EIO"):
        await mount.set(fh, WRITE)
    await mount.set(fh, WRITE)
    for _ in range(2):
        with pytest.raises(FsError, match="EIO"):
            await mount.fs.io.write(mount.ino, fh, 0, memoryview(b"late"), False)  # type: ignore[misc]
    assert mount.fs.io.write(mount.ino, waiter, 0, memoryview(b"fine"), False) == 4


async def test_close_clears_the_record_of_lost_locks(mount: Mount) -> None:
    fh = await mount.open()
    await mount.set(fh, WRITE)
    await mount.set(fh, FLOCK)
    mount.meta.reset("expired")
    await mount.fs.cache.settled()
    await mount.flush(fh)
    mount.fs.locks.release(mount.ino, fh)
    assert mount.fs.locks._lost == {}
    fresh = await mount.open()
    await mount.set(fresh, WRITE)
    await mount.set(fresh, FLOCK)


async def test_closing_another_handle_does_not_cancel_a_lock_request(mount: Mount) -> None:
    fh, other = await mount.open(), await mount.open()
    task = await mount.start_waiter(fh)
    await mount.flush(other)
    mount.set_remote_lock(F_UNLCK)
    await task
    assert mount.unlocked() == [], "the lock was given back"


async def test_a_lock_granted_after_close_is_released(mount: Mount) -> None:
    fh = await mount.open()
    task = await mount.start_waiter(fh)
    await mount.flush(fh)
    mount.set_remote_lock(F_UNLCK)
    with pytest.raises(FsError, match="EINTR"):
        await task
    assert len(mount.unlocked()) == 1


async def test_a_lock_does_not_wait_for_invalidations_of_another_volume(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: while one Raft group was down, every lock in the mount's other volumes waited for it."""
    mount, loop = Mount(), asyncio.get_running_loop()
    other = mount.meta.path(b"g").ino
    await mount.fs.io.open(other, os.O_RDONLY, USER)
    awaited_inodes, cleared = loop.create_future(), loop.create_future()
    monkeypatch.setattr(mount.kernel, "settled", loop.create_future)
    fh = await mount.open()
    monkeypatch.setattr(mount.kernel, "cleared", lambda inodes: awaited_inodes.set_result(set(inodes)) or cleared)
    locking = asyncio.ensure_future(mount.set(fh, FLOCK))
    assert await asyncio.wait_for(awaited_inodes, 30) == {mount.ino, other}
    assert not locking.done()
    cleared.set_result(None)
    await locking


async def test_a_close_that_releases_a_lock_ends_the_report_of_appends(mount: Mount, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: only the RELEASE did, which comes after the close has returned."""
    reports: list[pb.Writers] = []
    monkeypatch.setattr(mount.meta, "report_writers", reports.append)
    fh = await mount.open(os.O_WRONLY | os.O_APPEND)
    await mount.set(fh, WRITE)
    await mount.flush(fh)
    assert reports == [pb.Writers(appending=[mount.ino]), pb.Writers(ended=[mount.ino])]
