"""A directory with one inode of each kind, and valid requests for every operation of the protocol."""

from __future__ import annotations

import os
from typing import Any, NamedTuple

from keelfs.core import codec, keys
from keelfs.core.entry import RENAME_EXCHANGE, SetAttrValid
from keelfs.core.model import NO_TIMERS
from keelfs.protos import meta_pb2 as pb
from tests.kit.servers.granted import Site
from tests.kit.servers.stream_peer import Peer, ino_of

SECRET = b"secret"
ROOT = pb.Cred()


class Sample(NamedTuple):
    """The directory, and the inodes of its entries "file", "link" and "dir"."""

    top: int
    file: int
    link: int
    dir: int


MISSING = Sample(*range(1 << 40, (1 << 40) + 4))


async def mkdir(peer: Peer, name: bytes, parent: int = 0, mode: int = 0o777) -> int:
    return ino_of(await peer.change(mkdir=pb.MkDir(parent=parent or peer.root, name=name, mode=mode)))


def write(ino: int, slice_id: int, data: bytes, pos: int = 0, **fields: Any) -> pb.CommitSlices:
    return pb.CommitSlices(
        ino=ino, slices=[pb.NewSlice(pos=pos, slice=slice_id, size=len(data), len=len(data), data=data)], **fields
    )


async def sample(peer: Peer, name: bytes, parent: int = 0) -> Sample:
    """Create a sample directory. It belongs to root, and every user may read and write it."""
    top = await mkdir(peer, name, parent)
    file = ino_of(await peer.change(mknod=pb.MkNod(parent=top, name=b"file", mode=0o100666)))
    slice_id = (await peer.change(allocate_ids=pb.AllocateIds(kind=2, count=1))).first_id
    ino_of(await peer.change(commit_slices=write(file, slice_id, SECRET)))
    ino_of(await peer.change(setxattr=pb.SetXattr(ino=file, name=b"user.a", value=SECRET)))
    link = ino_of(await peer.change(symlink=pb.SymLink(parent=top, name=b"link", target=SECRET)))
    return Sample(top, file, link, await mkdir(peer, b"dir", top))


def requests_about(target: Sample, own: Sample, slice_id: int) -> dict[str, Any]:
    """Return requests that use inodes of `target`, keyed by a description.

    `own` supplies the other side of links, renames and copies. `slice_id` is an unused slice of the session.
    """
    top, file, link, subdirectory = target
    return {
        "look up a name": pb.Lookup(parent=top, name=b"file"),
        "look up a missing name": pb.Lookup(parent=top, name=b"none"),
        "look up and hold": pb.Lookup(parent=top, name=b"file", hold=True),
        "look up .": pb.Lookup(parent=top, name=b"."),
        "look up ..": pb.Lookup(parent=subdirectory, name=b".."),
        "look up in a file": pb.Lookup(parent=file, name=b"x"),
        "look up a long name": pb.Lookup(parent=top, name=b"x" * 300),
        "resolve a path": pb.ResolvePath(start=top, path=b"file"),
        "stat": pb.GetAttr(ino=file),
        "access": pb.Access(ino=file, mask=1),
        "read a link": pb.ReadLink(ino=link),
        "list": pb.ReadDir(ino=top, attrs=True),
        "list a file": pb.ReadDir(ino=file),
        "open": pb.Open(ino=file, want_slices=True),
        "open a link": pb.Open(ino=link),
        "read": pb.ReadSlices(ino=file, chunks=1, owners=True),
        "read a directory": pb.ReadSlices(ino=top, chunks=1),
        "get URLs": pb.FileUrls(ino=file, slice=1),
        "read through the server": pb.ReadBlock(ino=file, slice=1, length=1),
        "check blocks": pb.CheckBlocks(ino=file, slice=1),
        "get digests": pb.ReadDigests(ino=file, slice=1),
        "get an xattr": pb.GetXattr(ino=file, name=b"user.a"),
        "get a quota": pb.GetXattr(ino=top, name=b"keel.quota"),
        "get a tree's size": pb.GetXattr(ino=top, name=b"keel.rsize"),
        "list xattrs": pb.ListXattr(ino=file),
        "list snapshots": pb.ListSnapshots(ino=top),
        "measure a snapshot": pb.MeasureSnapshot(ino=top, number=1),
        "get a schedule": pb.GetSchedule(ino=top),
        "list changes": pb.ListChanged(ino=top),
        "compare entries": pb.CompareEntries(parent=top, parent2=top, names=[b"."]),
        "statfs": pb.StatFs(ino=top),
        "test a lock": pb.GetLock(ino=file, type=1, last=9),
        "lock": pb.SetLock(ino=file, type=1, last=9),
        "wait for a flock": pb.SetLock(ino=file, kind=1, type=1, last=2**63 - 1, wait=True),
        "unlock": pb.SetLock(ino=file, type=2, last=9),
        "take a lease": pb.AcquireLease(ino=top, entries_max=9),
        "load entries": pb.LoadEntries(ino=top, name=b"file"),
        "leave a rotation": pb.RotateLease(ino=top),
        "reserve quota": pb.ReserveQuota(ino=file, needed=1, wanted=1),
        "open to append": pb.Open(ino=file, flags=os.O_WRONLY | os.O_APPEND),
        "create": pb.Create(parent=top, name=b"new", mode=0o644),
        "create an existing name": pb.Create(parent=top, name=b"file"),
        "create a finished file": pb.CreateFile(parent=top, name=b"new"),
        "run": pb.Run(steps=[{"mkdir": pb.MkDir(parent=top, name=b"new")}]),
        "mkdir": pb.MkDir(parent=top, name=b"new"),
        "mknod": pb.MkNod(parent=top, name=b"new", mode=0o010644),
        "symlink": pb.SymLink(parent=top, name=b"new", target=b"t"),
        "O_TMPFILE": pb.TmpFile(parent=top, mode=0o644),
        "link from there": pb.Link(ino=file, parent=own.top, name=b"new"),
        "link to there": pb.Link(ino=own.file, parent=top, name=b"new"),
        "clone a file from there": pb.Clone(ino=file, parent=own.top, name=b"new", cred=ROOT),
        "clone a tree from there": pb.Clone(ino=top, parent=own.top, name=b"new", cred=ROOT),
        "clone to there": pb.Clone(ino=own.file, parent=top, name=b"new", cred=ROOT),
        "append": write(file, slice_id, b"bad", append=True),
        "write at the end": write(file, slice_id, b"bad", len(SECRET)),
        "touch": pb.SetAttr(ino=file, valid=SetAttrValid.ATIME_NOW | SetAttrValid.MTIME_NOW),
        "open to overwrite": pb.Open(ino=file, flags=os.O_RDWR),
        "overwrite": write(file, slice_id, b"bad", len(SECRET) - 1),
        "commit a hole": pb.CommitSlices(ino=file, slices=[pb.NewSlice(len=3)]),
        "unlink": pb.Unlink(parent=top, name=b"file"),
        "rmdir": pb.RmDir(parent=top, name=b"dir"),
        "rename from there": pb.Rename(parent=top, name=b"file", parent2=own.top, name2=b"new"),
        "rename to there": pb.Rename(parent=own.top, name=b"file", parent2=top, name2=b"file"),
        "exchange": pb.Rename(parent=own.top, name=b"dir", parent2=top, name2=b"dir", flags=RENAME_EXCHANGE),
        "chmod": pb.SetAttr(ino=file, valid=SetAttrValid.MODE, mode=0o777),
        "truncate": pb.SetAttr(ino=file, valid=SetAttrValid.SIZE),
        "chattr": pb.SetFlags(ino=file, flags=0x10),
        "set an xattr": pb.SetXattr(ino=file, name=b"user.a", value=b"bad"),
        "remove an xattr": pb.RemoveXattr(ino=file, name=b"user.a"),
        "punch a hole": pb.Fallocate(ino=file, mode=3, length=4096),
        "copy_file_range from there": pb.CopyRange(ino=file, ino2=own.file, length=3),
        "copy_file_range to there": pb.CopyRange(ino=own.file, ino2=file, length=3),
        "compact": pb.CompactChunk(ino=file, slice=slice_id, pos=[0], len=[3], digest=bytes(32)),
        "check a copy": pb.CheckCopy(ino=file, slice=slice_id, pos=[0], len=[3], digest=bytes(32)),
        "create a snapshot": pb.CreateSnapshot(ino=top, name=b"new"),
        "schedule snapshots": pb.ScheduleSnapshots(ino=top, hourly=1),
        "repack": pb.Repack(slice=slice_id, size=3, copies=[pb.CopiedRange(slice=1, len=3)], inodes=[file], chunks=[0]),
    }


