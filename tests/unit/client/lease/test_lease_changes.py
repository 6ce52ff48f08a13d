"""What a mount does itself in the directories that it holds (fuseclient/lease), and when it asks or waits for the service."""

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


class Held:
    """A mount that holds the directory `top` with the file `file`."""

    def __init__(self, meta: LocalMeta, fs: FileSystem) -> None:
        self.meta = meta
        self.fs = fs
        self.top = 0
        self.file = 0

    async def change(self, **operation: Any) -> pb.Response:
        return await self.meta.change(pb.Request(**operation))

    async def read(self, **operation: Any) -> pb.Response:
        return await self.meta.read(pb.Request(**operation))

    async def written(self) -> None:
        """Everything is answered."""
        if (settled := self.meta.settled()) is not None:
            await settled


@pytest.fixture
async def held() -> Held:
    meta = LocalMeta(leases=True)
    made = Held(meta, mount(meta))
    meta.router.journal.set_aside_in(enable_set_aside(meta, made.fs.cache.data, made.fs, SetAsideList("/mnt")))
    made.top = (await made.fs.names.mkdir(ROOT, b"top", 0o755, 0, USER)).ino
    made.file = await make(made.fs, made.top, b"file")
    await made.written()
    assert len(meta.router.state.directories) == 1
    return made


# --- what is known here -----------------------------------------------------------------------------------------------------


async def test_access_control_lists_work_under_a_lease(held: Held) -> None:
    value = acl_text.to_bytes("u::rw-,u:1000:rwx,g::r--,m::rwx,o::---")
    with pytest.raises(FsError, match="ENODATA"):
        await held.read(getxattr=pb.GetXattr(ino=held.file, name=ACL))
    await held.change(setxattr=pb.SetXattr(ino=held.file, name=ACL, value=value))
    assert (await held.read(getxattr=pb.GetXattr(ino=held.file, name=ACL))).data == value
    assert len(held.meta.router.state.directories)


async def test_reads_move_the_access_time_under_a_lease(held: Held) -> None:
    before = times_of(Attr((await held.read(getattr=pb.GetAttr(ino=held.file))).attr))[0]
    await held.change(setattr=pb.SetAttr(ino=held.file, valid=16, atime_ns=NS))
    await held.change(note_reads=pb.NoteReads(inodes=[held.file], atime_ns=before))
    assert times_of(Attr((await held.read(getattr=pb.GetAttr(ino=held.file))).attr))[0] == before
    assert held.meta.inode(held.file).atime_ns == before


async def test_a_removed_file_that_is_open_can_be_used_under_a_lease(held: Held) -> None:
    attr, opened = await held.fs.io.create(held.top, b"short-lived", 0o644, 0, os.O_RDWR, USER)
    held.meta.holding = True  # the service is slow
    await held.change(unlink=pb.Unlink(parent=held.top, name=b"short-lived"))
    asking = asyncio.ensure_future(held.read(getattr=pb.GetAttr(ino=attr.ino)))
    await asyncio.sleep(0)
    assert not asking.done()
    held.meta.holding = False
    held.meta.deliver()
    assert Attr((await asking).attr).fields.nlink == 0
    await held.change(setattr=pb.SetAttr(ino=attr.ino, valid=8, size=10))
    held.fs.locks.release(attr.ino, opened.fh)
    assert len(held.meta.router.state.directories)


async def test_a_file_without_a_name_gets_one_under_a_lease(held: Held) -> None:
    made = Attr((await held.change(tmpfile=pb.TmpFile(parent=held.top, mode=0o644))).attr)
    await held.change(setattr=pb.SetAttr(ino=made.ino, valid=8, size=10))
    await held.change(link=pb.Link(ino=made.ino, parent=held.top, name=b"named"))
    assert held.meta.path(b"top", b"named").size == 10


# --- what is returned -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("what", ["link out", "rename out", "rename in", "exchange", "whiteout", "copy in", "clone"])
async def test_a_request_that_reaches_out_of_the_directory_hands_over_what_it_changes(held: Held, what: str) -> None:
    held.meta.failures["acquire_lease"] = errno.EAGAIN
    other = await make(held.fs, ROOT, b"other")
    there, out = {"parent": held.top, "name": b"file"}, {"parent2": ROOT, "name2": b"out"}
    operation: dict[str, Any] = {
        "link out": {"link": pb.Link(ino=held.file, parent=ROOT, name=b"out")},
        "rename out": {"rename": pb.Rename(**there, **out)},
        "rename in": {"rename": pb.Rename(parent=ROOT, name=b"other", parent2=held.top, name2=b"in")},
        "exchange": {"rename": pb.Rename(**there, parent2=ROOT, name2=b"other", flags=2)},
        "whiteout": {"rename": pb.Rename(**there, parent2=held.top, name2=b"moved", flags=4)},
        "copy in": {"copy_range": pb.CopyRange(ino=other, ino2=held.file, length=1)},
        "clone": {"clone": pb.Clone(ino=other, parent=held.top, name=b"copy", cred=pb.Cred())},
    }[what]
    asking = asyncio.ensure_future(held.change(**operation))
    await asyncio.wait([asking], timeout=0.1)  # a clone is made by tasks that this service does not run
    asking.cancel()
    kept = {held.top} if what in ("link out", "copy in") else set()
    assert held.meta.router.state.inodes == kept
    assert len(held.meta.leader.leases) == len(kept)


