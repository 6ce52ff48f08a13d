"""The operations in the example backup. Add a step for each new operation, and for each new way in which one writes."""

from __future__ import annotations

import errno
import fcntl
import io
import json

from keelfs.core import chain, codec, keys, machine, quarantine, reads, receipts, volumes
from keelfs.core import entry as ops
from keelfs.core.access import grant
from keelfs.core.cluster import catalog, formats, mirror
from keelfs.core.data import extents
from keelfs.core.inode import inode_flags
from keelfs.core.lifecycle import clock, due, rules
from keelfs.core.lifecycle.uses import DAY_NS
from keelfs.core.model import ClonePiece, Limits
from keelfs.core.ops import compact_chunk, expire, sweep
from keelfs.core.ops.leave_volume import Leave
from keelfs.core.ops.receive_volume import Receive
from keelfs.core.space import doubts
from keelfs.core.write_buffer import RecordingBuffer
from keelfs.metaserver.admin import dumps
from keelfs.metaserver.replica import log_format, tree_dump
from keelfs.protos import dump_frames, dump_pb2
from tests.formats.recorder import Recorder, Session
from tests.kit import acl_text

ARCHIVE_ID = "0123456789abcdef"
RECOVERY_KEY = bytes(range(32))
LIMITS = Limits(9 << 30, 9000, 8 << 30, 8000, 3600, 7 << 30, 7000)


def record_stable(log: Recorder) -> None:
    _mirror_and_promote(log)
    _administer(log)
    mount = Session(log, reads.volume_by_name(log.state, "main").id)
    for steps in (
        _quotas,
        _names,
        _attributes,
        _data,
        _journal,
        _locks,
        _receipts,
        _lost,
        _clones,
        _snapshots,
        _removals,
        _load,
        _guarded_trash,
    ):
        steps(log, mount)
    _refusals(Session(log, mount.volume))
    _plant_rare_records(log, mount)


def record_experimental(log: Recorder) -> None:
    """Log the operations that later releases need not replay. Only these may follow the stable ones."""
    mount = Session(log, log.serve(_new_volume("experimental")).first)
    slice_id = mount.write(file := mount.create(b"cold"), 5000)
    log.serve(ops.ChangeClasses(mount.volume, "GLACIER_IR", (slice_id,), (5000,), (keys.chunk(file, 0),)))
    log.serve(ops.ChangeClasses(mount.volume, "GLACIER_IR", (), (), (), (slice_id,), ("GLACIER_IR",)))
    log.serve(ops.LeaveVolume(mount.volume, Leave.BEGIN, 2))
    log.serve(ops.RaiseNumbers(tuple(counter + 1000 for counter in volumes.counters(log.state)), 1 << 40))
    volume, move = 900, ("arriving", 2, 0, 7)
    log.serve(ops.ReceiveVolume(volume, Receive.BEGIN, *move))
    log.serve(ops.ReceiveVolume(volume, Receive.KEYS, *move, 0, (keys.symlink(900),), (b"target",)))
    while log.serve(ops.ReceiveVolume(volume, Receive.DISCARD, *move)).count:
        pass


def _new_volume(name: str) -> ops.Op:
    settings = {"store": "s3://data", "uuid": name.encode().hex().ljust(32, "0"), "trash_days": 1}
    return ops.CreateVolume(name, json.dumps(settings), 1001, 2001, 0o777)


def _entry_of_source(log: Recorder, index: int, op: ops.Op) -> tuple[bytes, ops.Entry]:
    payload = log_format.encode_payload(log.now_ns + 10**9, [(ops.Item(0, 0, 0, op), None)], machine.volume_of(log.state, op))
    return payload, log_format.decode_entry(index, payload)


