"""A reader of the changelog gets every change once, or an error. The cases follow etcd's guarantees for watches."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import random
import shutil
from typing import Any

import grpc
import pytest

from keelfs.base.errors import ClientError
from keelfs.cli.commands import watch as command
from keelfs.core import entry as ops
from keelfs.core.cluster import history, moves
from keelfs.core.entry import RENAME_EXCHANGE, ROOT
from keelfs.core.model import Limits
from keelfs.metaserver.admin import change_reader, changelog_service, freshness, gate
from keelfs.metaserver.changelog import path_history
from keelfs.metaserver.mirror import follower
from keelfs.protocol import cursors
from keelfs.protos import admin_pb2, changelog_pb2
from keelfs.protos import meta_pb2 as pb
from keelfs.rpc.admin_client import AdminClient
from keelfs.rpc.changes import BEGINNING, Changes, Refusal, WatchRefused
from tests.kit.servers.granted import secured
from tests.kit.servers.mirrored import EAST, WEST, create_mirror_data, equal, hand_over, promote, report_copied, sites
from tests.kit.servers.stream_peer import ino_of, serving
from tests.kit.waiting import until
from tests.unit.metaserver.feed_reader import DEADLINE_S, feed

pytestmark = [pytest.mark.asyncio(loop_scope="session"), pytest.mark.full]


@pytest.fixture(autouse=True)
def quick_heartbeats(monkeypatch):
    monkeypatch.setattr(freshness, "HEARTBEAT_S", 0.05)


class Stream:
    """Collects the messages of a Watch. `trailers` is set when it has failed."""

    def __init__(self, stub, **request):
        self.messages, self.trailers, self.text = [], None, ""
        self._call = stub.Watch(changelog_pb2.WatchRequest(**{"volume": "vol", "effective_only": True} | request))
        self.task = asyncio.create_task(self._read())

    async def _read(self):
        try:
            async for message in self._call:
                self.messages.append(message)
        except grpc.aio.AioRpcError as error:
            self.trailers, self.text = dict(tuple(error.trailing_metadata())), error.details()

    @property
    def changes(self):
        return [change for message in self.messages for change in message.changes]

    @property
    def paths(self):
        return [change.path for change in self.changes if change.path]

    @property
    def cursor(self):
        return self.messages[-1].cursor

    @property
    def reason(self):
        return self.trailers and self.trailers["keelfs-reason"]

    async def ended(self):
        await asyncio.wait_for(asyncio.shield(self.task), DEADLINE_S)
        return self


@contextlib.asynccontextmanager
async def live(site, **request):
    async with feed(site) as stub:
        stream = Stream(stub, **{"from_now": "cursor" not in request} | request)
        await until(lambda: stream.messages or stream.trailers)
        try:
            yield stream
        finally:
            stream.task.cancel()


async def read(site, **request):
    async with feed(site) as stub:
        return await Stream(stub, once=True, **request).ended()


async def read_in_python(site, after=BEGINNING, **options: Any):
    def run():
        with Changes(
            AdminClient(site.admin, insecure=True), volume="vol", after=after, done=True, once=True, **options
        ) as changes:
            return [change.path.decode() for change in changes if change.path]

    return await asyncio.to_thread(run)


async def mkdir(peer, name, parent=0):
    return ino_of(await peer.change(mkdir=pb.MkDir(parent=parent or peer.root, name=name.encode(), mode=0o755)))


async def rename(peer, name, name2, parent=0, parent2=0, flags=0):
    op = pb.Rename(
        parent=parent or peer.root, name=name.encode(), parent2=parent2 or peer.root, name2=name2.encode(), flags=flags
    )
    assert not (await peer.change(rename=op)).errno


def replicator_of(site):
    return site.server._replicator


async def serve(site, op):
    result = await site.server.leader_state.writes.call(op)
    assert not result.errno, result
    return result


async def remove_for_good(site, parent, name):
    await serve(site, ops.RemoveTree(parent, name, True, ROOT))
    while (await serve(site, ops.Sweep(1, 100, (), 1 << 60))).count:
        pass


async def trim(site):
    """Fill a small changelog until it has dropped its oldest records."""
    peer = await site.peer()
    async with site.admin_stub() as stub:
        for seed in range(6):
            noise = random.Random(seed).randbytes(60_000)
            await peer.change(setxattr=pb.SetXattr(ino=peer.root, name=b"user.x", value=noise))
            await stub.Checkpoint(admin_pb2.CheckpointRequest())


# --- resuming ---


async def test_a_reader_resumes_exactly_after_any_change_or_message_of_a_huge_entry(tmp_path, monkeypatch):
    monkeypatch.setattr(change_reader, "_MESSAGE_BYTES", 400)
    async with sites(tmp_path, "west") as (east, west):
        peer = await east.peer()
        steps = [{"create_file": pb.CreateFile(parent=peer.root, name=b"f%d" % n, chmod=0o600)} for n in range(6)]
        await mkdir(peer, "before")
        assert not (await peer.change(run=pb.Run(steps=steps))).errno
        await mkdir(peer, "after")
        await equal(east, west)
        whole = await read(east)
        everything = [(change.op, change.path, change.cursor) for change in whole.changes]
        assert len([message for message in whole.messages if message.changes]) > 3
        seen = 0
        for message in whole.messages[1:]:
            seen += len(message.changes)
            assert len((await read(east, after=message.index, digest=message.digest)).changes) == len(everything) - seen
        for seen, change in enumerate(whole.changes, 1):
            for site in (east, west):
                rest = await read(site, cursor=change.cursor)
                assert [(change.op, change.path, change.cursor) for change in rest.changes] == everything[seen:]


async def test_a_bare_index_or_a_damaged_cursor_is_refused(tmp_path):
    async with serving(tmp_path) as site:
        cursor = (await read(site)).cursor
        for request in ({"after": 1}, {"cursor": "4711.3"}, {"cursor": cursor[:-3]}, {"after": 1, "digest": bytes(16)}):
            assert (await read(site, **request)).reason == "bad-cursor"


async def test_the_cursor_of_another_directory_is_refused_and_that_of_a_wider_watch_is_not(tmp_path):
    async with serving(tmp_path) as site, feed(site) as stub:
        peer = await site.peer()
        await mkdir(peer, "a")
        second = await mkdir(peer, "b")
        narrow = (await read(site, path="a")).cursor
        wider = [(await read(site)).cursor, (await stub.Stat(changelog_pb2.StatRequest())).cursor]
        await mkdir(peer, "new", second)
        assert [(await read(site, path=path, cursor=narrow)).reason for path in ("b", "")] == ["bad-cursor"] * 2
        assert [(await read(site, path="b", cursor=cursor)).paths for cursor in wider] == [["/b/new"]] * 2


# --- other histories ---


@pytest.mark.parametrize("restarts", [0, 2, cursors.EARLIER_MAX + 1])
@pytest.mark.parametrize("new_changes", [0, 30], ids=["shorter", "longer"])
async def test_a_cursor_from_a_lost_history_is_refused_with_the_place_where_they_part(tmp_path, restarts, new_changes):
    async with serving(tmp_path / "disk") as site:
        await serve(site, ops.SetQuota(1, ops.QUOTA_USER, 1, Limits(inodes=9)))
    shutil.copytree(tmp_path / "disk", tmp_path / "copy")
    async with serving(tmp_path / "disk", volume=False) as site:
        shared = history.position(site.server.store)
        for _ in range(restarts + 1):
            site.fail_over()
            await serve(site, ops.SetQuota(1, ops.QUOTA_USER, 2, Limits(inodes=9)))
        cursor = (await read(site)).cursor
    for name in ("state", "changelog", "log"):
        shutil.rmtree(tmp_path / "disk" / name, ignore_errors=True)
    shutil.copytree(tmp_path / "copy", tmp_path / "disk", dirs_exist_ok=True)
    async with serving(tmp_path / "disk", volume=False) as site:
        expected = [f"/new{number}" for number in range(new_changes)]
        peer = await site.peer() if expected else None
        for path in expected:
            await mkdir(peer, path[1:])
        with pytest.raises(WatchRefused) as refused:
            await read_in_python(site, cursor)
        assert refused.value.reason is Refusal.OTHER_HISTORY
        if restarts > cursors.EARLIER_MAX:
            assert not refused.value.cursor
            assert "does not tell where" in str(refused.value)
        else:
            assert cursors.decode(refused.value.cursor).position == shared
            assert await read_in_python(site, refused.value.cursor) == expected


async def test_a_forced_promotion_refuses_only_the_cursors_beyond_what_the_mirror_had(tmp_path):
    async with sites(tmp_path, "west") as (east, west):
        peer = await east.peer()
        await mkdir(peer, "kept")
        await equal(east, west)
        kept = (await read(east)).cursor
        async with west.server.leader_state.follower.proposing:
            await mkdir(peer, "lost")
            lost = (await read(east)).cursor
            await east.server.stop()
            await west.server.stop()
    async with serving(tmp_path / "west", volume=False) as west:
        await promote(west, force=True)
        await mkdir(await west.peer(), "new")
        refused = await read(west, cursor=lost)
        assert refused.reason == "other-history"
        for cursor in (kept, refused.trailers["keelfs-cursor"]):
            assert (await read(west, cursor=cursor)).paths == ["/new"]


async def test_a_mirror_that_lags_waits_for_a_cursor_instead_of_refusing_it(tmp_path):
    async with sites(tmp_path, "west") as (east, west), feed(west) as stub:
        peer = await east.peer()
        async with west.server.leader_state.follower.proposing:
            await mkdir(peer, "seen")
            stream = Stream(stub, cursor=(await read(east)).cursor)
            await until(lambda: west.server._feed._readers)
            assert not (await stub.Stat(changelog_pb2.StatRequest())).readers, "it has not started"
            await mkdir(peer, "next")
        await until(lambda: stream.paths or stream.trailers)
        assert stream.paths == ["/next"]
        stream.task.cancel()


async def test_a_source_tells_a_mirror_where_their_histories_part(tmp_path):
    async with serving(tmp_path) as site, feed(site) as stub:
        position = history.position(site.server.store)
        beyond = cursors.encode(cursors.Cursor(position._replace(count=position.count + 1000)))
        with pytest.raises(grpc.aio.AioRpcError, match=f"part after position {position}"):
            await stub.Follow(changelog_pb2.FollowRequest(after=5000, digest=bytes(16), cursor=beyond)).read()


# --- two sites ---


async def test_watches_and_cursors_go_on_through_a_switchover_and_a_failback(tmp_path):
    async with sites(tmp_path, "west") as (east, west), contextlib.AsyncExitStack() as stack:
        top = await mkdir(await east.peer(), "top")
        await equal(east, west)
        streams = [await stack.enter_async_context(live(site, path="top")) for site in (east, west)]
        saved, expected = [(streams[0].cursor, 0)], []
        for number, (old, new, old_store, new_store) in enumerate([(east, west, EAST, WEST), (west, east, WEST, EAST)]):
            await report_copied(new, new_store)
            await hand_over(old, new, old_store)
            await equal(new, old)
            await serve(new, ops.SetVolume(1, '{"far_store": ""}'))
            saved += [((await read(site, path="top", from_now=True)).cursor, len(expected)) for site in (old, new)]
            peer = await new.peer()
            await mkdir(peer, "in", await mkdir(peer, f"d{number}", top))
            await rename(peer, f"d{number}", f"e{number}", top, top)
            expected += [f"/top/d{number}", f"/top/d{number}/in", f"/top/d{number}"]
            await equal(new, old)
        await until(lambda: all(stream.paths == expected or stream.trailers for stream in streams))
        assert [stream.paths for stream in streams] == [expected] * 2
        for cursor, seen in saved:
            assert [(await read(site, path="top", cursor=cursor)).paths for site in (east, west)] == [expected[seen:]] * 2


async def test_a_replaced_cluster_sends_its_readers_to_the_new_owner(tmp_path):
    async with sites(tmp_path, "west") as (east, west), live(east) as stream:
        await promote(west)
        await mkdir(await west.peer(), "new")
        assert (await stream.ended()).reason == "replaced"
        with Changes(AdminClient(east.admin, insecure=True), volume="vol", after=stream.cursor, done=True) as changes:
            assert await asyncio.to_thread(lambda: next(change.path for change in changes if change.path)) == b"/new"
        assert not (await read(east)).messages[-1].up_to_date


# --- heartbeats ---


async def test_a_node_without_a_majority_ends_its_streams_instead_of_sending_heartbeats(tmp_path, monkeypatch):
    async with serving(tmp_path, wait_max_s=2.0) as site, live(site) as stream, feed(site) as stub:
        following = stub.Follow(changelog_pb2.FollowRequest())
        await until(lambda: stream.messages[-1].up_to_date)
        monkeypatch.setattr(replicator_of(site), "read_barrier", asyncio.Event().wait)
        assert (await stream.ended()).reason == "behind"
        with pytest.raises(grpc.aio.AioRpcError, match="cannot tell whether it has all changes"):
            _ = [batch async for batch in following]


async def test_a_mirror_without_its_source_ends_its_streams_but_shows_its_history(tmp_path):
    async with serving(tmp_path / "east") as east:
        create_mirror_data(east, tmp_path / "west")
        async with serving(tmp_path / "west", volume=False, wait_max_s=3.0) as west, live(west) as stream:
            start = stream.cursor
            await mkdir(await east.peer(), "last")
            await until(lambda: stream.paths and stream.messages[-1].up_to_date)
            await east.server.stop()
            assert (await stream.ended()).reason == "behind"
            recorded = await read(west, cursor=start)
            assert (recorded.paths, recorded.messages[-1].up_to_date) == (["/last"], False)


async def test_a_mirror_that_has_not_applied_what_it_has_heard_of_sends_no_heartbeat(tmp_path):
    async with sites(tmp_path, "west") as (east, west), feed(west) as stub:
        following: follower.Follower = west.server.leader_state.follower
        async with following.proposing:
            await east.peer()
            await until(lambda: following.source_report.source_count > history.position(west.server.store).count)
            following.source_report = following.source_report._replace(counted_s=west.server._feed._resources.clock() + 0.5)
            assert not (await stub.Stat(changelog_pb2.StatRequest(confirm=True))).up_to_date


async def test_all_readers_share_one_confirmation(tmp_path, monkeypatch):
    async with serving(tmp_path) as site, contextlib.AsyncExitStack() as stack:
        streams = [await stack.enter_async_context(live(site)) for _ in range(10)]
        barrier, barriers = replicator_of(site).read_barrier, []
        monkeypatch.setattr(replicator_of(site), "read_barrier", lambda: barriers.append(1) or barrier())
        before = sum(len(stream.messages) for stream in streams)
        await until(lambda: sum(len(stream.messages) for stream in streams) > before + 100)
        assert len(barriers) < 50


# --- directories ---


@pytest.mark.parametrize("renamed", ["itself", "its parent"])
async def test_a_cursor_follows_its_directory_although_another_has_taken_its_name(tmp_path, renamed):
    async with serving(tmp_path) as site:
        peer = await site.peer()
        parent = await mkdir(peer, "p")
        watched = await mkdir(peer, "d", parent)
        cursor = (await read(site, path="p/d")).cursor
        if renamed == "itself":
            await rename(peer, "d", "e", parent, parent)
        else:
            await rename(peer, "p", "q")
            parent = await mkdir(peer, "p")
        await mkdir(peer, "impostor", await mkdir(peer, "d", parent))
        await mkdir(peer, "new", watched)
    async with serving(tmp_path, volume=False) as site:
        expected = ["/p/d", "/p/e/new"] if renamed == "itself" else ["/p", "/q/d/new"]
        assert await read_in_python(site, cursor, path=b"p/d") == expected


@pytest.mark.parametrize("trash_days", [0, 1])
@pytest.mark.parametrize(
    "how", ["rmdir", "rename", "remove_tree", "ancestor", "swept ancestor", "destroy_volume", "volume gone"]
)
async def test_a_watch_says_when_its_directory_is_removed(tmp_path, how, trash_days):
    async with serving(tmp_path, volume=False) as site:
        await site.make_volume(trash_days=trash_days)
        peer = await site.peer()
        parent = await mkdir(peer, "p")
        await mkdir(peer, "d", parent)
        await mkdir(peer, "other")
        async with live(site, path="p/d") as stream:
            cursor = stream.cursor
            if how == "rmdir":
                await peer.change(rmdir=pb.RmDir(parent=parent, name=b"d"))
            elif how == "rename":
                await rename(peer, "other", "d", parent2=parent)
            elif how == "remove_tree":
                await serve(site, ops.RemoveTree(parent, b"d", False, ROOT))
            elif how == "ancestor":
                await serve(site, ops.RemoveTree(peer.root, b"p", False, ROOT))
            elif how == "swept ancestor":
                await remove_for_good(site, peer.root, b"p")
            else:
                while (await serve(site, ops.DestroyVolume(1, 100))).count and how == "volume gone":
                    pass
            assert (await stream.ended()).reason == "removed"
        if how == "volume gone":
            await site.make_volume()
            peer = await site.peer()
            await mkdir(peer, "d", await mkdir(peer, "p"))
        away = await read(site, path="p/d", cursor=cursor)
        assert away.reason == "removed"
        if "volume" not in how:
            op = "remove_tree" if "ancestor" in how else how
            assert [change.op for change in stream.changes] == [change.op for change in away.changes] == [op]


async def test_a_reader_that_was_away_gets_the_changes_of_files_and_trees_that_are_gone(tmp_path):
    async with serving(tmp_path) as site:
        peer = await site.peer()
        watched = await mkdir(peer, "d")
        deep = await mkdir(peer, "deep", await mkdir(peer, "tree", watched))
        leaving, linked = ino_of(await peer.create(b"leaving", watched)), ino_of(await peer.create(b"linked"))
        await peer.change(link=pb.Link(ino=linked, parent=watched, name=b"linked"))
        cursor = (await read(site, path="d")).cursor
        made = await mkdir(peer, "made", deep)
        for ino in (leaving, linked):
            await peer.change(setattr=pb.SetAttr(ino=ino, valid=1, mode=0o600))
        await rename(peer, "leaving", "left", watched)
        await remove_for_good(site, watched, b"tree")
        changes = (await read(site, path="d", cursor=cursor)).changes
        assert [(change.op, change.inode) for change in changes[:3]] == [
            ("mkdir", made),
            ("setattr", leaving),
            ("setattr", linked),
        ]
        assert changes[0].path == "/d/tree/deep/made"


async def test_a_change_says_when_it_brings_names_that_are_not_listed(tmp_path):
    async with serving(tmp_path) as site:
        peer = await site.peer()
        watched = await mkdir(peer, "d")
        for name in "abc":
            await mkdir(peer, name)
        async with live(site, path="d") as stream:
            await rename(peer, "a", "a", parent2=watched)
            await rename(peer, "a", "b", watched, watched)
            await rename(peer, "b", "c", watched, flags=RENAME_EXCHANGE)
            await rename(peer, "b", "out", watched)
            await serve(site, ops.Repair(()))
            await until(lambda: len(stream.changes) == 5)
        assert [change.rescan for change in stream.changes] == [True, False, True, False, True]


@pytest.mark.parametrize("path", ["p", "p/d"])
async def test_a_watched_directory_that_comes_back_from_the_trash_must_be_rescanned(tmp_path, path):
    async with serving(tmp_path, volume=False) as site:
        await site.make_volume(trash_days=1)
        peer = await site.peer()
        await mkdir(peer, "d", await mkdir(peer, "p"))
        cursor = (await read(site, path=path)).cursor
        await rename(peer, "p", "q")
        directory, label = (await serve(site, ops.RemoveTree(peer.root, b"q", False, ROOT))).arrivals[-1]
        assert not (await peer.change(rename=pb.Rename(parent=directory.ino, name=label, parent2=peer.root, name2=b"p"))).errno
        changes = (await read(site, path=path, cursor=cursor)).changes
        assert [(change.op, change.rescan) for change in changes] == [
            ("rename", False),
            ("remove_tree", False),
            ("rename", True),
        ]


async def test_a_node_that_has_forgotten_old_paths_refuses_to_filter_by_directory(tmp_path, monkeypatch):
    monkeypatch.setattr(path_history, "FACTS_MAX", 2)
    async with serving(tmp_path) as site:
        peer = await site.peer()
        await mkdir(peer, "d")
        await mkdir(peer, "0")
        cursor = (await read(site)).cursor
        for number in range(4):
            await rename(peer, str(number), str(number + 1))
        refused = await read(site, path="d", cursor=cursor)
        assert refused.reason == "trimmed"
        assert not (await read(site, path="d", cursor=refused.trailers["keelfs-cursor"])).reason


async def test_a_cursor_from_before_a_volumes_move_is_refused(tmp_path, monkeypatch):
    async with serving(tmp_path) as site, live(site) as stream:
        peer = await site.peer()
        await mkdir(peer, "before")
        await until(lambda: stream.paths)
        arrived_ns = stream.messages[-1].now_ns + 1
        monkeypatch.setattr(moves, "find", lambda *_: moves.Move(moves=2, arrived_ns=arrived_ns))
        assert (await stream.ended()).reason == "moving"
        await mkdir(peer, "after")
        for cursor in (stream.cursor, BEGINNING):
            refused = await read(site, cursor=cursor)
            assert refused.reason == "moved"
            assert (await read(site, cursor=refused.trailers["keelfs-cursor"])).paths == ["/after"]


async def test_a_forged_cursor_shows_a_tenant_nothing_outside_its_grant(tmp_path):
    async with secured(tmp_path) as site:
        await site.admin.make_volume()
        peer = await site.admin.peer()
        await mkdir(peer, "mine")
        secret = await mkdir(peer, "secret")
        await site.grant("team", volume="vol", path=b"mine")
        cursor = cursors.decode((await read(site.client("team"), path="mine")).cursor)
        await mkdir(peer, "plans", secret)
        forged = await read(site.client("team"), path="mine", cursor=cursors.encode(cursor._replace(directory=secret)))
        assert (forged.changes, forged.reason) == ([], "removed")
        async with live(site.client("team"), path="mine") as stream:
            await rename(peer, "mine", "taken")
            assert (await stream.ended()).reason == "removed"


# --- missing records ---


async def test_a_node_that_lacks_old_records_sends_the_reader_to_one_that_has_them(tmp_path):
    async with serving(tmp_path / "east") as east:
        peer = await east.peer()
        await mkdir(peer, "old")
        create_mirror_data(east, tmp_path / "west")
        async with serving(tmp_path / "west", volume=False) as west:
            await mkdir(peer, "new")
            await equal(east, west)
            refused = await read(west)
            assert (refused.reason, refused.trailers["keelfs-nodes"], refused.changes) == ("trimmed", east.admin, [])
            assert (await read(west, cursor=refused.trailers["keelfs-cursor"])).paths == ["/new"]
            assert await read_in_python(west) == ["/old", "/new"]


async def test_a_history_that_no_node_has_completely_is_shown_as_incomplete(tmp_path, capsys):
    async with serving(tmp_path, changelog_bytes=1 << 16) as site:
        await trim(site)
        await mkdir(await site.peer(), "last")
        url = f"keel://{site.listen}/vol"
        await asyncio.to_thread(command.watch, url, history=True, admin_at=site.admin)
        shown = capsys.readouterr()
        assert "vol:/last" in shown.out
        assert "is incomplete" in shown.err
        with pytest.raises(WatchRefused, match="lacks the changes"):
            await asyncio.to_thread(command.watch, url, after=BEGINNING, history=True, admin_at=site.admin)


# --- limits ---


async def test_readers_cannot_lock_a_mirror_out_and_a_refused_one_is_told_at_once(tmp_path, monkeypatch):
    monkeypatch.setattr(changelog_service, "READERS_MAX", 2)
    async with serving(tmp_path / "east") as east, live(east), feed(east) as stub:
        following = stub.Follow(changelog_pb2.FollowRequest())
        await following.read()
        refused = await read(east)
        assert (refused.reason, refused.messages) == ("too-many-readers", [])
        with pytest.raises(ClientError, match="too many readers") as raised:
            await asyncio.wait_for(read_in_python(east, patience_s=3600), DEADLINE_S)
        assert raised.value.errno == errno.EAGAIN
        create_mirror_data(east, tmp_path / "west")
        async with serving(tmp_path / "west", volume=False) as west:
            await east.peer()
            await equal(east, west)


async def test_watches_do_not_use_up_the_calls_of_their_client(tmp_path, monkeypatch):
    monkeypatch.setattr(gate, "CALLS_PER_NAME_MAX", 2)
    monkeypatch.setattr(gate, "WATCHES_PER_NAME_MAX", 2)
    async with secured(tmp_path) as site:
        await site.admin.make_volume()
        await site.grant("team")
        team = site.client("team")
        async with live(team) as first, live(team) as second, live(team) as third, feed(team) as stub:
            assert [stream.reason for stream in (first, second, third)] == [None, None, "too-many-readers"]
            assert (await stub.Stat(changelog_pb2.StatRequest(volume="vol"))).readers == 2
