"""A session can reach only its own volume: every operation of the protocol is tried with inodes of another one."""

from __future__ import annotations

import errno
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from keelfs.core import volumes
from keelfs.core.snapshots.catalog import slot_of
from keelfs.core.snapshots.namespace import list_of, number_in
from keelfs.protocol import wire
from keelfs.protos import meta_pb2 as pb
from keelfs.protos.framing import PROTOCOL
from keelfs.protos.session_limits import HELD_MAX
from tests.kit.servers.stream_peer import Harness, Peer, ino_of, serving
from tests.kit.waiting import until


class Targets(NamedTuple):
    """Inodes of the other volume, and two of the session's own volume."""

    root: int
    file: int
    link: int
    deleted: int  # a slice in the other volume's delete queue
    own_root: int
    own_file: int
    volume: int
    snapshot: int


ENFORCED = pb.Cred()

#: For every operation, requests that name inodes of the other volume.
FOREIGN: dict[str, Callable[[Targets], list[Any]]] = {
    "lookup": lambda t: [pb.Lookup(parent=t.root, name=b"file", hold=True), pb.Lookup(parent=t.root, name=b"none")],
    "getattr": lambda t: [pb.GetAttr(ino=ino) for ino in (t.file, number_in(slot_of(t.snapshot), t.file), list_of(t.root))],
    "readlink": lambda t: [pb.ReadLink(ino=t.link)],
    "readdir": lambda t: [pb.ReadDir(ino=t.root, attrs=True)],
    "open": lambda t: [pb.Open(ino=t.file, want_slices=True)],
    "read_slices": lambda t: [pb.ReadSlices(ino=t.file, chunks=1)],
    "check_blocks": lambda t: [pb.CheckBlocks(ino=t.file, slice=t.deleted)],
    "file_urls": lambda t: [pb.FileUrls(ino=t.file, slice=t.deleted)],
    "read_digests": lambda t: [pb.ReadDigests(ino=t.file, slice=t.deleted)],
    "read_block": lambda t: [pb.ReadBlock(ino=t.file, slice=t.deleted, length=1)],
    "getxattr": lambda t: [pb.GetXattr(ino=t.file, name=b"user.a"), pb.GetXattr(ino=t.root, name=b"keel.rsize")],
    "listxattr": lambda t: [pb.ListXattr(ino=t.file)],
    "statfs": lambda t: [pb.StatFs(ino=t.root)],
    "access": lambda t: [pb.Access(ino=t.file)],
    "resolve": lambda t: [pb.ResolvePath(start=t.root, path=b"file")],
    "get_lock": lambda t: [pb.GetLock(ino=t.file, type=1, last=9)],
    "reserve_quota": lambda t: [pb.ReserveQuota(ino=t.file, needed=1, wanted=1)],
    "load_entries": lambda t: [pb.LoadEntries(ino=t.root, name=b"file")],
    "rotate_lease": lambda t: [pb.RotateLease(ino=t.root, action=pb.RotateLease.ENQUEUE)],
    "acquire_lease": lambda t: [pb.AcquireLease(ino=t.root, entries_max=9)],
    "create": lambda t: [pb.Create(parent=t.root, name=b"n", mode=0o644), pb.Create(parent=t.root, name=b"file")],
    "create_file": lambda t: [pb.CreateFile(parent=t.root, name=name) for name in (b"n", b"file")],
    "run": lambda t: [pb.Run(steps=[{"unlink": pb.Unlink(parent=t.root, name=name)}]) for name in (b"n", b"file")],
    "mkdir": lambda t: [pb.MkDir(parent=t.root, name=b"n")],
    "mknod": lambda t: [pb.MkNod(parent=t.root, name=b"n", mode=0o010644)],
    "symlink": lambda t: [pb.SymLink(parent=t.root, name=b"n", target=b"t")],
    "link": lambda t: [pb.Link(ino=t.own_file, parent=t.root, name=b"n"), pb.Link(ino=t.file, parent=t.own_root, name=b"n")],
    "unlink": lambda t: [pb.Unlink(parent=t.root, name=b"file")],
    "rmdir": lambda t: [pb.RmDir(parent=t.root, name=b"dir")],
    "rename": lambda t: [
        pb.Rename(parent=t.root, name=b"file", parent2=t.own_root, name2=b"n"),
        pb.Rename(parent=t.own_root, name=b"own", parent2=t.root, name2=b"n"),
        pb.Rename(parent=t.root, name=b"file", parent2=t.root, name2=b"n"),
    ],
    "setattr": lambda t: [pb.SetAttr(ino=ino, valid=1, mode=0o777) for ino in (t.file, list_of(t.root))],
    "commit_slices": lambda t: [pb.CommitSlices(ino=t.file, slices=[pb.NewSlice(size=3, len=3, data=b"bad", slice=1)])],
    "setxattr": lambda t: [pb.SetXattr(ino=t.file, name=b"user.a", value=b"bad")],
    "removexattr": lambda t: [pb.RemoveXattr(ino=t.file, name=b"user.a")],
    "set_lock": lambda t: [pb.SetLock(ino=t.file, type=1, last=9), pb.SetLock(ino=t.file, type=1, last=9, wait=True)],
    "fallocate": lambda t: [pb.Fallocate(ino=t.file, length=4096)],
    "copy_range": lambda t: [
        pb.CopyRange(ino=t.file, ino2=t.own_file, length=3),
        pb.CopyRange(ino=t.own_file, ino2=t.file, length=3),
    ],
    "tmpfile": lambda t: [pb.TmpFile(parent=t.root, mode=0o644)],
    "measure_snapshot": lambda t: [pb.MeasureSnapshot(ino=t.root, number=t.snapshot)],
    "get_schedule": lambda t: [pb.GetSchedule(ino=t.root)],
    "list_snapshots": lambda t: [pb.ListSnapshots(ino=t.root)],
    "compare_entries": lambda t: [pb.CompareEntries(parent=t.root, parent2=t.root, names=[b"."])],
    "list_changed": lambda t: [pb.ListChanged(ino=number_in(slot_of(t.snapshot), t.root))],
    "create_snapshot": lambda t: [pb.CreateSnapshot(ino=t.root, name=b"n")],
    "delete_snapshot": lambda t: [pb.DeleteSnapshot(volume=t.volume, number=t.snapshot)],
    "hold_snapshot": lambda t: [pb.HoldSnapshot(volume=t.volume, number=t.snapshot, hold="job")],
    "schedule_snapshots": lambda t: [pb.ScheduleSnapshots(volume=t.volume, ino=t.root, daily=count) for count in (0, 1)],
    "set_flags": lambda t: [pb.SetFlags(ino=t.file, flags=0x10)],
    "check_copy": lambda t: [pb.CheckCopy(ino=t.file, slice=t.deleted, pos=[0], len=[3], digest=bytes(32))],
    "compact_chunk": lambda t: [pb.CompactChunk(ino=t.file, slice=1, pos=[0], len=[3], digest=bytes(32))],
    "repack": lambda t: [pb.Repack(slice=9, size=3, copies=[pb.CopiedRange(slice=1, len=3)], inodes=[t.file], chunks=[0])],
    "clone": lambda t: [
        pb.Clone(ino=t.root, parent=t.own_root, name=b"n", cred=ENFORCED),
        pb.Clone(ino=t.own_file, parent=t.root, name=b"n", cred=ENFORCED),
    ],
}