def _mirror_and_promote(log: Recorder) -> None:
    log.begin(keys.MIRROR, mirror.encode(mirror.Mirror(10, chain.NO_DIGEST, log.now_ns, "paris", "paris:7421")))
    log.serve(ops.RaiseFormat(formats.NEWEST))
    payload, entry = _entry_of_source(log, 12, _new_volume("main"))
    machine.apply(source := RecordingBuffer(log.state), entry)
    digest = chain.fold(chain.NO_DIGEST, 12, source.writes)
    log.serve(ops.MirrorRecord(10, digest, payload, entry))
    log.serve(ops.MirrorSource("paris", "paris:8421"))
    log.serve(ops.MirrorStore("s3://copy"))
    log.serve(ops.MirrorStore("s3://copy", 12, log.now_ns))
    log.serve(ops.TurnMirror("rome", "rome:7421", digest, *_entry_of_source(log, 20, ops.EndMirror("rome", "", 12, digest))))
    log.serve(ops.EndMirror("oslo", "", 20, digest, "s3://copy", True))
    log.serve(ops.Fence(5, "rome", "rome:7421", 9, digest, "rome:7420"))
    log.serve(ops.EndMirror("oslo"))
    log.serve(ops.NoteMirror("rome", "rome:7421", 9, log.now_ns, "n1", "south"))
    log.serve(ops.ForgetMirror("rome"))


def _administer(log: Recorder) -> None:
    log.serve(
        ops.AddGrant(grant.encode(grant.Grant("alice", grant.Role.MOUNT, "main", b"home", users=(1001,), groups=(2001,))))
    )
    log.serve(ops.AddGrant(grant.encode(grant.Grant("alice", grant.Role.OPERATOR))))
    log.serve(ops.RevokeGrant("alice", "operator"))
    awaited, bound = (
        grant.encode_bound(grant.Grant("bob", grant.Role.MOUNT, "main", b"team", binding=text, since_ns=1_700_000_000 * 10**9))
        for text in ("awaited", "9.17")
    )
    log.serve(ops.AddGrant(awaited))
    log.serve(ops.AddGrant(bound, awaited))
    log.serve(ops.RevokeToken("alice/" + "0123456789abcdef" * 2, 1_700_090_000, 1_700_000_000))
    log.serve(ops.SetBackups(ARCHIVE_ID, "s3://backups", RECOVERY_KEY, 1_700_000_000))
    log.serve(ops.NoteRehearsal(ARCHIVE_ID, "an error", "a warning", 2))
    log.serve(ops.NoteRehearsal(ARCHIVE_ID, "an error", "a warning", 2, 1_700_000_000 * 10**9))
    log.serve(ops.NoteLag("cluster", 1_700_000_000 * 10**9, has_state=True))
    log.serve(ops.ReleaseDeletions(1))
    log.serve(ops.SkipNumbers(1000, True))
    log.serve(ops.JoinCatalog(1, volumes.counters(log.state)))
    log.serve(ops.SetGroup(2, ("n1", "n2"), "founder", False))
    log.serve(ops.SetPlace("elsewhere", 2, 0, catalog.PlaceAction.RESERVE))


def _quotas(log: Recorder, mount: Session) -> None:
    log.serve(ops.SetVolume(mount.volume, json.dumps({"capacity_bytes": 1 << 40, "capacity_inodes": 10**6})))
    for kind, number in ((ops.QUOTA_DIRECTORY, mount.mkdir(b"limited")), (ops.QUOTA_USER, 1001), (ops.QUOTA_GROUP, 2001)):
        log.serve(ops.SetQuota(mount.volume, kind, number, LIMITS))
    full = mount.mkdir(b"overdrawn")
    log.serve(ops.SetQuota(mount.volume, ops.QUOTA_DIRECTORY, full, Limits(4096)))
    mount.write(mount.create(b"accepted", full), 9000, accepted=True)


def _names(log: Recorder, mount: Session) -> None:
    top = mount.mkdir(b"names")
    file = mount.create(b"not \xff UTF-8", below := mount.mkdir(b"below", top), 5000)
    mount.send(mknod={"parent": top, "name": b"device", "mode": 0o020644, "rdev": 259})
    mount.send(symlink={"parent": top, "name": b"symlink", "target": b"../target"})
    mount.send(link={"ino": file, "parent": top, "name": b"link"})
    mount.create(b"replaced", below)
    mount.send(rename={"parent": top, "name": b"device", "parent2": below, "name2": b"replaced"})
    mount.send(rename={"parent": top, "name": b"below", "parent2": mount.root, "name2": b"moved"})
    mount.send(rename={"parent": top, "name": b"link", "parent2": top, "name2": b"symlink", "flags": ops.RENAME_EXCHANGE})
    mount.send(symlink={"parent": top, "name": b"relinked", "target": b"../other"})
    mount.send(rename={"parent": top, "name": b"relinked", "parent2": top, "name2": b"link", "flags": ops.RENAME_WHITEOUT})
    log.serve(ops.SetJunction(top, b"junction", "elsewhere"))


