"""Two servers and a log: who is served when, exactly once across a change of leader, and that nothing waits for ever."""

from __future__ import annotations

import asyncio
import errno
import gc
import weakref

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

from keelfs.metaserver.port.ports import ADMIN_SERVICE, META_SERVICE
from keelfs.protocol import wire
from keelfs.protos import admin_pb2, meta_pb2
from keelfs.protos.meta_pb2 import End
from tests.kit.servers.stream_peer import ino_of
from tests.kit.waiting import let_pass_async, until
from tests.unit.metaserver.fake_cluster import cluster
from tests.unit.metaserver.instant_log import settle

pytestmark = pytest.mark.asyncio(loop_scope="session")
Code = grpc.StatusCode


async def knock(harness, **attach):
    """How an attach ends that is refused."""
    stranger = harness.stranger()
    await stranger.send(meta_pb2.ClientFrame(attach=meta_pb2.Attach(volume="vol", protocol=1, **attach)))
    return await stranger.ending()


async def again(harness, peer, **fields):
    """The session at another node."""
    back = await harness.peer(session=peer.attached.session, secret=peer.attached.secret, **fields)
    back.seq = peer.seq
    return back


async def test_a_read_that_waits_for_the_barrier_is_decoded_once_unless_it_is_long(tmp_path, monkeypatch):
    async with cluster(tmp_path) as nodes:
        peer, decoded, decode = await nodes["n1"].peer(), [], wire.decode_request
        monkeypatch.setattr(wire, "decode_request", lambda raw: (decoded.append(raw), decode(raw))[1])
        for name, times in ((b"short", 1), (b"long" * 63, 2)):
            assert (await peer.lookup(name)).errno == errno.ENOENT
            assert sum(name in raw for raw in decoded) == times


# --- who is served --------------------------------------------------------------------------------------------------


async def test_a_follower_refuses_and_says_who_leads(tmp_path):
    async with cluster(tmp_path) as nodes:
        told = await knock(nodes["n2"])
        assert told[:2] == (End.UNAVAILABLE, "not-leader")
        assert told[3] == nodes["n1"].listen
        assert "'n1'" in told[2]


async def test_without_a_leader_the_hint_is_empty(tmp_path):
    async with cluster(tmp_path, leader=None) as nodes:
        told = await knock(nodes["n1"])
        assert told[:2] == (End.UNAVAILABLE, "not-leader")
        assert not told[3]


async def test_attached_and_notifications_tell_where_the_nodes_are(tmp_path):
    async with cluster(tmp_path) as nodes:
        peer = await nodes["n1"].peer()
        assert list(peer.attached.addresses) == [nodes["n1"].listen, nodes["n2"].listen]
        async with nodes["n1"].admin_stub() as stub:
            await stub.RemoveMember(admin_pb2.MemberRequest(name="n2", force=True))
        nodes.leader_state("n1").announce_members()
        nodes.leader_state("n1").announce_members()  # nothing new
        await peer.until(lambda: any(note.HasField("members") for note in peer.notes))
        assert [list(note.members.addresses) for note in peer.notes] == [[nodes["n1"].listen]]


@pytest.mark.full
async def test_health_says_who_serves_clients(tmp_path):
    async def serving(harness):
        async with grpc.aio.insecure_channel(harness.admin) as channel:
            stub = health_pb2_grpc.HealthStub(channel)
            replies = [
                await stub.Check(health_pb2.HealthCheckRequest(service=one)) for one in ("", META_SERVICE, ADMIN_SERVICE)
            ]
        return [reply.status == health_pb2.HealthCheckResponse.SERVING for reply in replies]

    async with cluster(tmp_path, leader=None) as nodes:
        assert await serving(nodes["n1"]) == [False, False, False]
        for leader, other in (("n1", "n2"), ("n2", "n1")):
            nodes.log.lead(leader)
            for name, expected in ((leader, [True, True, True]), (other, [False, True, True])):
                deadline = asyncio.get_running_loop().time() + 60
                while (told := await serving(nodes[name])) != expected:
                    assert asyncio.get_running_loop().time() < deadline, told


# --- across a change of leader --------------------------------------------------------------------------------------


async def test_streams_of_a_leader_that_was_end_and_the_session_goes_on(tmp_path):
    async with cluster(tmp_path) as nodes:
        peer = await nodes["n1"].peer()
        ino = ino_of(await peer.create(b"f"))
        nodes.log.lead("n2")
        assert (await peer.ending())[:2] == (End.UNAVAILABLE, "not-leader")
        back = await again(nodes["n2"], peer, open_inodes=[ino])
        assert back.attached.resumed
        assert ino_of(await back.lookup(b"f")) == ino
        assert not (await back.create(b"g")).errno
        assert len(nodes.digests) == 1


