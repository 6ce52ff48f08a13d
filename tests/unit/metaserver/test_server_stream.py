"""The session stream: attach, operations, invalidation, exactly once, bad input, restart."""

from __future__ import annotations

import asyncio
import errno

import pytest

from keelfs.protocol import wire
from keelfs.protos import meta_pb2
from keelfs.protos.attr_layout import ATTR
from keelfs.protos.framing import PROTOCOL
from keelfs.protos.meta_pb2 import End
from tests.kit.servers.stream_peer import ino_of, serving
from tests.kit.waiting import let_pass_async, until

pytestmark = pytest.mark.asyncio(loop_scope="session")


# --- attach ---------------------------------------------------------------------------------------------------------


async def test_attach_returns_the_session_the_root_and_the_settings(tmp_path):
    async with serving(tmp_path) as harness:
        peer = await harness.peer()
        attached = peer.attached
        assert attached.session > 0
        assert len(attached.secret) == 32
        assert attached.ttl_ms == 60_000
        assert not attached.resumed
        assert '"block_bytes":4194304' in attached.settings_json
        assert ino_of(await peer.read(getattr=meta_pb2.GetAttr(ino=attached.root))) == attached.root


async def test_attach_to_a_subdirectory_roots_the_session_there(tmp_path):
    async with serving(tmp_path) as harness:
        peer = await harness.peer()
        reply = await peer.change(mkdir=meta_pb2.MkDir(parent=peer.root, name=b"sub", mode=0o755))
        assert (await harness.peer(subdir=b"sub")).root == ino_of(reply)


@pytest.mark.full
@pytest.mark.parametrize(
    ("fields", "code", "reason"),
    [
        ({"volume": "other"}, End.NOT_FOUND, "no-volume"),
        ({"subdir": b"missing"}, End.NOT_FOUND, "no-subdir"),
        ({"subdir": b"file"}, End.INVALID_ARGUMENT, "not-a-directory"),
        ({"protocol": 1}, End.INVALID_ARGUMENT, "protocol"),
        ({"session": 4711, "secret": b"x"}, End.NOT_FOUND, "no-session"),
    ],
)
async def test_an_invalid_attach_is_refused_with_its_reason(tmp_path, fields, code, reason):
    async with serving(tmp_path) as harness:
        first = await harness.peer()
        assert not (await first.create(b"file")).errno
        stranger = harness.stranger()
        attach = meta_pb2.Attach(**({"volume": "vol", "protocol": PROTOCOL} | fields))
        await stranger.send(meta_pb2.ClientFrame(attach=attach))
        ending = await stranger.ending()
        assert ending[:2] == (code, reason)
        assert ending[2]
        assert not (await first.lookup(b"file")).errno


async def test_a_newer_stream_replaces_the_older(tmp_path):
    async with serving(tmp_path) as harness:
        first = await harness.peer()
        second = await harness.peer(session=first.attached.session, secret=first.attached.secret)
        assert second.attached.resumed
        assert (await first.ending())[:2] == (End.ABORTED, "replaced")
        assert not (await second.create(b"f")).errno


@pytest.mark.parametrize(("old", "new", "reason"), [(7, 7, "replaced"), (7, 9, "taken-over")])
async def test_a_replaced_stream_learns_whether_another_process_has_the_session(tmp_path, old, new, reason):
    """The client has not used the first stream, so even the same search may attach again: the first reply may be stuck in
    transit.
    """
    async with serving(tmp_path) as harness:
        first = await harness.peer(process=old, search=1)
        await harness.peer(session=first.attached.session, secret=first.attached.secret, process=new, search=1)
        assert (await first.ending())[:2] == (End.ABORTED, reason)


