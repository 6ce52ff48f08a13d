"""Two servers on one log: which one serves clients, exactly-once changes across a failover, and timeouts without a quorum."""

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
from keelfs.protos.framing import PROTOCOL
from keelfs.protos.meta_pb2 import End
from tests.kit.servers.stream_peer import ino_of
from tests.kit.waiting import let_pass_async, until
from tests.unit.metaserver.fake_cluster import cluster
from tests.unit.metaserver.instant_log import settle

pytestmark = pytest.mark.asyncio(loop_scope="session")
Code = grpc.StatusCode


async def refused_attach(harness, **attach):
    """Send an attach that must be refused, and return how its stream ends."""
    stranger = harness.stranger()
    await stranger.send(meta_pb2.ClientFrame(attach=meta_pb2.Attach(volume="vol", protocol=PROTOCOL, **attach)))
    return await stranger.ending()


async def resume(harness, peer, **fields):
    """Resume the session of `peer` at the node `harness`, and return the new peer."""
    resumed = await harness.peer(session=peer.attached.session, secret=peer.attached.secret, **fields)
    resumed.seq = peer.seq
    return resumed


async def test_a_read_that_waits_for_the_barrier_is_decoded_once_unless_it_is_long(tmp_path, monkeypatch):
    async with cluster(tmp_path) as nodes:
        peer, decoded, decode = await nodes["n1"].peer(), [], wire.decode_request
        monkeypatch.setattr(wire, "decode_request", lambda raw: (decoded.append(raw), decode(raw))[1])
        for name, times in ((b"short", 1), (b"long" * 63, 2)):
            assert (await peer.lookup(name)).errno == errno.ENOENT
            assert sum(name in raw for raw in decoded) == times


# --- who is served --------------------------------------------------------------------------------------------------


async def test_a_follower_refuses_an_attach_and_names_the_leader(tmp_path):
    async with cluster(tmp_path) as nodes:
        ending = await refused_attach(nodes["n2"])
        assert ending[:2] == (End.UNAVAILABLE, "not-leader")
        assert ending[3] == nodes["n1"].listen
        assert "'n1'" in ending[2]


async def test_without_a_leader_a_refused_attach_has_no_leader_hint(tmp_path):
    async with cluster(tmp_path, leader=None) as nodes:
        ending = await refused_attach(nodes["n1"])
        assert ending[:2] == (End.UNAVAILABLE, "not-leader")
        assert not ending[3]


async def test_clients_learn_the_node_addresses_on_attach_and_on_changes(tmp_path):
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
async def test_health_checks_report_which_node_serves_clients(tmp_path):
    async def serving(harness):
        async with grpc.aio.insecure_channel(harness.admin) as channel:
            stub = health_pb2_grpc.HealthStub(channel)
            replies = [
                await stub.Check(health_pb2.HealthCheckRequest(service=service))
                for service in ("", META_SERVICE, ADMIN_SERVICE)
            ]
        return [reply.status == health_pb2.HealthCheckResponse.SERVING for reply in replies]

    async with cluster(tmp_path, leader=None) as nodes:
        assert await serving(nodes["n1"]) == [False, False, False]
        for leader, other in (("n1", "n2"), ("n2", "n1")):
            nodes.log.lead(leader)
            for name, expected in ((leader, [True, True, True]), (other, [False, True, True])):
                deadline = asyncio.get_running_loop().time() + 60
                while (statuses := await serving(nodes[name])) != expected:
                    assert asyncio.get_running_loop().time() < deadline, statuses


# --- across a change of leader --------------------------------------------------------------------------------------


async def test_a_deposed_leader_closes_its_streams_and_sessions_resume_at_the_new_one(tmp_path):
    async with cluster(tmp_path) as nodes:
        peer = await nodes["n1"].peer()
        ino = ino_of(await peer.create(b"f"))
        nodes.log.lead("n2")
        assert (await peer.ending())[:2] == (End.UNAVAILABLE, "not-leader")
        resumed = await resume(nodes["n2"], peer, open_inodes=[ino])
        assert resumed.attached.resumed
        assert ino_of(await resumed.lookup(b"f")) == ino
        assert not (await resumed.create(b"g")).errno
        assert len(nodes.digests) == 1


async def test_a_change_resent_to_a_new_leader_gets_its_first_result(tmp_path):
    async with cluster(tmp_path) as nodes:
        peer = await nodes["n1"].peer()
        create = meta_pb2.Create(parent=peer.root, name=b"f", mode=0o644, exclusive=True)
        first = await peer.change(create=create)
        nodes.log.lead("n2")
        resumed = await resume(nodes["n2"], peer)
        assert ino_of(await resumed.change(seq=peer.seq, create=create)) == ino_of(first)


