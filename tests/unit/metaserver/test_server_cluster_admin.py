"""The administrative calls about a cluster, on a leader, on a follower and on a single node."""

from __future__ import annotations

import asyncio
import errno
import uuid
from unittest.mock import AsyncMock

import grpc
import pytest

from keelfs.admin.node.free_ports import free_ports
from keelfs.core import keys
from keelfs.metaserver.admin.admin_service import RENEW_S
from keelfs.metaserver.store import marks
from keelfs.protos import admin_pb2, admin_pb2_grpc, policy_pb2, raft_pb2
from keelfs.raft.cluster.replicator import ClusterReplicator
from keelfs.raft.image.file import ImageReader
from keelfs.raft.log.disk import RealDisk
from tests.kit.servers.stream_peer import ino_of, serving
from tests.kit.waiting import let_pass_async, until
from tests.unit.metaserver.admin_calls import refused
from tests.unit.metaserver.archived import ask
from tests.unit.metaserver.fake_cluster import CLUSTER_ID, cluster

pytestmark = pytest.mark.asyncio(loop_scope="session")
Code = grpc.StatusCode


def learner(name="n3", port=3):
    address = f"127.0.0.1:{port}"
    return admin_pb2.AddMemberRequest(
        name=name, incarnation=str(uuid.uuid5(uuid.NAMESPACE_DNS, name)), peer=address, client=address, admin=address
    )


# --- a cluster ------------------------------------------------------------------------------------------------------


async def test_both_the_leader_and_a_follower_list_the_members(tmp_path):
    async with cluster(tmp_path) as nodes:
        for name, lag_known in (("n1", True), ("n2", False)):
            async with nodes[name].admin_stub() as stub:
                reply = await stub.Members(admin_pb2.MembersRequest())
            assert (reply.cluster_id, reply.leader, reply.name) == (CLUSTER_ID, "n1", name)
            assert [member.name for member in reply.members] == ["n1", "n2"]
            assert all(member.reachable and member.voter for member in reply.members)
            assert [member.client for member in reply.members] == [nodes["n1"].listen, nodes["n2"].listen]
            if lag_known:
                assert {member.match_index for member in reply.members} == {len(nodes.log.entries)}
                assert {member.lag for member in reply.members} == {0}


async def test_a_member_is_added_promoted_and_removed(tmp_path):
    async with cluster(tmp_path) as nodes, nodes["n1"].admin_stub() as stub:
        added = await stub.AddMember(learner())
        assert [(m.name, m.voter, m.reachable) for m in added.members] == [
            ("n1", True, True),
            ("n2", True, True),
            ("n3", False, False),
        ]
        assert await refused(stub.AddMember(learner())) == (Code.INVALID_ARGUMENT, "refused", errno.EINVAL)
        assert (await stub.PromoteMember(admin_pb2.MemberRequest(name="n3"))).members[2].voter
        removed = await stub.RemoveMember(admin_pb2.MemberRequest(name="n3"))
        assert [m.name for m in removed.members] == ["n1", "n2"]
        invalid = admin_pb2.AddMemberRequest(name="n4", incarnation="x" * 100_000, peer="h:1", client="h:2", admin="h:3")
        assert (await refused(stub.AddMember(invalid)))[:2] == (Code.INVALID_ARGUMENT, "bad-incarnation")
        unknown = stub.RemoveMember(admin_pb2.MemberRequest(name="n9"))
        assert (await refused(unknown))[:2] == (Code.INVALID_ARGUMENT, "refused")


async def test_a_membership_change_that_would_lose_the_quorum_needs_force(tmp_path):
    async with cluster(tmp_path, ("n1",)) as nodes, nodes["n1"].admin_stub() as stub:
        await stub.AddMember(learner())
        lost = admin_pb2.MemberRequest(name="n3")
        assert await refused(stub.PromoteMember(lost)) == (Code.FAILED_PRECONDITION, "refused", errno.EBUSY)
        assert (await stub.PromoteMember(admin_pb2.MemberRequest(name="n3", force=True))).members[1].voter


