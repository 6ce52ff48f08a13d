"""Which requests a mount handles locally in its leased directories, and when it asks or waits for the service."""

from __future__ import annotations

import asyncio
import errno
import os
from typing import Any

import pytest

from keelfs.base.errors import FsError
from keelfs.client.assembly import enable_set_aside
from keelfs.client.attr import Attr, times_of
from keelfs.client.files.set_aside import SetAsideList
from keelfs.client.filesystem import FileSystem
from keelfs.client.lease import journal
from keelfs.client.operations import AttrChanges
from keelfs.protos import meta_pb2 as pb
from tests.kit import acl_text
from tests.kit.client.kernel_calls import answer, make, read, write
from tests.kit.client.local_meta import ROOT, LocalMeta
from tests.kit.client.local_mount import NS, USER, mount
from tests.kit.logs import capture_logs

ACL = acl_text.ACCESS.encode()


class Leaseholder:
    """A mount that has a lease on the directory `top`, which contains the file `file`."""

    def __init__(self, meta: LocalMeta, fs: FileSystem) -> None:
        self.meta = meta
        self.fs = fs
        self.top = 0
        self.file = 0

    async def change(self, **operation: Any) -> pb.Response:
        return await self.meta.change(pb.Request(**operation))

    async def read(self, **operation: Any) -> pb.Response:
        return await self.meta.read(pb.Request(**operation))

    async def wait_for_journal(self) -> None:
        """Wait until the service has answered all write-back changes."""
        if (settled := self.meta.settled()) is not None:
            await settled


@pytest.fixture
async def held() -> Leaseholder:
    meta = LocalMeta(leases=True)
    leaseholder = Leaseholder(meta, mount(meta))
    meta.router.journal.set_aside_in(enable_set_aside(meta, leaseholder.fs.cache.data, leaseholder.fs, SetAsideList("/mnt")))
    leaseholder.top = (await leaseholder.fs.names.mkdir(ROOT, b"top", 0o755, 0, USER)).ino
    leaseholder.file = await make(leaseholder.fs, leaseholder.top, b"file")
    await leaseholder.wait_for_journal()
    assert len(meta.router.state.directories) == 1
    return leaseholder


# --- local operations -----------------------------------------------------------------------------------------------------


async def test_access_control_lists_work_under_a_lease(held: Leaseholder) -> None:
    value = acl_text.to_bytes("u::rw-,u:1000:rwx,g::r--,m::rwx,o::---")
    with pytest.raises(FsError, match="ENODATA"):
        await held.read(getxattr=pb.GetXattr(ino=held.file, name=ACL))
    await held.change(setxattr=pb.SetXattr(ino=held.file, name=ACL, value=value))
    assert (await held.read(getxattr=pb.GetXattr(ino=held.file, name=ACL))).data == value
    assert len(held.meta.router.state.directories)


async def test_reads_update_atime_under_a_lease(held: Leaseholder) -> None:
    before = times_of(Attr((await held.read(getattr=pb.GetAttr(ino=held.file))).attr))[0]
    await held.change(setattr=pb.SetAttr(ino=held.file, valid=16, atime_ns=NS))
    await held.change(note_reads=pb.NoteReads(inodes=[held.file], atime_ns=before))
    assert times_of(Attr((await held.read(getattr=pb.GetAttr(ino=held.file))).attr))[0] == before
    assert held.meta.inode(held.file).atime_ns == before


async def test_a_removed_file_that_is_open_can_be_used_under_a_lease(held: Leaseholder) -> None:
    attr, opened = await held.fs.io.create(held.top, b"short-lived", 0o644, 0, os.O_RDWR, USER)
    held.meta.holding = True  # the service is slow
    await held.change(unlink=pb.Unlink(parent=held.top, name=b"short-lived"))
    getattr_task = asyncio.ensure_future(held.read(getattr=pb.GetAttr(ino=attr.ino)))
    await asyncio.sleep(0)
    assert not getattr_task.done()
    held.meta.holding = False
    held.meta.deliver()
    assert Attr((await getattr_task).attr).fields.nlink == 0
    await held.change(setattr=pb.SetAttr(ino=attr.ino, valid=8, size=10))
    held.fs.locks.release(attr.ino, opened.fh)
    assert len(held.meta.router.state.directories)