@pytest.mark.full
@pytest.mark.parametrize("keep", [True, False])
async def test_a_change_with_an_unknown_outcome_ends_the_stream_and_is_applied_once(tmp_path, keep):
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
        resumed = await resume(nodes["n2"], peer)
        created = await resumed.change(seq=1, create=create)
        assert ino_of(await resumed.lookup(b"f")) == ino_of(created)
        page = await resumed.read(readdir=meta_pb2.ReadDir(ino=resumed.root))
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
        resumed = await resume(nodes["n1"], peer)
        assert not (await resumed.change(seq=1, create=create)).errno


@pytest.mark.full
async def test_rapid_leader_changes_leave_exactly_one_leader_state(tmp_path):
    async with cluster(tmp_path) as nodes:
        peer = await nodes["n1"].peer()
        ino = ino_of(await peer.create(b"f"))
        old_states = []
        for _ in range(6):
            old_states.append(weakref.ref(nodes.leader_state("n1")))
            nodes.log.lead("n2")
            nodes.log.lead("n1")
        assert len({id(ref()) for ref in old_states}) == 6
        assert (await peer.ending())[:2] == (End.UNAVAILABLE, "not-leader")
        resumed = await resume(nodes["n1"], peer, open_inodes=[ino])
        assert not (await resumed.create(b"g")).errno
        await until(lambda: all(ref().is_stopped for ref in old_states))
        nodes.log.lead("n2")
        assert not nodes.node("n1").state.observers
        gc.collect()
        assert not any(ref() for ref in old_states), "stopped leaderships are still in memory"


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


async def test_a_pending_attach_is_refused_when_the_node_loses_leadership(tmp_path):
    async with cluster(tmp_path) as nodes:
        nodes.log.quorum = False
        stranger = nodes["n1"].stranger()
        await stranger.send(meta_pb2.ClientFrame(attach=meta_pb2.Attach(volume="vol", protocol=PROTOCOL)))
        await until(lambda: nodes.log.waiting)
        nodes.log.quorum = True
        nodes.log.lead("n2")
        assert (await stranger.ending())[:2] == (End.UNAVAILABLE, "not-leader")


@pytest.mark.full
async def test_a_new_leader_keeps_inherited_sessions_and_their_open_orphans(tmp_path, monkeypatch):
    monkeypatch.setattr("keelfs.metaserver.lease.table.LEASE_S", 0.2)  # a grace period shorter than a session's life
    async with cluster(tmp_path, session_ttl_s=3.0) as nodes:
        first, second = await nodes["n1"].peer(), await nodes["n1"].peer()
        ino = ino_of(await first.create(b"f"))
        nodes.log.lead("n2")
        leader_state = nodes.leader_state("n2")
        assert {session.id for session in leader_state.sessions} == {first.attached.session, second.attached.session}
        resumed = await resume(nodes["n2"], first, open_inodes=[ino])
        assert not (await resumed.unlink(b"f")).errno
        assert leader_state.background.orphans.count == 1
        assert not (await resumed.read(getattr=meta_pb2.GetAttr(ino=ino))).errno
        async with asyncio.timeout(60):
            while len(leader_state.sessions) == 2:  # the second session never resumes
                await resumed.send(meta_pb2.ClientFrame())
                await let_pass_async(0.02, "between pings")
        assert not (await resumed.read(getattr=meta_pb2.GetAttr(ino=ino))).errno  # the file is still open
        await resumed.send(meta_pb2.ClientFrame(released=[ino]))
        await until(lambda: leader_state.background.orphans.count == 0)


@pytest.mark.full
@pytest.mark.parametrize("leader", ["n1", "n2"])
async def test_a_stale_abandoned_attach_frees_no_open_file(tmp_path, leader):
    async with cluster(tmp_path) as nodes:
        peer = await nodes["n1"].peer()
        ino = ino_of(await peer.create(b"f"))
        assert not (await peer.unlink(b"f")).errno
        if leader != "n1":
            nodes.log.lead(leader)
        state = nodes.leader_state(leader)
        await resume(nodes[leader], peer, process=1, search=1)  # from before the file was opened
        await let_pass_async(0.5, "the leader would delete the file")
        resumed = await resume(nodes[leader], peer, process=1, search=2, open_inodes=[ino])
        assert not (await resumed.read(getattr=meta_pb2.GetAttr(ino=ino))).errno
        last = await resume(nodes[leader], peer, process=1, search=3)
        await last.send(meta_pb2.ClientFrame())
        await until(lambda: state.background.orphans.count == 0)


async def test_a_session_that_was_closed_by_the_old_leader_is_not_known_to_the_new_one(tmp_path):
    async with cluster(tmp_path) as nodes:
        peer = await nodes["n1"].peer()
        await peer.send(meta_pb2.ClientFrame(detach=True))
        assert (await peer.ending())[0] == End.OK
        nodes.log.lead("n2")
        ending = await refused_attach(nodes["n2"], session=peer.attached.session, secret=peer.attached.secret)
        assert ending[:2] == (End.NOT_FOUND, "no-session")


