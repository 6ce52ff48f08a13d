"""The Changelog service over real gRPC: records and changes, from a position, live, filtered, and what is refused."""

from __future__ import annotations

import asyncio
import errno
import random

import grpc
import pytest

from keelfs.protos import admin_pb2, changelog_pb2, meta_pb2, raft_pb2
from tests.kit.servers.stream_peer import ino_of, serving
from tests.kit.waiting import until
from tests.unit.metaserver.feed_reader import DEADLINE_S, feed, records

pytestmark = pytest.mark.asyncio(loop_scope="session")
Code = grpc.StatusCode


async def changes(stub, count=None, **request):
    found = []
    call = stub.Watch(changelog_pb2.WatchRequest(**request))
    async with asyncio.timeout(DEADLINE_S):
        async for told in call:
            found += told.changes
            if count is not None and len(found) >= count:
                break
    call.cancel()
    return found


async def until_followed(stub):

    async def readers():
        return (await stub.Stat(changelog_pb2.StatRequest())).readers

    await until(readers)


async def checkpoint(harness):
    async with harness.admin_stub() as stub:
        await stub.Checkpoint(admin_pb2.CheckpointRequest())


async def refused(call):
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        async for _ in call:
            pass
    trailers = dict(tuple(caught.value.trailing_metadata()))
    return caught.value.code(), trailers["keelfs-reason"], trailers


@pytest.mark.full
async def test_records_are_the_log_entries_across_a_restart(tmp_path):
    async with serving(tmp_path) as harness, feed(harness) as stub:
        peer = await harness.peer()
        for number in range(300):
            await peer.create(b"f%d" % number)
        count = 302  # with the volume and the session
        first = await records(stub, count)
        await checkpoint(harness)
        assert await records(stub, count) == first  # from the files now
        await peer.create(b"last")
    async with serving(tmp_path, volume=False) as harness, feed(harness) as stub:
        again = await records(stub, count + 1)
        assert again[:count] == first
        assert [one.previous for one in again] == [0, *(one.index for one in again[:-1])]
        entry = raft_pb2.LogEntry.FromString(again[count].payload)
        assert meta_pb2.Request.FromString(entry.items[0].client).create.name == b"last"
        assert again[count].numbers[0] > 0
        middle = again[150]
        assert (await records(stub, 1, middle.index, middle.digest))[0] == again[151]


@pytest.mark.full
async def test_a_live_reader_gets_everything_once(tmp_path):
    async with serving(tmp_path) as harness, feed(harness) as stub:
        peer = await harness.peer()
        watching = asyncio.create_task(changes(stub, 200, volume="vol", effective_only=True, from_now=True))
        await until_followed(stub)
        for number in range(200):
            await peer.create(b"f%d" % number)
            if number % 50 == 0:
                await checkpoint(harness)
        assert [one.path for one in await watching] == [f"/f{number}" for number in range(200)]


async def test_changes_of_a_volume_and_of_a_directory(tmp_path):
    async with serving(tmp_path) as harness, feed(harness) as stub:
        await harness.make_volume("other")
        peer, other = await harness.peer(), await harness.peer(volume="other")
        below = ino_of(await peer.change(mkdir=meta_pb2.MkDir(parent=peer.root, name=b"d", mode=0o755)))
        await peer.create(b"f", parent=below)
        await peer.create(b"g")
        await other.create(b"h")
        assert [one.path for one in await changes(stub, once=True, effective_only=True) if one.path] == [
            "/d",
            "/d/f",
            "/g",
            "/h",
        ]
        mine = await changes(stub, once=True, volume="vol", effective_only=True)
        assert [one.path for one in mine if one.path] == ["/d", "/d/f", "/g"]
        assert {one.volume for one in mine} == {"vol"}
        assert [one.path for one in await changes(stub, once=True, volume="vol", path="d", effective_only=True)] == [
            "/d",
            "/d/f",
        ]


async def test_refusals_name_the_first_index_that_is_kept(tmp_path):
    async with serving(tmp_path, changelog_bytes=1 << 16) as harness, feed(harness) as stub:
        peer = await harness.peer()
        for seed in range(15):
            noise = random.Random(seed).randbytes(60_000)
            assert not (await peer.change(setxattr=meta_pb2.SetXattr(ino=peer.root, name=b"user.x", value=noise))).errno
            await checkpoint(harness)
        first = (await stub.Stat(changelog_pb2.StatRequest())).first
        assert first > 3
        code, reason, trailers = await refused(stub.Follow(changelog_pb2.FollowRequest(after=0)))
        assert (code, reason, trailers["keelfs-first"]) == (Code.OUT_OF_RANGE, "trimmed", str(first))
        assert (await records(stub, 1, first - 1))[0].index == first
        code, reason, _ = await refused(stub.Follow(changelog_pb2.FollowRequest(after=first, digest=bytes(16))))
        assert (code, reason) == (Code.DATA_LOSS, "other-history")
        for wrong in ({"volume": "none"}, {"volume": "vol", "path": b"none"}):
            assert (await refused(stub.Watch(changelog_pb2.WatchRequest(**wrong))))[0] is Code.NOT_FOUND
        assert (await refused(stub.Watch(changelog_pb2.WatchRequest(path="d"))))[0] is Code.INVALID_ARGUMENT


async def test_a_node_without_changelog_says_so(tmp_path):
    async with serving(tmp_path, changelog_bytes=0) as harness, feed(harness) as stub:
        code, reason, trailers = await refused(stub.Follow(changelog_pb2.FollowRequest()))
        assert (code, reason, int(trailers["keelfs-errno"])) == (Code.FAILED_PRECONDITION, "no-changelog", errno.EOPNOTSUPP)


async def test_readers_do_not_delay_a_stop(tmp_path):
    async with serving(tmp_path) as harness, feed(harness) as stub:
        waiting = asyncio.create_task(refused(stub.Follow(changelog_pb2.FollowRequest())))
        await until_followed(stub)
        await harness.server.stop()
        assert (await asyncio.wait_for(waiting, DEADLINE_S))[:2] == (Code.UNAVAILABLE, "stopping")


async def test_a_node_that_is_behind_catches_up_before_it_denies_a_volume(tmp_path, monkeypatch):
    async with serving(tmp_path, volume=False) as harness, feed(harness) as stub:

        async def catch_up(service):
            await harness.make_volume()

        monkeypatch.setattr("keelfs.metaserver.admin.changelog_service.ChangelogService._current", catch_up)
        assert await changes(stub, 0, volume="vol") == []