@pytest.mark.full
@pytest.mark.parametrize(("process", "search", "resumes"), [(7, 1, True), (7, 2, True), (6, 9, True), (7, 2, False)])
async def test_a_stale_attach_does_not_disturb_the_live_session(tmp_path, process, search, resumes):
    """If accepted, a stale resume would close the stream and its open files, and a stale first attach would open a second
    session.
    """
    async with serving(tmp_path) as harness:
        peer = await harness.peer(new_secret=(secret := b"s" * 32), process=7, search=2)
        ino, number = ino_of(await peer.create(b"open")), peer.attached.session
        late = meta_pb2.Attach(session=number, secret=secret) if resumes else meta_pb2.Attach(new_secret=secret)
        late.volume, late.protocol, late.process, late.search = "vol", PROTOCOL, process, search
        stranger, state = harness.stranger(), harness.server.leader_state
        last_contact_s = state.sessions.get(number).last_contact_s = state.sessions.get(number).last_contact_s - 1
        await stranger.send(meta_pb2.ClientFrame(attach=late))
        assert (await stranger.ending())[:2] == (End.ABORTED, "replaced")
        assert state.sessions.get(number).last_contact_s == last_contact_s
        assert not (await peer.read(getattr=meta_pb2.GetAttr(ino=ino))).errno
        assert (len(state.sessions), state.tables.open_files.count_of_session(number)) == (1, 1)


async def test_empty_frames_keep_a_session_alive(tmp_path):
    async with serving(tmp_path, session_ttl_s=0.4) as harness:
        peer = await harness.peer()
        end = asyncio.get_running_loop().time() + 1.2
        while asyncio.get_running_loop().time() < end:
            await peer.send(meta_pb2.ClientFrame())
            await let_pass_async(0.05, "between pings")
        assert not (await peer.create(b"f")).errno
        assert not peer.notes


# --- operations -----------------------------------------------------------------------------------------------------


async def test_one_frame_carries_changes_and_reads(tmp_path):
    async with serving(tmp_path) as harness:
        peer = await harness.peer()
        creates = [
            meta_pb2.Request(seq=n, create=meta_pb2.Create(parent=peer.root, name=b"f%d" % n, mode=0o600))
            for n in range(1, 101)
        ]
        answers = await peer.ask([*creates, meta_pb2.Request(getattr=meta_pb2.GetAttr(ino=peer.root))])
        assert not any(answer.errno for answer in answers)
        assert len({ino_of(answer) for answer in answers[:-1]}) == 100
        page = await peer.read(readdir=meta_pb2.ReadDir(ino=peer.root, attrs=True))
        assert page.eof
        assert sorted(entry.name for entry in page.entries) == sorted(b"f%d" % n for n in range(1, 101))
        assert all(int.from_bytes(entry.attr[:8], "little") == entry.ino for entry in page.entries)


async def test_open_returns_inline_slices(tmp_path):
    async with serving(tmp_path) as harness:
        peer = await harness.peer()
        ino = ino_of(await peer.create(b"f"))
        allocation = await peer.change(allocate_ids=meta_pb2.AllocateIds(kind=2, count=10))
        assert allocation.id_count == 10
        piece = meta_pb2.NewSlice(chunk=0, pos=0, slice=allocation.first_id, size=5, len=5, data=b"hello")
        commit_reply = await peer.change(commit_slices=meta_pb2.CommitSlices(ino=ino, slices=[piece]))
        assert ATTR.unpack(commit_reply.attr)[1:3] == (5, 8)
        open_reply = await peer.read(open=meta_pb2.Open(ino=ino, want_slices=True))
        assert [(e.pos, e.len, e.slice, e.inline) for e in open_reply.extents] == [(0, 5, allocation.first_id, True)]
        assert [(d.slice, d.data) for d in open_reply.inline_data] == [(allocation.first_id, b"hello")]
        read = await peer.read(read_slices=meta_pb2.ReadSlices(ino=ino, first_chunk=0, chunks=64))
        assert list(read.extents) == list(open_reply.extents)


@pytest.mark.full
async def test_large_listings_are_split_across_frames(tmp_path):
    async with serving(tmp_path) as harness:
        peer = await harness.peer()
        await peer.ask(
            [
                meta_pb2.Request(seq=n, mknod=meta_pb2.MkNod(parent=peer.root, name=b"%0250d" % n, mode=0o100644))
                for n in range(1, 3001)
            ]
        )
        listing = meta_pb2.Request(readdir=meta_pb2.ReadDir(ino=peer.root, attrs=True, limit=4096))
        copies = [meta_pb2.Request.FromString(listing.SerializeToString()) for _ in range(16)]
        pages = await peer.ask(copies)
        assert [len(page.entries) for page in pages] == [3000] * 16