async def test_a_follower_refuses_the_leaders_calls_and_names_its_admin_address(tmp_path):
    async with cluster(tmp_path) as nodes, nodes["n2"].admin_stub() as stub:
        calls = [
            stub.CreateVolume(admin_pb2.CreateVolumeRequest(name="x")),
            stub.DestroyVolume(admin_pb2.DestroyVolumeRequest(name="vol")),
            stub.AddMember(learner()),
            stub.PromoteMember(admin_pb2.MemberRequest(name="n2")),
            stub.RemoveMember(admin_pb2.MemberRequest(name="n2")),
            stub.TransferLeadership(admin_pb2.TransferLeadershipRequest(name="n2")),
            stub.MarkDigest(admin_pb2.MarkDigestRequest()),
            stub.ListVolumes(admin_pb2.ListVolumesRequest()),  # these three would lack the changes in the mounts' journals
            stub.GetVolume(admin_pb2.GetVolumeRequest(name="vol")),
            stub.InodeInfo(admin_pb2.InodeInfoRequest(volume="vol", path=b"/")),
        ]
        for call in calls:
            assert await refused(call, "keelfs-leader") == (Code.UNAVAILABLE, "not-leader", errno.EAGAIN, nodes["n1"].admin)
        nodes.log.lead(None)
        assert (await refused(stub.AddMember(learner()), "keelfs-leader"))[3] == ""


async def test_a_node_without_a_leader_refuses_queries_about_files(tmp_path):
    """Regression: the node waited for the election, and then answered without the changes in the mounts' journals."""
    async with cluster(tmp_path) as nodes, nodes["n2"].admin_stub() as stub:
        nodes.log.lead(None)
        nodes.node("n2").read_barrier = AsyncMock()  # a real one waits for the election, and then succeeds
        call = stub.Summary(admin_pb2.SummaryRequest(volume="vol"))
        assert await refused(call, "keelfs-leader") == (Code.UNAVAILABLE, "not-leader", errno.EAGAIN, "")


async def test_a_leader_deposed_while_it_awaits_journals_redirects_to_its_successor(tmp_path, monkeypatch):
    async with cluster(tmp_path) as nodes, nodes["n1"].admin_stub() as stub:

        async def reported(*_):
            nodes.log.lead("n2")

        monkeypatch.setattr(nodes.leader_state("n1").leases, "await_reports", reported)
        call = stub.Summary(admin_pb2.SummaryRequest(volume="vol"))
        assert await refused(call, "keelfs-leader") == (Code.UNAVAILABLE, "not-leader", errno.EAGAIN, nodes["n2"].admin)


async def test_a_follower_answers_admin_reads_after_a_read_barrier(tmp_path):
    async with cluster(tmp_path) as nodes, nodes["n2"].admin_stub() as stub:
        before = nodes.node("n2").barriers
        await stub.ListGrants(admin_pb2.ListGrantsRequest())
        assert not (await stub.GetBackups(admin_pb2.GetBackupsRequest())).store
        assert nodes.node("n2").barriers == before + 2
        status = await stub.Status(admin_pb2.StatusRequest())
        assert (status.name, status.role, status.leader) == ("n2", "follower", "n1")
        assert status.index_applied == status.index_committed == status.index_last == len(nodes.log.entries)


async def test_a_command_sent_to_a_follower_sees_the_unsent_changes_of_leaseholders(tmp_path, monkeypatch):
    """Regression: `mkdir DIR; keelfs policy set DIR` failed with ENOENT, and a dump lacked the newest files."""
    async with cluster(tmp_path) as nodes:
        peer, created = await nodes["n1"].peer(), []

        async def reported(*_):  # as a leaseholder would, when the leader asks
            created.append(await peer.create(b"%d" % len(created)))

        monkeypatch.setattr(nodes.leader_state("n1").leases, "await_reports", reported)
        summary = await ask(nodes["n2"], lambda client: client.summary("vol", path=b"0", ino=0, depth=0, entries=0))
        assert summary.ListFields()
        preview = policy_pb2.PreviewRequest(volume="vol", path=b"1")
        assert (await ask(nodes["n2"], lambda client: list(client.preview_policy(preview))))[-1].ino == ino_of(created[1])