async def test_a_tmpfile_can_be_linked_under_a_lease(held: Leaseholder) -> None:
    attr = Attr((await held.change(tmpfile=pb.TmpFile(parent=held.top, mode=0o644))).attr)
    await held.change(setattr=pb.SetAttr(ino=attr.ino, valid=8, size=10))
    await held.change(link=pb.Link(ino=attr.ino, parent=held.top, name=b"named"))
    assert held.meta.path(b"top", b"named").size == 10


# --- returning leases -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("case", ["link out", "rename out", "rename in", "exchange", "whiteout", "copy in", "clone"])
async def test_a_change_that_needs_the_service_returns_the_leases_on_its_inodes(held: Leaseholder, case: str) -> None:
    held.meta.failures["acquire_lease"] = errno.EAGAIN
    other = await make(held.fs, ROOT, b"other")
    source, target = {"parent": held.top, "name": b"file"}, {"parent2": ROOT, "name2": b"out"}
    operation: dict[str, Any] = {
        "link out": {"link": pb.Link(ino=held.file, parent=ROOT, name=b"out")},
        "rename out": {"rename": pb.Rename(**source, **target)},
        "rename in": {"rename": pb.Rename(parent=ROOT, name=b"other", parent2=held.top, name2=b"in")},
        "exchange": {"rename": pb.Rename(**source, parent2=ROOT, name2=b"other", flags=2)},
        "whiteout": {"rename": pb.Rename(**source, parent2=held.top, name2=b"moved", flags=4)},
        "copy in": {"copy_range": pb.CopyRange(ino=other, ino2=held.file, length=1)},
        "clone": {"clone": pb.Clone(ino=other, parent=held.top, name=b"copy", cred=pb.Cred())},
    }[case]
    change_task = asyncio.ensure_future(held.change(**operation))
    await asyncio.wait([change_task], timeout=0.1)  # a clone is made by tasks that this service does not run
    change_task.cancel()
    still_leased = {held.top} if case in ("link out", "copy in") else set()
    assert held.meta.router.state.inodes == still_leased
    assert len(held.meta.leader.leases) == len(still_leased)


async def test_a_rename_to_another_directory_acquires_a_lease_on_the_target(held: Leaseholder) -> None:
    await held.change(rename=pb.Rename(parent=held.top, name=b"file", parent2=ROOT, name2=b"out"))
    assert held.meta.router.state.inodes == {ROOT, held.top, held.file}


async def test_a_lookup_after_a_recall_waits_for_the_journal(held: Leaseholder) -> None:
    held.meta.holding = True
    await held.change(create=pb.Create(parent=held.top, name=b"late", mode=0o644))
    held.meta.router.held.recall(held.top)
    assert len(held.meta.leader.leases) == 1  # the create is not answered yet
    lookup_task = asyncio.ensure_future(held.read(lookup=pb.Lookup(parent=held.top, name=b"late")))
    await asyncio.sleep(0)
    assert "lookup" not in held.meta.counts
    held.meta.holding = False
    held.meta.deliver()
    assert (await lookup_task).attr
    assert not len(held.meta.leader.leases)


async def test_a_recall_that_only_asks_for_a_report_keeps_the_lease(held: Leaseholder) -> None:
    held.meta.router.held.recall(0)
    assert len(held.meta.router.state.directories) == 1


# --- waiting -------------------------------------------------------------------------------------------------------------


async def test_a_refusal_by_the_service_is_logged_and_reported_once_by_fsync(held: Leaseholder) -> None:
    held.meta.failures["mkdir"] = 5
    with capture_logs() as logs:
        await held.change(mkdir=pb.MkDir(parent=held.top, name=b"lost", mode=0o755))
        with pytest.raises(FsError, match="EIO"):
            await held.wait_for_journal()
        await held.wait_for_journal()
    assert held.top not in held.meta.router.state.inodes
    assert [(event["log_level"], event["path"]) for event in logs] == [("warning", "top/lost")]
    assert held.meta.router.journal.losses.replays == 1


async def test_the_fsync_of_another_program_does_not_hide_a_loss(held: Leaseholder) -> None:
    held.meta.failures["mkdir"] = errno.EIO
    await held.change(mkdir=pb.MkDir(parent=held.top, name=b"lost", mode=0o755))
    for ino in (held.file, held.top, ROOT):
        with pytest.raises(FsError, match="EIO"):
            await answer(held.meta.settled(ino))
        assert held.meta.settled(ino) is None