# --- invalidation (test_server_interest.py has the rules) -----------------------------------------------------------


def _entries(peer):
    return {(n.inval_entry.parent, n.inval_entry.name) for n in peer.notes if n.HasField("inval_entry")}


def _inodes(peer):
    return {(n.inval_inode.ino, n.inval_inode.data) for n in peer.notes if n.HasField("inval_inode")}


async def test_a_create_invalidates_another_sessions_negative_lookup(tmp_path):
    async with serving(tmp_path) as harness:
        a, b = await harness.peer(), await harness.peer()
        assert (await b.lookup(b"f")).errno == errno.ENOENT
        await a.create(b"f")
        await b.until(lambda: (b.root, b"f") in _entries(b))
        assert not a.notes


async def test_a_session_gets_no_invalidation_for_what_it_never_read(tmp_path):
    async with serving(tmp_path) as harness:
        a, b = await harness.peer(), await harness.peer()
        watched = ino_of(await a.create(b"watched"))
        other = ino_of(await a.change(mkdir=meta_pb2.MkDir(parent=a.root, name=b"d", mode=0o755)))
        await b.read(getattr=meta_pb2.GetAttr(ino=watched))
        await a.create(b"f", parent=other)
        await a.change(setattr=meta_pb2.SetAttr(ino=watched, valid=1, mode=0o600))
        await b.until(lambda: b.notes)
        assert _inodes(b) == {(watched, False)}
        assert not _entries(b)


# --- open files that lose their name --------------------------------------------------------------------------------


async def test_an_unlinked_open_file_exists_until_it_is_released(tmp_path):
    async with serving(tmp_path) as harness:
        a, b = await harness.peer(), await harness.peer()
        ino = ino_of(await a.create(b"f"))
        assert not (await b.read(open=meta_pb2.Open(ino=ino))).errno
        assert not (await a.unlink(b"f")).errno
        await a.ask([meta_pb2.Request(statfs=meta_pb2.StatFs(ino=a.root))], released=[ino])
        for _ in range(3):  # entries that give the reaper every chance
            await a.change(allocate_ids=meta_pb2.AllocateIds(kind=1, count=1))
        assert not (await b.read(getattr=meta_pb2.GetAttr(ino=ino))).errno
        await b.send(meta_pb2.ClientFrame(released=[ino]))
        await _wait_until_reaped(b, ino)


async def test_closing_a_session_releases_its_open_files(tmp_path):
    async with serving(tmp_path) as harness:
        a, b = await harness.peer(), await harness.peer()
        ino = ino_of(await b.create(b"f"))
        await a.unlink(b"f")
        assert not (await a.read(getattr=meta_pb2.GetAttr(ino=ino))).errno
        await b.send(meta_pb2.ClientFrame(detach=True))
        await _wait_until_reaped(a, ino)


@pytest.mark.full
async def test_after_a_restart_no_orphan_is_reaped_until_all_sessions_resume(tmp_path):
    async with serving(tmp_path) as harness:
        a, b = await harness.peer(), await harness.peer()
        ino = ino_of(await b.create(b"f"))
        await a.unlink(b"f")
        await a.close()
        await b.close()
    async with serving(tmp_path, volume=False) as harness:
        a2 = await harness.peer(session=a.attached.session, secret=a.attached.secret)
        a2.seq = a.seq
        await a2.create(b"another entry")
        assert not (await a2.read(getattr=meta_pb2.GetAttr(ino=ino))).errno
        b2 = await harness.peer(session=b.attached.session, secret=b.attached.secret, open_inodes=[ino])
        await a2.create(b"and another")
        assert not (await b2.read(getattr=meta_pb2.GetAttr(ino=ino))).errno
        await b2.send(meta_pb2.ClientFrame(released=[ino]))
        await _wait_until_reaped(a2, ino)


async def _wait_until_reaped(peer, ino):
    async def is_reaped():
        return (await peer.read(getattr=meta_pb2.GetAttr(ino=ino))).errno == errno.ENOENT

    await until(is_reaped, "the inode to be reaped")


# --- exactly once ---------------------------------------------------------------------------------------------------


