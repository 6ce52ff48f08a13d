"""When a node counts as caught up."""

from __future__ import annotations

import errno
from pathlib import Path

import grpc
import pytest

from keelfs.metaserver.pace import Pace
from keelfs.protos import admin_pb2
from keelfs.raft.api import ReplicatorStatus
from keelfs.raft.log.disk import RealDisk
from keelfs.raft.offline.founding import join_cluster
from tests.kit.waiting import until
from tests.unit.metaserver.raft_nodes import Node, grown_cluster


def keeps_up(pace: Pace, now_s: float, *, applied: int, last: int, announced: int = 0, leader: str | None = "a") -> bool:
    pace.sample(ReplicatorStatus("follower", 1, leader, last, last, applied, 1, 0, announced), now_s)
    return pace.keeps_up


def test_a_node_that_starts_must_apply_all_that_the_leader_has() -> None:
    pace = Pace()
    assert not keeps_up(pace, 0, applied=5, last=5, leader=None)
    assert not keeps_up(pace, 1, applied=5, last=5, announced=900), "it has applied all that it has received"
    assert not keeps_up(pace, 2, applied=899, last=900)
    assert keeps_up(pace, 2.5, applied=900, last=950)


def test_a_node_that_has_caught_up_may_lag_as_far_as_the_health_check_allows() -> None:
    pace = Pace()
    assert all(keeps_up(pace, second, applied=0, last=second) for second in range(11))
    assert not keeps_up(pace, 11, applied=0, last=11)
    assert not keeps_up(pace, 12, applied=9, last=12)
    assert keeps_up(pace, 13, applied=11, last=13)


@pytest.mark.full
async def test_the_leader_promotes_a_node_only_after_it_has_applied_the_log(tmp_path: Path, monkeypatch) -> None:
    async with grown_cluster(tmp_path, ("n1",)) as [leader], leader.harness.admin_stub() as stub:
        learner = Node(tmp_path, tmp_path / "certs", "n2")
        join_cluster(RealDisk(), str(learner.data), leader.server.cluster_id)
        await learner.start()
        try:
            member, server = learner.member, learner.server
            fields = {name: getattr(member, name) for name in ("name", "incarnation", "peer", "client", "admin")}
            await stub.AddMember(admin_pb2.AddMemberRequest(**fields))

            def status() -> admin_pb2.MemberStatus:
                return leader.server.admin.members().members[1]

            await until(lambda: status().reachable and status().index_applied == status().match_index > 0)
            with monkeypatch.context() as patch:
                patch.setattr(server._replicator._node.events, "committed", lambda batch: None)  # it stops applying
                await leader.harness.make_volume("more")
                await until(lambda: status().behind and not status().lag, "a node that has the log, and is behind")
                with pytest.raises(grpc.aio.AioRpcError, match="has not applied the log") as refusal:
                    await stub.PromoteMember(admin_pb2.MemberRequest(name="n2"))
                assert dict(tuple(refusal.value.trailing_metadata()))["keelfs-errno"] == str(errno.EBUSY)
                await learner.stop()
            for _ in range(2):  # the second time, it has nothing to apply, and must still tell how far it is
                await learner.stop()
                await until(lambda: not status().reachable)
                leader.server._replicator._node.peers["n2"].applied = 0
                await learner.start()
                await until(lambda: status().reachable and not status().behind, "a node that has caught up")
            await stub.PromoteMember(admin_pb2.MemberRequest(name="n2"))
        finally:
            await learner.stop()