async def test_late_callbacks_of_an_old_leadership_do_not_touch_the_new_one(tmp_path):
    async with cluster(tmp_path) as nodes:
        peer = await nodes["n1"].peer()
        old = nodes.leader_state("n1")
        session = old.sessions.get(peer.attached.session)
        stream = session.stream
        nodes.log.lead("n2")
        nodes.log.lead("n1")
        new = nodes.leader_state("n1")
        resumed = await resume(nodes["n1"], peer)
        request = meta_pb2.Request(id=1, getattr=meta_pb2.GetAttr(ino=resumed.root)).SerializeToString()
        old.stream_handler.take(session, stream, meta_pb2.ClientFrame(requests=[request]).SerializeToString())
        old.stream_handler.leave(session, stream)
        old.tables.streams.close(stream.ending)
        assert new.sessions.get(session.id).stream is not None
        assert len(new.tables.streams) == 1
        assert not (await resumed.create(b"f")).errno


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


async def test_a_pending_open_of_a_closed_stream_does_not_keep_the_file_open(tmp_path):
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


# --- nothing waits forever -----------------------------------------------------------------------------------------


async def test_a_read_without_a_quorum_times_out_and_closes_the_stream(tmp_path):
    async with cluster(tmp_path, wait_max_s=1.0) as nodes:
        peer = await nodes["n1"].peer()
        nodes.log.quorum = False
        await peer.send_requests(meta_pb2.Request(id=1, getattr=meta_pb2.GetAttr(ino=peer.root)))
        assert (await peer.ending())[:2] == (End.UNAVAILABLE, "no-quorum")
        ending = await refused_attach(nodes["n1"])
        assert ending[:2] == (End.UNAVAILABLE, "no-quorum")
        nodes.log.heal()
        assert not (await (await resume(nodes["n1"], peer)).create(b"f")).errno


async def test_a_change_that_times_out_without_a_majority_is_applied_exactly_once(tmp_path):
    async with cluster(tmp_path, wait_max_s=1.0) as nodes:
        peer = await nodes["n1"].peer()
        nodes.log.quorum = False
        create = meta_pb2.Create(parent=peer.root, name=b"f", mode=0o644, exclusive=True)
        await peer.send_requests(meta_pb2.Request(id=1, seq=1, create=create))
        assert (await peer.ending())[:2] == (End.UNAVAILABLE, "no-quorum")
        assert not peer.order, "it was answered"
        nodes.log.heal()
        resumed = await resume(nodes["n1"], peer)
        ino = ino_of(await resumed.lookup(b"f"))
        assert ino_of(await resumed.change(seq=1, create=create)) == ino
        # The table of open files observed the entry, although no caller was waiting for it.
        assert nodes.leader_state("n1").tables.open_files.held(ino)


@pytest.mark.full
async def test_a_session_whose_open_was_cancelled_is_tracked_and_expires(tmp_path):
    async with cluster(tmp_path, wait_max_s=1.0, session_ttl_s=3.0) as nodes:
        leader_state = nodes.leader_state("n1")
        stranger = nodes["n1"].stranger()
        await stranger.send(meta_pb2.ClientFrame(attach=meta_pb2.Attach(volume="vol", protocol=PROTOCOL)))
        await until(lambda: len(leader_state.sessions))
        nodes.log.quorum = False
        opening = asyncio.ensure_future(leader_state.sessions.open(1, 2, "nobody waits"))
        await until(lambda: nodes.log.pending)
        opening.cancel()
        nodes.log.heal()
        await until(lambda: len(leader_state.sessions) == 2)
        await until(lambda: len(leader_state.sessions) == 0)


async def test_admin_calls_without_a_majority_time_out(tmp_path):
    async with cluster(tmp_path, wait_max_s=1.0) as nodes, nodes["n1"].admin_stub() as stub:
        nodes.log.quorum = False
        for call in (stub.GetVolume(admin_pb2.GetVolumeRequest(name="vol")), nodes["n1"].make_volume("other")):
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await call
            assert caught.value.code() is Code.UNAVAILABLE
            assert dict(tuple(caught.value.trailing_metadata()))["keelfs-reason"] == "no-quorum"


# --- shutdown --------------------------------------------------------------------------------------------------------


async def test_a_leader_that_stops_hands_over_first(tmp_path):
    async with cluster(tmp_path) as nodes:
        nodes.node("n1").transfers_to = "n2"
        peer = await nodes["n1"].peer()
        await nodes["n1"].server.stop()
        assert nodes.log.leader == "n2"
        code, reason, *_ = await peer.ending()
        assert (code, reason) == (End.UNAVAILABLE, "not-leader")
        resumed = await resume(nodes["n2"], peer)
        assert not (await resumed.create(b"f")).errno


async def test_a_leader_stops_even_if_no_other_node_takes_over(tmp_path):
    async with cluster(tmp_path) as nodes:
        peer = await nodes["n1"].peer()
        async with asyncio.timeout(60):
            await nodes["n1"].server.stop()
        assert (await peer.ending())[1] == "stopping"