async def test_a_change_sent_again_after_a_restart_returns_its_first_result(tmp_path):
    async with serving(tmp_path) as harness:
        first = await harness.peer()
        create = meta_pb2.Create(parent=first.root, name=b"f", mode=0o644, exclusive=True)
        ino = ino_of(await first.change(seq=1, create=create))
        unlink = meta_pb2.Unlink(parent=first.root, name=b"g")
        assert (await first.change(seq=2, unlink=unlink)).errno == errno.ENOENT
    async with serving(tmp_path, volume=False) as harness:
        resumed_peer = await harness.peer(session=first.attached.session, secret=first.attached.secret)
        assert resumed_peer.attached.resumed
        assert not (
            await resumed_peer.change(seq=3, mkdir=meta_pb2.MkDir(parent=resumed_peer.root, name=b"g", mode=0o755))
        ).errno
        assert ino_of(await resumed_peer.change(seq=1, create=create)) == ino
        assert (await resumed_peer.change(seq=2, unlink=unlink)).errno == errno.ENOENT
        assert (await resumed_peer.change(seq=4, create=create)).errno == errno.EEXIST
        assert (await resumed_peer.lookup(b"f")).errno == 0


# --- bad input ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("attached", [False, True])
async def test_a_malformed_frame_closes_only_its_own_stream(tmp_path, attached):
    async with serving(tmp_path) as harness:
        good = await harness.peer()
        bad = await harness.peer() if attached else harness.stranger()
        await bad.write(b"\xff\xff\xff garbage")
        code, reason, detail, _ = await bad.ending()
        assert (code, reason) == (End.INVALID_ARGUMENT, "bad-frame")
        assert "not a ClientFrame" in detail
        assert not (await good.create(b"f")).errno


@pytest.mark.parametrize(
    "frame",
    [
        meta_pb2.ClientFrame(),
        meta_pb2.ClientFrame(requests=[b""]),
        meta_pb2.ClientFrame(attach=meta_pb2.Attach(volume="vol", protocol=PROTOCOL), requests=[b""]),
        meta_pb2.ClientFrame(attach=meta_pb2.Attach(volume="vol", protocol=PROTOCOL, subdir=b"x" * 5000)),
    ],
)
async def test_the_first_frame_must_be_an_attach_alone(tmp_path, frame):
    async with serving(tmp_path) as harness:
        bad = harness.stranger()
        await bad.send(frame)
        assert (await bad.ending())[:2] == (End.INVALID_ARGUMENT, "bad-frame")


async def test_a_second_attach_ends_the_stream(tmp_path):
    async with serving(tmp_path) as harness:
        peer = await harness.peer()
        await peer.send(meta_pb2.ClientFrame(attach=meta_pb2.Attach(volume="vol", protocol=PROTOCOL)))
        assert (await peer.ending())[:2] == (End.INVALID_ARGUMENT, "bad-frame")


async def test_a_frame_with_too_many_requests_closes_the_stream(tmp_path):
    async with serving(tmp_path) as harness:
        peer = await harness.peer()
        requests = [meta_pb2.Request(id=n) for n in range(wire.REQUESTS_MAX + 1)]
        await peer.send_requests(*requests)
        code, reason, detail, _ = await peer.ending()
        assert (code, reason) == (End.INVALID_ARGUMENT, "bad-frame")
        assert "4097 requests" in detail