async def test_leadership_is_handed_over_on_request(tmp_path):
    async with cluster(tmp_path) as nodes, nodes["n1"].admin_stub() as stub:
        assert (await stub.TransferLeadership(admin_pb2.TransferLeadershipRequest(name="n2"))).leader == "n2"
        assert nodes.leader_state("n1") is None
        assert nodes.leader_state("n2") is not None


async def test_all_nodes_report_the_same_digest_at_a_marked_log_index(tmp_path):
    async with cluster(tmp_path) as nodes:
        async with nodes["n1"].admin_stub() as stub:
            index = (await stub.MarkDigest(admin_pb2.MarkDigestRequest())).index
        replies = []
        for name in ("n1", "n2"):
            async with nodes[name].admin_stub() as stub:
                replies.append(await stub.Digest(admin_pb2.DigestRequest(index=index, timeout_ms=5000)))
        assert replies[0] == replies[1]
        assert replies[0].index == index
        assert replies[0].keys > 0
        async with nodes["n2"].admin_stub() as stub:
            later = stub.Digest(admin_pb2.DigestRequest(index=index + 100, timeout_ms=50))
            assert (await refused(later))[:2] == (Code.DEADLINE_EXCEEDED, "no-digest")
            earlier = stub.Digest(admin_pb2.DigestRequest(index=index - 1, timeout_ms=5000))
            assert (await refused(earlier))[:2] == (Code.NOT_FOUND, "no-digest")


# --- a single node --------------------------------------------------------------------------------------------------


async def test_a_single_node_lists_itself_and_refuses_membership_changes(tmp_path):
    async with serving(tmp_path) as harness, harness.admin_stub() as stub:
        reply = await stub.Members(admin_pb2.MembersRequest())
        (member,) = reply.members
        assert (member.client, member.admin, member.reachable, member.lag) == (harness.listen, harness.admin, True, 0)
        assert reply.leader == reply.name == member.name
        with pytest.raises(grpc.aio.AioRpcError, match="keelfs cluster init"):
            await stub.AddMember(learner())
        with pytest.raises(grpc.aio.AioRpcError, match="there is no other voter"):
            await stub.TransferLeadership(admin_pb2.TransferLeadershipRequest())
        index = (await stub.MarkDigest(admin_pb2.MarkDigestRequest())).index
        digest = await stub.Digest(admin_pb2.DigestRequest(index=index, timeout_ms=5000))
        assert (digest.index, len(digest.chain)) == (index, 16)


async def test_a_single_server_restarted_at_a_new_address_serves_at_once(tmp_path):
    async with serving(tmp_path) as harness:
        assert not (await (await harness.peer()).create(b"old")).errno
    async with serving(tmp_path, volume=False, listen="127.0.0.2:0") as harness, harness.admin_stub() as stub:
        assert harness.server.leader_state is not None
        (member,) = (await stub.Members(admin_pb2.MembersRequest())).members
        assert (member.client, member.peer) == (harness.listen, "")
        assert not (await (await harness.peer()).lookup(b"old")).errno


async def test_a_single_server_with_a_name_reports_it_as_the_leader(tmp_path):
    async with serving(tmp_path, volume=False, name="alpha") as harness, harness.admin_stub() as stub:
        for reply in (await stub.Status(admin_pb2.StatusRequest()), await stub.Members(admin_pb2.MembersRequest())):
            assert reply.leader == reply.name == "alpha"