def _attributes(log: Recorder, mount: Session) -> None:
    top, valid = mount.mkdir(b"attributes"), ops.SetAttrValid
    acl = acl_text.to_bytes("u::rwx,u:1001:rwx,g::r-x,g:2002:r--,m::rwx,o::---")
    for name in (b"user.kept", b"user.removed", acl_text.ACCESS.encode(), acl_text.DEFAULT.encode()):
        mount.send(setxattr={"ino": top, "name": name, "value": acl})
    mount.send(removexattr={"ino": top, "name": b"user.removed"})
    mount.send(create_snapshot={"ino": mount.mkdir(b"barred", top), "name": b"behind an ACL", "path": b"/attributes/barred"})
    file = mount.create(b"inherits", top)
    mount.send(setattr={"ino": file, "valid": valid.MODE | valid.UID | valid.GID, "mode": 0o640, "uid": 1002, "gid": 2002})
    mount.send(setattr={"ino": file, "valid": valid.ATIME | valid.MTIME, "atime_ns": 5, "mtime_s": 1 << 35, "mtime_ns": 6})
    mount.send(set_flags={"ino": file, "flags": inode_flags.NODUMP})
    for _ in range(2):
        log.now_ns += 2 * DAY_NS
        mount.send(note_reads={"inodes": [file], "atime_ns": log.wall_ns, "used": [file]})


def _data(log: Recorder, mount: Session) -> None:
    file, copy = mount.create(b"data", size=9000), mount.create(b"copy")
    overwrite = mount.write(file, 5000, 2000)
    inline = {"slice": mount.new_slice(), "size": 6, "len": 6, "data": b"inline"}
    mount.send(commit_slices={"ino": file, "slices": [inline], "append": True})
    digest = compact_chunk.digest(extents.within(log.state.get(keys.chunk(file, 0)), 0, 9000))
    mount.send(compact_chunk={"ino": file, "slice": mount.new_slice(), "pos": [0], "len": [9000], "digest": digest})
    mount.send(finish_deletes={"slices": [overwrite]})
    mount.send(copy_range={"ino": file, "offset": 100, "ino2": copy, "offset2": 70 << 20, "length": 8903})
    mount.send(fallocate={"ino": file, "offset": 1 << 20, "length": 200 << 20})
    mount.send(fallocate={"ino": file, "mode": 3, "offset": 1000, "length": 500})
    mount.send(setattr={"ino": file, "valid": ops.SetAttrValid.SIZE, "size": 150 << 20})


def _journal(log: Recorder, mount: Session) -> None:
    """Log what a leaseholder sends: changes with their own inode numbers and times, a pack, and a late write."""
    top, pack = mount.send(allocate_ids={"kind": ops.INODE_IDS, "count": 10}).first, mount.new_slice()
    mount.send(mkdir={"parent": mount.root, "name": b"leased", "mode": 0o755, "ino": top, "claims": True})
    log.serve(ops.SetClaims(mount.id, (mount.root,), (top,)))

    def packed(index: int) -> dict[str, object]:
        data = {"slice": pack, "size": 20_000, "off": 5000 * index, "len": 5000, "joins": index > 0}
        times = {"atime_ns": log.wall_ns - 3, "mtime_ns": log.wall_ns - 2, "ctime_ns": log.wall_ns - 1}
        file = {"parent": top, "name": b"%d" % index, "mode": 0o644, "ino": top + 1 + index, "uid": 1001, "data": data}
        return {"create_file": file | times, "at_ns": log.wall_ns}

    mount.send(**packed(0))
    mount.send(run={"steps": [packed(1), packed(2)]}, at_ns=log.wall_ns, after=mount.seq)
    mount.send(mkdir={"parent": top, "name": b"batched", "ino": top + 4}, at_ns=log.wall_ns, first_change=7, last_change=7)
    mount.log_held(9, mkdir={"parent": top, "name": b"held", "ino": top + 5}, after=7)
    mount.write(top + 1, 5000, at_ns=log.wall_ns, late=True)
    copies = [{"slice": pack, "off": 5000, "len": 5000}]
    mount.send(repack={"slice": mount.new_slice(), "size": 5000, "copies": copies, "inodes": [top + 2], "chunks": [0]})