#: Operations that are answered without an error, but do nothing and reveal nothing.
HARMLESS: dict[str, Callable[[Targets], list[Any]]] = {
    "take_deletes": lambda t: [pb.TakeDeletes(limit=100)],
    "finish_deletes": lambda t: [pb.FinishDeletes(slices=[t.deleted])],
    "note_reads": lambda t: [pb.NoteReads(inodes=[t.file], atime_ns=1 << 62)],
    "lock_wait": lambda t: [pb.LockWait(seq=1)],
    "clone_progress": lambda t: [pb.CloneProgress(seq=1)],
    "reserve_headroom": lambda t: [pb.ReserveHeadroom(owners=[0])],
    "return_quota": lambda t: [pb.ReturnQuota(pool=1, bytes=1, grants=1)],
    "confirm": lambda t: [pb.Confirm()],
    "log_held": lambda t: [pb.LogHeld()],
    "await_acknowledged": lambda t: [pb.AwaitAcknowledged(seq=1)],
}

#: Operations that name only what the session itself was given.
OWN = {"allocate_ids", "cancel_lock", "slice_urls", "probe_store", "join_group", "report_owner", "list_removed", "admin_call"}
OWN |= {"settle", "judge_marks", "offer_mark"}


def test_every_operation_is_classified_for_the_volume_isolation_tests() -> None:
    all_kinds = {field.name for field in pb.Request.DESCRIPTOR.oneofs_by_name["op"].fields}
    assert FOREIGN.keys() | HARMLESS.keys() | OWN == all_kinds, "say here how a new operation is kept to its session's volume"