async def test_a_single_server_refuses_calls_until_it_has_replayed_its_log(tmp_path, monkeypatch):
    """Before that, its state may lack acknowledged changes, such as the revocation of a grant."""
    (port,), replayed, reasons = free_ports(1, 2), ClusterReplicator.replayed, []

    async def ask_during_replay(replicator):
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
            reasons.append((await refused(admin_pb2_grpc.AdminStub(channel).Status(admin_pb2.StatusRequest())))[1])
        await replayed(replicator)

    monkeypatch.setattr(ClusterReplicator, "replayed", ask_during_replay)
    async with serving(tmp_path, admin=f"127.0.0.1:{port}"):
        assert reasons == ["starting"]


async def test_digest_ranges_cover_all_keys_and_reveal_no_file_name(tmp_path, monkeypatch):
    monkeypatch.setattr(marks, "RANGE_KEYS", 3)
    async with serving(tmp_path) as harness, harness.admin_stub() as stub:
        peer = await harness.peer()
        for number in range(7):
            await peer.create(b"secret%d" % number)
        request, replies = admin_pb2.MarkDigestRequest(), []
        while not replies or replies[-1].end:
            request.previous_index = (await stub.MarkDigest(request)).index
            replies.append(await stub.Digest(admin_pb2.DigestRequest(index=request.previous_index)))
            request.after = replies[-1].end
        assert {reply.keys for reply in replies[:-1]} == {3}
        assert sum(reply.keys for reply in replies) == len(list(harness.server.store.full_scan()))
        assert not [reply for reply in replies if b"secret" in reply.end]


async def test_a_single_node_saves_a_readable_image(tmp_path):
    async with serving(tmp_path / "data") as harness, harness.admin_stub() as stub:
        pieces = [piece async for piece in stub.SaveImage(admin_pb2.SaveImageRequest()) if piece.data]
        applied = (await stub.Status(admin_pb2.StatusRequest())).index_applied
        assert not list((tmp_path / "data").glob("images/*"))
    data = b"".join(piece.data for piece in pieces)
    assert {piece.size for piece in pieces} == {len(data)}
    assert {piece.index for piece in pieces} == {applied}
    file = tmp_path / "saved"
    file.write_bytes(data)
    with ImageReader(RealDisk(), str(file)) as reader:
        assert reader.header.index == applied
        assert sum(map(len, reader.chunks())) > 0


async def test_a_second_image_save_is_refused_until_the_first_caller_disconnects(tmp_path):
    async with cluster(tmp_path) as nodes, nodes["n1"].admin_stub() as stub:
        saving = asyncio.Event()

        async def save_image():
            saving.set()
            await asyncio.get_running_loop().create_future()

        async def is_free():
            return (await refused(stub.SaveImage(admin_pb2.SaveImageRequest()).read()))[1] != "busy"

        node = nodes.node("n1")
        refuse, node.save_image = node.save_image, save_image
        first = stub.SaveImage(admin_pb2.SaveImageRequest())
        await saving.wait()
        assert not await is_free()
        node.save_image = refuse
        first.cancel()
        await until(is_free)


async def test_renewing_the_leader_state_does_not_fail_a_slow_repair_step(tmp_path, monkeypatch):
    async with serving(tmp_path) as harness:
        server, caller = harness.server, AsyncMock(identity="")
        first, second = (raft_pb2.Repair(changes=[{"key": keys.xattr(1, name), "value": b"x"}]) for name in (b"a", b"b"))
        leader_state, call = server.leader_state, server.leader_state.writes.call

        async def slow_call(*arguments, **options):
            await let_pass_async(3 * RENEW_S, "the renewal becomes due meanwhile")
            return await call(*arguments, **options)

        monkeypatch.setattr(leader_state.writes, "call", slow_call)
        for step in (first, second):
            assert (await server.admin.Repair(step, caller)).changes == 1
        await until(lambda: server.leader_state is not leader_state)