async def test_a_resent_change_has_its_first_result(tmp_path):
    async with cluster(tmp_path) as nodes:
        peer = await nodes["n1"].peer()
        create = meta_pb2.Create(parent=peer.root, name=b"f", mode=0o644, exclusive=True)
        first = await peer.change(create=create)
        nodes.log.lead("n2")
        back = await again(nodes["n2"], peer)
        assert ino_of(await back.change(seq=peer.seq, create=create)) == ino_of(first)


@pytest.mark.full
@pytest.mark.parametrize("keep", [True, False])
async def test_an_op_of_unknown_fate_ends_the_stream_and_happens_once(tmp_path, keep):
    async with cluster(tmp_path) as nodes:
        peer = await nodes["n1"].peer()
        nodes.log.quorum = False
        create = meta_pb2.Create(parent=peer.root, name=b"f", mode=0o644, exclusive=True)
        request = meta_pb2.Request(id=7, seq=1, create=create)
        await peer.send_requests(request)
        await until(lambda: nodes.log.pending)
        nodes.log.quorum = True
        nodes.log.lead("n2", keep=keep)
        assert (await peer.ending())[:2] == (End.UNAVAILABLE, "not-leader")
        assert not peer.order, "it was answered"
        back = await again(nodes["n2"], peer)
        made = await back.change(seq=1, create=create)
        assert ino_of(await back.lookup(b"f")) == ino_of(made)
        page = await back.read(readdir=meta_pb2.ReadDir(ino=back.root))
        assert [entry.name for entry in page.entries] == [b"f"]


async def test_a_node_that_leads_again_applies_the_entries_of_its_log(tmp_path):
    async with cluster(tmp_path) as nodes:
        peer = await nodes["n1"].peer()
        nodes.log.quorum = False
        create = meta_pb2.Create(parent=peer.root, name=b"f", mode=0o644, exclusive=True)
        await peer.send_requests(meta_pb2.Request(id=7, seq=1, create=create))
        await until(lambda: nodes.log.pending)
        nodes.log.quorum = True
        nodes.log.lead("n1", keep=True)
        back = await again(nodes["n1"], peer)
        assert not (await back.change(seq=1, create=create)).errno


@pytest.mark.full
async def test_quick_changes_of_role_leave_one_working_leadership(tmp_path):
    async with cluster(tmp_path) as nodes:
        peer = await nodes["n1"].peer()
        ino = ino_of(await peer.create(b"f"))
        past = []
        for _ in range(6):
            past.append(weakref.ref(nodes.leader_state("n1")))
            nodes.log.lead("n2")
            nodes.log.lead("n1")
        assert len({id(one()) for one in past}) == 6
        assert (await peer.ending())[:2] == (End.UNAVAILABLE, "not-leader")
        back = await again(nodes["n1"], peer, open_inodes=[ino])
        assert not (await back.create(b"g")).errno
        await until(lambda: all(one().is_stopped for one in past))
        nodes.log.lead("n2")
        assert not nodes.node("n1").state.observers
        gc.collect()
        assert not any(one() for one in past), "stopped leaderships are still in memory"


async def test_a_leader_logs_further_entries_while_the_first_waits_for_its_majority(tmp_path):
    async with cluster(tmp_path) as nodes:
        peers = [await nodes["n1"].peer() for _ in range(4)]
        nodes.log.quorum = False
        creates = []
        for number, peer in enumerate(peers):
            creates.append(asyncio.ensure_future(peer.create(b"%d" % number)))
            await until(lambda: len(nodes.log.pending) >= len(creates))
        assert not any(create.done() for create in creates)
        nodes.log.heal()
        assert len({ino_of(answer) for answer in await asyncio.gather(*creates)}) == 4


async def test_an_attach_that_waits_while_leadership_goes_is_refused(tmp_path):
    async with cluster(tmp_path) as nodes:
        nodes.log.quorum = False
        stranger = nodes["n1"].stranger()
        await stranger.send(meta_pb2.ClientFrame(attach=meta_pb2.Attach(volume="vol", protocol=1)))
        await until(lambda: nodes.log.waiting)
        nodes.log.quorum = True
        nodes.log.lead("n2")
        assert (await stranger.ending())[:2] == (End.UNAVAILABLE, "not-leader")