def state_of(harness: Harness, volume: int) -> dict[bytes, bytes]:
    store = harness.server.store
    return {key: value for key, value in store.full_scan() if volumes.of_key(store, key, value) == volume}


async def fill(other: Peer, own: Peer) -> Targets:
    file, own_file = ino_of(await other.create(b"file")), ino_of(await own.create(b"own"))
    link = ino_of(await other.change(symlink=pb.SymLink(parent=other.root, name=b"link", target=b"secret")))
    ino_of(await other.change(mkdir=pb.MkDir(parent=other.root, name=b"dir", mode=0o755)))
    assert not (await other.change(setxattr=pb.SetXattr(ino=file, name=b"user.a", value=b"secret"))).errno
    deleted = (await other.change(allocate_ids=pb.AllocateIds(kind=2, count=10))).first_id
    ino = ino_of(await other.create(b"gone"))
    for number in (deleted, deleted + 1):  # the second takes the place of the first
        slices = [pb.NewSlice(slice=number, size=4096, len=4096)]
        assert not (await other.change(commit_slices=pb.CommitSlices(ino=ino, slices=slices))).errno
    snapshot = (await other.change(create_snapshot=pb.CreateSnapshot(ino=other.root, name=b"v1"))).snapshot
    return Targets(other.root, file, link, deleted, own.root, own_file, other.attached.volume_id, snapshot)


@pytest.mark.full
@pytest.mark.parametrize("kind", [*FOREIGN, *HARMLESS])
async def test_an_operation_cannot_read_or_change_another_volume(tmp_path: Path, kind: str) -> None:
    async with serving(tmp_path, delete_delay_s=0.0) as harness:
        number = (await harness.make_volume("other")).id
        peer, other = await harness.peer(), await harness.peer(volume="other")
        targets = await fill(other, peer)
        leader_state = harness.server.leader_state
        assert leader_state is not None
        await other.close()
        await until(lambda: len(leader_state.tables.streams) == 1)  # only `peer` can add watches from now on
        before, watches = state_of(harness, number), leader_state.tables.interest.watches
        assert before
        for message in (FOREIGN | HARMLESS)[kind](targets):
            request = pb.Request(**{kind: message})
            answer = await (peer.change if kind in wire.CHANGES else peer.read)(**{kind: message})
            if kind in FOREIGN:
                assert answer.errno == errno.ENOENT, (request, answer)
            revealed_fields = {field.name for field, _ in answer.ListFields()} - {"id", "errno", "detail", "lock"}
            assert not revealed_fields, answer
        assert state_of(harness, number) == before
        assert leader_state.tables.interest.watches == watches
        assert not any(
            leader_state.tables.open_files.is_open(peer.attached.session, ino)
            for ino in (targets.root, targets.file, targets.link)
        )