def _locks(log: Recorder, mount: Session) -> None:
    other, index = Session(log, mount.volume), mount.create(b"db-shm")
    lock = {"ino": mount.create(b"locked"), "owner": 7, "type": fcntl.F_WRLCK, "first": 10, "last": 999, "pid": 42}
    for owner in (7, 8):  # the second is granted because the first is of the same session
        mount.send(set_lock=lock | {"ino": index, "owner": owner, "type": fcntl.F_RDLCK, "one_mount": True})
    other.send(set_lock=lock)
    other.send(set_lock=lock | {"type": fcntl.F_UNLCK, "first": 100, "last": 199})
    mount.send(set_lock=lock | {"wait": True, "first": 500, "last": 600})
    mount.send(cancel_lock={"seq": mount.seq})
    mount.send(set_lock=lock | {"wait": True})
    log.serve(ops.NoteSession(other.id, 58_000, 3000))
    log.serve(ops.CloseSession(other.id, True, True))
    log.serve(ops.CloseSession(other.id, False))


def _receipts(log: Recorder, mount: Session) -> None:
    portal = Session(log, mount.volume, "alice/portal", stateless=True)
    portal.send(mkdir={"parent": portal.root, "name": b"once", "mode": 0o755}, ticket=receipts.ticket(b"1", b"mkdir"))
    portal.send(settle={"ticket": receipts.ticket(b"2", b"rmdir"), "errno": errno.ENOENT, "detail": "a reason"})
    for _ in range(2):
        log.now_ns += receipts.GENERATION_NS
        log.serve(ops.ExpireReceipts(mount.volume, 100))


def _lost(log: Recorder, mount: Session) -> None:
    tops = tuple(mount.mkdir(name) for name in (b"incomplete", b"complete"))
    for session, top in zip((1001, 1002), tops, strict=True):
        log.serve(ops.NoteLostChanges(mount.volume, session, "laptop", (top,)))
    rename = {"parent": mount.root, "name": b"incomplete", "parent2": mount.root, "name2": b"published"}
    mount.send(errno.EIO, ops.Incomplete(tops[:1], "a reason"), rename=rename)
    log.serve(ops.TrimLostChanges(mount.volume, 1002, True))


def _clones(log: Recorder, mount: Session) -> None:
    file = reads.getattr(log.state, mount.create(b"original", size=5000))
    piece = ClonePiece(0, inode=file, xattrs=((b"user.a", b"b"),), chunks=((0, log.state.get(keys.chunk(file.ino, 0))),))
    log.serve(ops.GrowClone(mount.id, mount.seq + 1, mount.volume, 1, 0, (piece,)))
    mount.send(clone={"ino": file.ino, "parent": mount.root, "name": b"clone", "losses": "a warning"})
    log.serve(ops.GrowClone(mount.id, mount.seq + 1, mount.volume, 1, 0, (piece,)))
    log.serve(ops.DropClone(mount.id, mount.seq + 1))


def _snapshots(log: Recorder, mount: Session) -> None:
    file = mount.create(b"file", top := mount.mkdir(b"snapshots"), 5000)
    mount.send(schedule_snapshots={"ino": top, "hourly": 1, "daily": 2, "weekly": 3})
    numbers = []
    for name in (b"held", b"deleted"):
        mount.create(name, top)
        numbers.append(mount.send(create_snapshot={"ino": top, "name": name, "path": b"/snapshots"}).first)
        mount.write(file, 5000)
        mount.send(unlink={"parent": top, "name": name})
    mount.send(hold_snapshot={"number": numbers[0], "hold": "job"})
    mount.send(delete_snapshot={"number": numbers[1]})