async def test_a_rename_to_another_directory_asks_for_that_one(held: Held) -> None:
    await held.change(rename=pb.Rename(parent=held.top, name=b"file", parent2=ROOT, name2=b"out"))
    assert held.meta.router.state.inodes == {ROOT, held.top, held.file}


async def test_what_is_made_after_a_return_is_seen_by_the_service_first(held: Held) -> None:
    held.meta.holding = True
    await held.change(create=pb.Create(parent=held.top, name=b"late", mode=0o644))
    held.meta.router.held.recall(held.top)
    assert len(held.meta.leader.leases) == 1  # something is not answered yet
    looking = asyncio.ensure_future(held.read(lookup=pb.Lookup(parent=held.top, name=b"late")))
    await asyncio.sleep(0)
    assert "lookup" not in held.meta.counts
    held.meta.holding = False
    held.meta.deliver()
    assert (await looking).attr
    assert not len(held.meta.leader.leases)


async def test_a_report_keeps_the_directory(held: Held) -> None:
    held.meta.router.held.recall(0)
    assert len(held.meta.router.state.directories) == 1


# --- what waits -------------------------------------------------------------------------------------------------------------


async def test_a_refusal_by_the_service_is_logged_and_reported_once_by_fsync(held: Held) -> None:
    held.meta.failures["mkdir"] = 5
    with capture_logs() as logs:
        await held.change(mkdir=pb.MkDir(parent=held.top, name=b"lost", mode=0o755))
        with pytest.raises(FsError, match="EIO"):
            await held.written()
        await held.written()
    assert held.top not in held.meta.router.state.inodes
    assert [(one["log_level"], one["path"]) for one in logs] == [("warning", "top/lost")]
    assert held.meta.router.journal.losses.replays == 1


async def test_the_fsync_of_another_program_does_not_hide_a_loss(held: Held) -> None:
    held.meta.failures["mkdir"] = errno.EIO
    await held.change(mkdir=pb.MkDir(parent=held.top, name=b"lost", mode=0o755))
    for ino in (held.file, held.top, ROOT):
        with pytest.raises(FsError, match="EIO"):
            await answer(held.meta.settled(ino))
        assert held.meta.settled(ino) is None


async def test_the_end_of_the_mount_reports_a_loss(held: Held) -> None:
    held.meta.failures["mkdir"] = errno.EIO
    await held.change(mkdir=pb.MkDir(parent=held.top, name=b"lost", mode=0o755))
    await held.fs.close()
    assert held.fs.has_lost


async def is_answered(call: Any) -> bool:
    """Whether a caller goes on without an answer of the service, which is silent."""
    done, _ = await asyncio.wait([asyncio.ensure_future(call)], timeout=0.05)
    return bool(done)


async def test_callers_wait_when_too_much_is_not_answered(held: Held, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(journal, "CHANGES_MAX", 4)
    held.meta.holding = True
    makes = [held.change(create=pb.Create(parent=held.top, name=b"%d" % n, mode=0o644)) for n in range(4)]
    assert [await is_answered(one) for one in makes] == [True, True, True, False]
    held.meta.deliver()
    assert await is_answered(held.change(create=pb.Create(parent=held.top, name=b"x", mode=0o644)))


@pytest.mark.parametrize("call", ["fsync", "fsyncdir", "close"])
async def test_it_waits_until_everything_is_durable(held: Held, call: str) -> None:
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


@pytest.mark.parametrize("what", ["truncate", "zero", "punch", "copy"])
async def test_a_change_of_contents_is_read_at_once_through_an_open_file(held: Held, what: str) -> None:
    """Versions do not grow under a lease, so they do not tell what was read before."""
    fs, caller = held.fs, USER._replace(uid=0)
    attr, opened = await fs.io.create(held.top, b"data", 0o644, 0, os.O_RDWR, caller)
    _, source = await fs.io.create(held.top, b"source", 0o644, 0, os.O_RDWR, caller)
    fs_source = Attr((await held.read(lookup=pb.Lookup(parent=held.top, name=b"source"))).attr).ino
    for ino, fh, text in ((attr.ino, opened.fh, b"old bytes"), (fs_source, source.fh, b"new bytes")):
        await write(fs, ino, fh, 0, text)
        await answer(fs.fsync(ino, fh, False))
        assert await read(fs, ino, fh) == text
    if what == "truncate":
        for size in (0, 9):
            await answer(fs.attributes.setattr(attr.ino, AttrChanges(8, 0, 0, 0, size, 0, 0, 0), opened.fh, caller))
    elif what == "copy":
        assert await fs.io.copy_range(fs_source, source.fh, 0, attr.ino, opened.fh, 0, 9, caller) == 9
    else:
        await fs.io.fallocate(attr.ino, opened.fh, 0, 9, 0x10 if what == "zero" else 3, caller)
    assert await read(fs, attr.ino, opened.fh) == (b"new bytes" if what == "copy" else bytes(9))
    assert len(held.meta.router.state.directories)


async def test_a_lock_does_not_bring_back_older_attributes(held: Held) -> None:
    """The service may not have the file's newest changes. What counts are the attributes here, with their version."""
    await held.change(setattr=pb.SetAttr(ino=held.file, valid=8, size=10))
    locked = await held.change(set_lock=pb.SetLock(ino=held.file, owner=1, type=1, last=9))
    known = await held.meta.read(pb.Request(getattr=pb.GetAttr(ino=held.file)))
    assert bytes(locked.attr) in (b"", bytes(known.attr))