@pytest.mark.full
async def test_sessions_have_a_full_ttl_at_the_new_leader_and_orphans_wait_for_them(tmp_path, monkeypatch):
    monkeypatch.setattr("keelfs.metaserver.lease.table.LEASE_S", 0.2)  # a grace period shorter than a session's life
    async with cluster(tmp_path, session_ttl_s=3.0) as nodes:
        first, second = await nodes["n1"].peer(), await nodes["n1"].peer()
        ino = ino_of(await first.create(b"f"))
        nodes.log.lead("n2")
        leader_state = nodes.leader_state("n2")
        assert {session.id for session in leader_state.sessions} == {first.attached.session, second.attached.session}
        back = await again(nodes["n2"], first, open_inodes=[ino])
        assert not (await back.unlink(b"f")).errno
        assert leader_state.background.orphans.count == 1
        assert not (await back.read(getattr=meta_pb2.GetAttr(ino=ino))).errno
        async with asyncio.timeout(60):
            while len(leader_state.sessions) == 2:  # the second one never comes back
                await back.send(meta_pb2.ClientFrame())
                await let_pass_async(0.02, "between pings")
        assert not (await back.read(getattr=meta_pb2.GetAttr(ino=ino))).errno  # held
        await back.send(meta_pb2.ClientFrame(released=[ino]))
        await until(lambda: leader_state.background.orphans.count == 0)


@pytest.mark.full
@pytest.mark.parametrize("leader", ["n1", "n2"])
async def test_an_attach_that_its_client_has_given_up_frees_no_open_file(tmp_path, leader):
    async with cluster(tmp_path) as nodes:
        peer = await nodes["n1"].peer()
        ino = ino_of(await peer.create(b"f"))
        assert not (await peer.unlink(b"f")).errno
        if leader != "n1":
            nodes.log.lead(leader)
        state = nodes.leader_state(leader)
        await again(nodes[leader], peer, process=1, search=1)  # from before the file was opened
        await let_pass_async(0.5, "the leader would delete the file")
        back = await again(nodes[leader], peer, process=1, search=2, open_inodes=[ino])
        assert not (await back.read(getattr=meta_pb2.GetAttr(ino=ino))).errno
        last = await again(nodes[leader], peer, process=1, search=3)
        await last.send(meta_pb2.ClientFrame())
        await until(lambda: state.background.orphans.count == 0)


async def test_a_session_that_was_closed_by_the_old_leader_is_not_known_to_the_new_one(tmp_path):
    async with cluster(tmp_path) as nodes:
        peer = await nodes["n1"].peer()
        await peer.send(meta_pb2.ClientFrame(detach=True))
        assert (await peer.ending())[0] == End.OK
        nodes.log.lead("n2")
        told = await knock(nodes["n2"], session=peer.attached.session, secret=peer.attached.secret)
        assert told[:2] == (End.NOT_FOUND, "no-session")


async def test_late_callbacks_of_an_old_leadership_do_not_touch_the_new_one(tmp_path):
    async with cluster(tmp_path) as nodes:
        peer = await nodes["n1"].peer()
        old = nodes.leader_state("n1")
        session = old.sessions.get(peer.attached.session)
        stream = session.stream
        nodes.log.lead("n2")
        nodes.log.lead("n1")
        new = nodes.leader_state("n1")
        back = await again(nodes["n1"], peer)
        request = meta_pb2.Request(id=1, getattr=meta_pb2.GetAttr(ino=back.root)).SerializeToString()
        old.stream_handler.take(session, stream, meta_pb2.ClientFrame(requests=[request]).SerializeToString())
        old.stream_handler.leave(session, stream)
        old.tables.streams.close(stream.ending)
        assert new.sessions.get(session.id).stream is not None
        assert len(new.tables.streams) == 1
        assert not (await back.create(b"f")).errno


# --- reads ----------------------------------------------------------------------------------------------------------


async def test_the_reads_of_a_frame_share_a_barrier(tmp_path):
    async with cluster(tmp_path) as nodes:
        peer = await nodes["n1"].peer()
        before = nodes.node("n1").barriers
        reads = [meta_pb2.Request(getattr=meta_pb2.GetAttr(ino=peer.root)) for _ in range(100)]
        answers = await peer.ask(reads)
        assert not any(answer.errno for answer in answers)
        assert nodes.node("n1").barriers == before + 1


async def test_a_read_after_an_answered_change_sees_it(tmp_path):
    async with cluster(tmp_path) as nodes:
        peer = await nodes["n1"].peer()
        for number in range(30):
            ino = ino_of(await peer.create(b"f%d" % number))
            assert ino_of(await peer.lookup(b"f%d" % number)) == ino