def _removals(log: Recorder, mount: Session) -> None:
    top = mount.mkdir(b"removals")
    mount.mkdir(b"empty", top)
    mount.send(rmdir={"parent": top, "name": b"empty"})
    log.serve(ops.Reap((mount.send(tmpfile={"parent": top, "mode": 0o600}).inode.ino,), 100))
    for is_permanent in (False, True):
        still_open = mount.create(b"file", mount.mkdir(b"tree", top), 5000)
        log.serve(ops.RemoveTree(top, b"tree", is_permanent, ops.ROOT))
    mount.create(b"old", top, 5000)
    policy = rules.parse("remove unused=30d")
    log.serve(ops.SetPolicy(top, policy.text))
    log.now_ns += 40 * DAY_NS
    cutoffs = clock.cutoffs(log.state, mount.volume, log.now_ns, log.wall_ns)
    (old,) = filter(None, due.due(log.state, reads.getattr(log.state, top), policy, cutoffs, ()))
    log.serve(expire.proposal(policy, old))
    while sweep.has_work(log.state, mount.volume, log.now_ns):
        log.serve(ops.Sweep(mount.volume, 5, (still_open,), 1 << 43))


def _load(log: Recorder, mount: Session) -> None:
    volume, root = reads.volume(log.state, mount.volume), reads.getattr(log.state, mount.root)
    dump_header = tree_dump.header(log.state, volume, root, path=b"", index=1, cluster_id="oslo", dump="dump")
    header, *batches, end = dump_frames.frames(io.BytesIO(b"".join(tree_dump.file_of(log.state, dump_header, root))).read)
    copy = log.serve(dumps.begin_load_op("loaded", header.message)).first
    for number, batch in enumerate(batches):
        log.serve(log_format.load_nodes(copy, number, batch.message))
    log.serve(ops.FinishLoad(copy, len(batches), dump_pb2.End.FromString(end.message).nodes))
    while log.serve(ops.DestroyVolume(copy, 20)).count:
        pass


def _guarded_trash(log: Recorder, mount: Session) -> None:
    """Root removes a user's file that is open, from a directory that admits one group and bars another."""
    file = mount.create(b"file", top := mount.mkdir(b"guarded"), 5000)
    acl = acl_text.to_bytes("u::rwx,g::r-x,g:2002:r-x,g:2003:---,m::r-x,o::r-x")
    mount.send(setxattr={"ino": top, "name": acl_text.ACCESS.encode(), "value": acl})
    mount.send(unlink={"parent": top, "name": b"file"})
    log.serve(ops.CountRemoved(file, True))


def _refusals(mount: Session) -> None:
    file = mount.create(b"file", top := mount.mkdir(b"refusals"))
    mount.send(errno.EEXIST, mkdir={"parent": top, "name": b"file"})
    mount.send(errno.ENOENT, unlink={"parent": top, "name": b"missing"})
    mount.send(errno.ENOTDIR, rmdir={"parent": top, "name": b"file"})
    mount.send(errno.EISDIR, unlink={"parent": mount.root, "name": b"refusals"})
    mount.send(errno.ENOTEMPTY, rmdir={"parent": mount.root, "name": b"refusals"})
    mount.send(errno.EPERM, setattr={"ino": file, "valid": ops.SetAttrValid.MODE, "cred": {"uid": 1002}})
    mount.send(errno.ECANCELED, mkdir={"parent": top, "name": b"dependent"}, at_ns=1, after=mount.seq)


def _plant_rare_records(log: Recorder, mount: Session) -> None:
    top = reads.getattr(log.state, mount.mkdir(b"long cookies"))
    log.plant(keys.inode(top.ino), codec.encode_inode(top._replace(next_cookie=1 << 33)))
    file = mount.create(b"file", top.ino)
    mount.send(link={"ino": file, "parent": mount.root, "name": b"link"})
    log.plant(keys.backlog(file), codec.encode_backlog(mount.root, again=False))
    log.serve(ops.Recharge(file))
    log.plant(keys.backlog(file), codec.encode_backlog(mount.root, again=True))
    log.plant(keys.awaited(file, top.ino), codec.MARK)
    log.plant(keys.doubt(top.ino), doubts.encode(doubts.Doubt(1, True)))
    log.plant(keys.UNCOUNTED, codec.encode_counter(file))
    log.serve(ops.CountRemoved(mount.send(tmpfile={"parent": top.ino, "mode": 0o600}).inode.ino, True))
    log.serve(ops.NoteTenant(top.ino))
    log.plant(keys.UNRECORDED, codec.encode_counter(file))
    log.serve(ops.RecordWays())
    log.plant(keys.UNRECORDED, codec.encode_counter(file))
    damaged = log.serve(_new_volume("damaged")).first
    log.plant(keys.quarantine(damaged), quarantine.encode(quarantine.Quarantine(77, log.wall_ns, "unlink")))