@pytest.mark.full
async def test_a_session_holds_open_only_inodes_of_its_volume(tmp_path: Path) -> None:
    async with serving(tmp_path) as harness:
        await harness.make_volume("other")
        peer = await harness.peer()
        targets = await fill(await harness.peer(volume="other"), peer)
        open_inodes = [targets.file, targets.own_file, *range(1 << 40, (1 << 40) + 100_000)]
        resumed_peer = await harness.peer(session=peer.attached.session, secret=peer.attached.secret, open_inodes=open_inodes)
        assert resumed_peer.attached.resumed
        leader_state = harness.server.leader_state
        assert leader_state is not None
        assert leader_state.tables.open_files.is_open(peer.attached.session, targets.own_file)
        assert leader_state.tables.open_files.count_of_session(peer.attached.session) == 1
        stranger = harness.stranger()
        await stranger.send(
            pb.ClientFrame(attach=pb.Attach(volume="vol", protocol=PROTOCOL, open_inodes=range(wire.OPEN_INODES_MAX + 1)))
        )
        assert (await stranger.ending())[1] == "bad-frame"


async def test_a_session_has_a_limited_number_of_open_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("keelfs.metaserver.session.open_files.HELD_MAX", 2)
    async with serving(tmp_path) as harness:
        peer = await harness.peer()
        inodes = [ino_of(await peer.create(b"%d" % n)) for n in range(2)]
        assert (await peer.create(b"3")).errno == errno.ENFILE
        assert (await peer.lookup(b"3")).errno == errno.ENOENT
        retry = await peer.change(seq=2, create=pb.Create(parent=peer.root, name=b"1", mode=0o644))
        assert ino_of(retry) == inodes[1], "what had been done was refused when it was sent again"
        assert not (await peer.read(open=pb.Open(ino=inodes[0]))).errno
        assert (await peer.read(open=pb.Open(ino=peer.root))).errno == errno.ENFILE
        assert (await peer.read(lookup=pb.Lookup(parent=peer.root, name=b".", hold=True))).errno == errno.ENFILE
        await peer.send(pb.ClientFrame(released=[inodes[0]]))
        assert not (await peer.read(open=pb.Open(ino=peer.root))).errno


@pytest.mark.full
async def test_a_session_has_a_limited_number_of_locks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("keelfs.metaserver.session.lock_counts.LOCKED_MAX", 8)
    async with serving(tmp_path) as harness:
        peer = await harness.peer()
        ino = ino_of(await peer.create(b"f"))

        async def lock(position: int, type_: int = 1) -> int:
            return int(
                (
                    await peer.change(set_lock=pb.SetLock(ino=ino, type=type_, first=2 * position, last=2 * position, owner=1))
                ).errno
            )

        assert [await lock(0) for _ in range(40)] == [0] * 40, "the same lock was counted again"
        errnos = [await lock(position) for position in range(20)]
        assert errnos.count(0) in range(8, 13)
        assert set(errnos) == {0, errno.ENOLCK}
        locks_held = errnos.count(0)
        for position in range(locks_held):
            assert await lock(position, 2) == 0

        async def is_free() -> bool:
            return await lock(0) == 0

        await until(is_free)  # the locks are counted again a second after the last count


async def test_concurrent_creates_beyond_the_open_file_limit_still_fit_in_an_attach(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("keelfs.metaserver.session.open_files.HELD_MAX", 2)
    async with serving(tmp_path) as harness:
        peer = await harness.peer()
        creates = [pb.Request(seq=n, create=pb.Create(parent=peer.root, name=b"%d" % n, mode=0o644)) for n in range(1, 9)]
        assert not any(reply.errno for reply in await peer.ask(creates))
        assert harness.server.leader_state.tables.open_files.count_of_session(peer.attached.session) > 2
        assert harness.server.config.in_flight_max <= wire.OPEN_INODES_MAX - HELD_MAX