async def test_unmounting_reports_a_lost_change(held: Leaseholder) -> None:
    held.meta.failures["mkdir"] = errno.EIO
    await held.change(mkdir=pb.MkDir(parent=held.top, name=b"lost", mode=0o755))
    await held.fs.close()
    assert held.fs.has_lost


async def is_answered(call: Any) -> bool:
    """Return whether `call` completes while the service holds back its replies."""
    done, _ = await asyncio.wait([asyncio.ensure_future(call)], timeout=0.05)
    return bool(done)


async def test_changes_block_when_the_journal_is_full(held: Leaseholder, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(journal, "CHANGES_MAX", 4)
    held.meta.holding = True
    creates = [held.change(create=pb.Create(parent=held.top, name=b"%d" % n, mode=0o644)) for n in range(4)]
    assert [await is_answered(create) for create in creates] == [True, True, True, False]
    held.meta.deliver()
    assert await is_answered(held.change(create=pb.Create(parent=held.top, name=b"x", mode=0o644)))


@pytest.mark.parametrize("call", ["fsync", "fsyncdir", "close"])
async def test_fsync_and_unmount_wait_until_the_journal_is_durable(held: Leaseholder, call: str) -> None:
    attr, opened = await held.fs.io.create(held.top, b"new", 0o644, 0, os.O_RDWR, USER)
    held.meta.holding = True
    await held.change(mkdir=pb.MkDir(parent=held.top, name=b"below", mode=0o755))
    calls = {
        "fsync": lambda: held.fs.fsync(attr.ino, opened.fh, False),
        "fsyncdir": lambda: held.fs.fsyncdir(held.top, 0),
        "close": held.fs.close,
    }
    waiting = asyncio.ensure_future(answer(calls[call]()))
    assert not await is_answered(asyncio.shield(waiting))
    held.meta.holding = False
    held.meta.deliver()
    await waiting


# --- contents ---------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("operation", ["truncate", "zero", "punch", "copy"])
async def test_a_content_change_under_a_lease_is_visible_through_an_open_file(held: Leaseholder, operation: str) -> None:
    """Versions do not increase under a lease, so they cannot show that previously read data is stale."""
    fs, caller = held.fs, USER._replace(uid=0)
    attr, opened = await fs.io.create(held.top, b"data", 0o644, 0, os.O_RDWR, caller)
    _, source = await fs.io.create(held.top, b"source", 0o644, 0, os.O_RDWR, caller)
    source_ino = Attr((await held.read(lookup=pb.Lookup(parent=held.top, name=b"source"))).attr).ino
    for ino, fh, text in ((attr.ino, opened.fh, b"old bytes"), (source_ino, source.fh, b"new bytes")):
        await write(fs, ino, fh, 0, text)
        await answer(fs.fsync(ino, fh, False))
        assert await read(fs, ino, fh) == text
    if operation == "truncate":
        for size in (0, 9):
            await answer(fs.attributes.setattr(attr.ino, AttrChanges(8, 0, 0, 0, size, 0, 0, 0), opened.fh, caller))
    elif operation == "copy":
        assert await fs.io.copy_range(source_ino, source.fh, 0, attr.ino, opened.fh, 0, 9, caller) == 9
    else:
        await fs.io.fallocate(attr.ino, opened.fh, 0, 9, 0x10 if operation == "zero" else 3, caller)
    assert await read(fs, attr.ino, opened.fh) == (b"new bytes" if operation == "copy" else bytes(9))
    assert len(held.meta.router.state.directories)


async def test_a_lock_does_not_bring_back_older_attributes(held: Leaseholder) -> None:
    """The service might not have the file's newest changes yet, so the local attributes and version take precedence."""
    await held.change(setattr=pb.SetAttr(ino=held.file, valid=8, size=10))
    locked = await held.change(set_lock=pb.SetLock(ino=held.file, owner=1, type=1, last=9))
    local_reply = await held.meta.read(pb.Request(getattr=pb.GetAttr(ino=held.file)))
    assert bytes(locked.attr) in (b"", bytes(local_reply.attr))