async def test_refused_requests_leave_the_stream_open_and_the_state_unchanged(tmp_path):
    async with serving(tmp_path) as harness:
        peer = await harness.peer()
        root = peer.root
        ino = ino_of(await peer.create(b"f"))
        slices = [meta_pb2.NewSlice(chunk=0, pos=0, slice=1, size=1, len=1)] * 1025
        cases = [
            ({"create": meta_pb2.Create(parent=root, name=b"x" * 256)}, errno.ENAMETOOLONG),
            ({"create": meta_pb2.Create(parent=root, name=b"x" * 100_000)}, errno.ENAMETOOLONG),
            ({"symlink": meta_pb2.SymLink(parent=root, name=b"s", target=b"x" * 4096)}, errno.ENAMETOOLONG),
            ({"setxattr": meta_pb2.SetXattr(ino=ino, name=b"user.a", value=bytes(65537))}, errno.E2BIG),
            ({"setxattr": meta_pb2.SetXattr(ino=ino, name=b"user." + b"a" * 251, value=b"")}, errno.ERANGE),
            ({"commit_slices": meta_pb2.CommitSlices(ino=ino, slices=slices)}, errno.E2BIG),
            ({"allocate_ids": meta_pb2.AllocateIds(kind=1, count=0)}, errno.EINVAL),
            ({"allocate_ids": meta_pb2.AllocateIds(kind=1, count=1 << 31)}, errno.EINVAL),
            ({"finish_deletes": meta_pb2.FinishDeletes(slices=range(4097))}, errno.E2BIG),
            ({"unlink": meta_pb2.Unlink(parent=2**64 - 1, name=b"x")}, errno.ENOENT),
        ]
        for op, expected in cases:
            assert (await peer.change(**op)).errno == expected, op
        assert (await peer.change(seq=0, create=meta_pb2.Create(parent=root, name=b"x"))).errno == errno.EINVAL
        assert (await peer.read(resolve=meta_pb2.ResolvePath(path=b"x" * 5000))).errno == errno.ENAMETOOLONG
        assert (await peer.read(read_slices=meta_pb2.ReadSlices(ino=ino, chunks=65))).errno == errno.EINVAL
        assert (await peer.read(getattr=meta_pb2.GetAttr(ino=2**64 - 1))).errno == errno.ENOENT
        page = await peer.read(readdir=meta_pb2.ReadDir(ino=root))
        assert [entry.name for entry in page.entries] == [b"f"]


async def test_an_unknown_operation_is_enosys(tmp_path):
    async with serving(tmp_path) as harness:
        peer = await harness.peer()
        unknown = meta_pb2.Request(seq=1)
        unknown.MergeFromString(b"\x9a\x3f\x03abc")  # field 1011, length-delimited: an operation of a later version
        assert (await peer.ask([unknown]))[0].errno == errno.ENOSYS


async def test_an_inode_of_another_volume_is_enoent(tmp_path):
    async with serving(tmp_path) as harness:
        await harness.make_volume("other")
        a, b = await harness.peer(), await harness.peer(volume="other")
        ino = ino_of(await a.create(b"f"))
        assert (await b.read(getattr=meta_pb2.GetAttr(ino=ino))).errno == errno.ENOENT
        assert (await b.read(open=meta_pb2.Open(ino=ino))).errno == errno.ENOENT
        assert (await b.lookup(b"f", parent=a.root)).errno == errno.ENOENT
        assert (await b.change(setattr=meta_pb2.SetAttr(ino=ino, valid=1))).errno == errno.ENOENT
        assert (await b.read(readdir=meta_pb2.ReadDir(ino=a.root))).errno == errno.ENOENT


# --- deletes --------------------------------------------------------------------------------------------------------


async def test_a_pending_deletion_is_assigned_to_one_client_and_removed_when_finished(tmp_path):
    async with serving(tmp_path, delete_delay_s=0.0) as harness:
        peer, other = await harness.peer(), await harness.peer()
        ino = ino_of(await peer.create(b"f"))
        first = (await peer.change(allocate_ids=meta_pb2.AllocateIds(kind=2, count=1))).first_id
        piece = meta_pb2.NewSlice(chunk=0, pos=0, slice=first, size=1 << 20, len=1 << 20)
        assert not (await peer.change(commit_slices=meta_pb2.CommitSlices(ino=ino, slices=[piece]))).errno
        await peer.unlink(b"f")
        await peer.send(meta_pb2.ClientFrame(released=[ino]))
        await _wait_until_reaped(peer, ino)
        assigned = (await peer.read(take_deletes=meta_pb2.TakeDeletes(limit=10))).pending_deletions
        assert [(d.slice, d.size, d.volume_id) for d in assigned] == [(first, 1 << 20, peer.attached.volume_id)]
        assert not (await other.read(take_deletes=meta_pb2.TakeDeletes(limit=10))).pending_deletions
        await peer.change(finish_deletes=meta_pb2.FinishDeletes(slices=[first]))
        assert not (await peer.read(take_deletes=meta_pb2.TakeDeletes(limit=10))).pending_deletions