def other_requests(target: Sample) -> dict[str, Any]:
    """Return requests for the operations that name no inode, or that skip the inodes that they are not allowed to use."""
    return {
        "confirm": pb.Confirm(),
        "log held changes": pb.LogHeld(),
        "admin_call": pb.AdminCall(),
        "await": pb.AwaitAcknowledged(seq=1),
        "ask for a lock": pb.LockWait(seq=1),
        "cancel a lock": pb.CancelLock(seq=1),
        "settle": pb.Settle(ticket=bytes(32), errno=1),
        "ask for a clone": pb.CloneProgress(seq=1),
        "list the trash": pb.ListRemoved(),
        "reserve headroom": pb.ReserveHeadroom(owners=[1]),
        "return quota": pb.ReturnQuota(pool=1),
        "allocate numbers": pb.AllocateIds(kind=1, count=1),
        "join a cache group": pb.JoinGroup(name="g", member=pb.GroupMember(key=bytes(32), host="::1", port=1)),
        "report the store's owner": pb.StoreOwner(),
        "probe the store": pb.ProbeStore(writing=True),
        "judge marks": pb.JudgeMarks(),
        "offer a mark": pb.OfferMark(),
        "get URLs to upload": pb.SliceUrls(slice=1, size=1),
        "note reads": pb.NoteReads(inodes=[target.file], atime_ns=1 << 62, used=[target.file]),
        "take deletes": pb.TakeDeletes(limit=9),
        "delete a snapshot": pb.DeleteSnapshot(number=1),
        "hold a snapshot": pb.HoldSnapshot(number=1, hold="job"),
        "finish deletes": pb.FinishDeletes(slices=[1]),
    }


def state(site: Site) -> dict[bytes, bytes]:
    """All of the state, except for the time, the positions, the timers of sessions and the results of requests."""
    pairs = {
        key: value for key, value in site.server.store.full_scan() if key[:1] not in (keys.META, keys.POSITION, keys.RESULT)
    }
    for key, value in site.server.store.scan(keys.SESSION):
        pairs[key] = codec.encode_session(codec.decode_session(0, value, 0)._replace(timers=NO_TIMERS))
    return pairs