async def test_an_open_that_waits_when_its_stream_goes_holds_nothing(tmp_path):
    async with cluster(tmp_path) as nodes:
        peer = await nodes["n1"].peer()
        ino = ino_of(await peer.create(b"f"))
        await peer.send(meta_pb2.ClientFrame(released=[ino]))
        nodes.log.quorum = False
        await peer.send_requests(meta_pb2.Request(id=99, open=meta_pb2.Open(ino=ino)))
        await until(lambda: nodes.log.waiting)
        leader_state = nodes.leader_state("n1")
        await peer.close()
        await until(lambda: not len(leader_state.tables.streams))
        nodes.log.heal()
        await settle(lambda: not leader_state.barrier.rounds)
        assert not leader_state.tables.open_files.held(ino)


# --- nothing waits for ever -----------------------------------------------------------------------------------------


async def test_reads_without_a_majority_end_the_stream_in_time(tmp_path):
    async with cluster(tmp_path, wait_max_s=1.0) as nodes:
        peer = await nodes["n1"].peer()
        nodes.log.quorum = False
        await peer.send_requests(meta_pb2.Request(id=1, getattr=meta_pb2.GetAttr(ino=peer.root)))
        assert (await peer.ending())[:2] == (End.UNAVAILABLE, "no-quorum")
        told = await knock(nodes["n1"])
        assert told[:2] == (End.UNAVAILABLE, "no-quorum")
        nodes.log.heal()
        assert not (await (await again(nodes["n1"], peer)).create(b"f")).errno


async def test_changes_without_a_majority_end_the_stream_in_time_and_happen_once(tmp_path):
    async with cluster(tmp_path, wait_max_s=1.0) as nodes:
        peer = await nodes["n1"].peer()
        nodes.log.quorum = False
        create = meta_pb2.Create(parent=peer.root, name=b"f", mode=0o644, exclusive=True)
        await peer.send_requests(meta_pb2.Request(id=1, seq=1, create=create))
        assert (await peer.ending())[:2] == (End.UNAVAILABLE, "no-quorum")
        assert not peer.order, "it was answered"
        nodes.log.heal()
        back = await again(nodes["n1"], peer)
        ino = ino_of(await back.lookup(b"f"))
        assert ino_of(await back.change(seq=1, create=create)) == ino
        # The table followed the entry although nobody waited for it.
        assert nodes.leader_state("n1").tables.open_files.held(ino)


@pytest.mark.full
async def test_a_session_whose_opener_gave_up_is_in_the_table_and_expires(tmp_path):
    async with cluster(tmp_path, wait_max_s=1.0, session_ttl_s=3.0) as nodes:
        leader_state = nodes.leader_state("n1")
        stranger = nodes["n1"].stranger()
        await stranger.send(meta_pb2.ClientFrame(attach=meta_pb2.Attach(volume="vol", protocol=1)))
        nodes.log.quorum = True
        await until(lambda: len(leader_state.sessions))
        nodes.log.quorum = False
        other = nodes["n1"].stranger()
        opening = asyncio.ensure_future(leader_state.sessions.open(1, 2, "nobody waits"))
        await until(lambda: nodes.log.pending)
        opening.cancel()
        nodes.log.heal()
        await until(lambda: len(leader_state.sessions) == 2)
        await until(lambda: len(leader_state.sessions) == 0)
        await other.close()


async def test_admin_calls_without_a_majority_end_in_time(tmp_path):
    async with cluster(tmp_path, wait_max_s=1.0) as nodes, nodes["n1"].admin_stub() as stub:
        nodes.log.quorum = False
        for call in (stub.GetVolume(admin_pb2.GetVolumeRequest(name="vol")), nodes["n1"].make_volume("other")):
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await call
            assert caught.value.code() is Code.UNAVAILABLE
            assert dict(tuple(caught.value.trailing_metadata()))["keelfs-reason"] == "no-quorum"


# --- the end --------------------------------------------------------------------------------------------------------


async def test_a_leader_that_stops_hands_over_first(tmp_path):
    async with cluster(tmp_path) as nodes:
        nodes.node("n1").transfers_to = "n2"
        peer = await nodes["n1"].peer()
        await nodes["n1"].server.stop()
        assert nodes.log.leader == "n2"
        code, reason, *_ = await peer.ending()
        assert (code, reason) == (End.UNAVAILABLE, "not-leader")
        back = await again(nodes["n2"], peer)
        assert not (await back.create(b"f")).errno


async def test_a_leader_stops_even_if_no_other_node_takes_over(tmp_path):
    async with cluster(tmp_path) as nodes:
        peer = await nodes["n1"].peer()
        async with asyncio.timeout(60):
            await nodes["n1"].server.stop()
        assert (await peer.ending())[1] == "stopping"
