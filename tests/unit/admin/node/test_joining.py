"""Adding a node: which steps run once, which are repeated, and which are undone."""

from __future__ import annotations

import errno
from collections.abc import Iterator
from pathlib import Path

import pytest

from keelfs.admin.node import joining, node_settings
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.protos import admin_pb2
from keelfs.raft.log.disk import RealDisk
from keelfs.raft.log.identity import load_identity
from tests.kit.servers.fake_admin import CLUSTER, FakeCluster, FakeNode, member, refusal

SETTINGS = node_settings.complete(name="n2", listen="127.0.0.1:200")


@pytest.fixture
def cluster() -> FakeCluster:
    return FakeCluster.of("n1")


@pytest.fixture
def leader(cluster: FakeCluster) -> FakeNode:
    return FakeNode(cluster, "n1")


def test_a_node_with_an_empty_data_directory_joins_as_a_learner(cluster: FakeCluster, leader: FakeNode, tmp_path: Path) -> None:
    joining.add(leader, tmp_path / "n2", SETTINGS)
    added = cluster.membership.get("n2")
    assert added is not None
    assert (added.peer, added.client, added.admin, added.voter) == ("127.0.0.1:202", "127.0.0.1:200", "127.0.0.1:201", False)
    identity = load_identity(RealDisk(), str(tmp_path / "n2"))
    assert identity is not None
    assert (identity.cluster_id, identity.node_id) == (CLUSTER, added.incarnation)
    assert node_settings.read(tmp_path / "n2") == SETTINGS


def test_adding_a_node_twice_changes_nothing(cluster: FakeCluster, leader: FakeNode, tmp_path: Path) -> None:
    joining.add(leader, tmp_path, SETTINGS)
    before = cluster.membership
    joining.add(leader, tmp_path, SETTINGS)
    assert cluster.membership == before
    assert cluster.calls.count("n1 add") == 1


def test_a_node_whose_join_is_refused_keeps_an_empty_data_directory(
    cluster: FakeCluster, leader: FakeNode, tmp_path: Path
) -> None:
    duplicate = node_settings.complete(name="n1", listen="127.0.0.1:200")
    with pytest.raises(ClientError, match="another disk"):
        joining.add(leader, tmp_path, duplicate)
    assert list(tmp_path.iterdir()) == []
    joining.add(leader, tmp_path, SETTINGS)  # the directory is still usable


def test_adding_a_node_can_be_repeated_after_a_lost_reply(cluster: FakeCluster, leader: FakeNode, tmp_path: Path) -> None:
    def lose(call: str) -> None:
        if call == "add":
            raise ClientError("did not answer in time.", exit_code=ExitCode.UNAVAILABLE)

    cluster.refuse = lose
    with pytest.raises(ClientError, match="It is unknown whether node n2 was added; repeat the command"):
        joining.add(leader, tmp_path, SETTINGS)
    identity = load_identity(RealDisk(), str(tmp_path))
    cluster.refuse = lambda call: None
    joining.add(leader, tmp_path, SETTINGS)
    added = cluster.membership.get("n2")
    assert added is not None
    assert identity is not None
    assert added.incarnation == identity.node_id


def test_a_directory_of_another_cluster_is_refused(leader: FakeNode, tmp_path: Path) -> None:
    other = FakeCluster.of("n1")
    other.clusters = {"n1": "22222222-2222-2222-2222-222222222222"}
    joining.add(FakeNode(other, "n1"), tmp_path, SETTINGS)
    with pytest.raises(ClientError, match="belongs to cluster 2222"):
        joining.add(leader, tmp_path, SETTINGS)
    assert node_settings.read(tmp_path) == SETTINGS


def test_adding_a_node_refuses_a_data_directory_with_existing_state(leader: FakeNode, tmp_path: Path) -> None:
    (tmp_path / "state").mkdir()
    (tmp_path / "state" / "data.mdb").write_bytes(b"precious")
    with pytest.raises(ClientError, match="empty directory"):
        joining.add(leader, tmp_path, SETTINGS)
    assert (tmp_path / "state" / "data.mdb").read_bytes() == b"precious"
    assert node_settings.read(tmp_path) is None


class FakeClock:
    """A clock that advances only in `sleep`, and calls each function of `events` at its time in seconds."""

    def __init__(self, events: dict[int, object]) -> None:
        self.now = 0.0
        self._events: Iterator[tuple[int, object]] = iter(sorted(events.items()))
        self._next = next(self._events, None)

    def __call__(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        self.now += seconds
        while self._next is not None and self._next[0] <= self.now:
            self._next[1]()  # type: ignore[operator]
            self._next = next(self._events, None)


def promote_n2(cluster: FakeCluster, events: dict[int, object]) -> list[str]:
    """Promote n2 with a timeout of 10 s, and return the progress messages."""
    messages: list[str] = []
    time = FakeClock(events)
    joining.promote(FakeNode(cluster, "n1"), "n2", 10.0, messages.append, clock=time, sleep=time.sleep)
    return messages


def test_a_learner_is_promoted_when_it_has_started_and_caught_up() -> None:
    cluster = FakeCluster.of("n1", learners=("n2",))
    cluster.silent, cluster.lags = {"n2"}, {"n2": 40_000}
    messages = promote_n2(cluster, {2: cluster.silent.clear, 4: lambda: cluster.lags.update(n2=100)})
    assert messages == [
        "waiting: node n2 is not connected yet; start its server if it is not running",
        "waiting: node n2 lacks 40000 entries",
    ]
    assert cluster.membership.voters == {"n1", "n2"}


@pytest.mark.parametrize("is_voter", [False, True])
def test_promotion_waits_until_the_node_has_applied_the_log_that_it_holds(is_voter: bool) -> None:
    cluster = FakeCluster.of("n1", "n2") if is_voter else FakeCluster.of("n1", learners=("n2",))
    cluster.unapplied = {"n2": 900}
    steps = {8: lambda: cluster.unapplied.update(n2=500), 16: cluster.unapplied.clear}  # the first one restarts the timeout
    assert promote_n2(cluster, steps) == ["waiting: node n2 lacks 900 entries"]
    assert (cluster.membership.voters, cluster.unapplied) == ({"n1", "n2"}, {})
    cluster.unapplied = {"n2": 900}
    with pytest.raises(ClientError, match="no progress within 10 s: node n2 lacks 900 entries"):
        promote_n2(cluster, {})


def test_promoting_a_voter_returns_immediately() -> None:
    assert promote_n2(FakeCluster.of("n1", "n2"), {}) == []


def test_promotion_is_retried_while_the_leader_answers_ebusy() -> None:
    cluster = FakeCluster.of("n1", learners=("n2",))
    cluster.refuse = refusal(errno.EBUSY, times=3, of="promote")
    assert promote_n2(cluster, {}) == ["waiting: EBUSY"]
    assert cluster.calls.count("n1 promote") == 4


def test_promotion_times_out_if_the_learner_stays_behind() -> None:
    cluster = FakeCluster.of("n1", learners=("n2",))
    cluster.lags = {"n2": 40_000}
    with pytest.raises(ClientError, match=r"within 10 s: node n2 lacks 40000 entries. It stays a learner") as raised:
        promote_n2(cluster, {})
    assert raised.value.exit_code == ExitCode.UNAVAILABLE


def test_the_promotion_timeout_restarts_on_progress() -> None:
    cluster = FakeCluster.of("n1", learners=("n2",))
    cluster.lags = {"n2": 40_000}

    def image(done_mib: int, size_mib: int) -> object:
        return lambda: cluster.images.update(n2=admin_pb2.ImageProgress(done_bytes=done_mib << 20, size_bytes=size_mib << 20))

    steps = {1: image(1, 0), 9: image(2, 0), 17: image(1, 9), 25: image(9, 9), 50: cluster.images.clear}
    messages = promote_n2(cluster, steps | {58: lambda: cluster.lags.update(n2=20_000), 66: cluster.lags.clear})
    assert "waiting: node n2 receives a copy of the state: 1 of 9 MiB" in messages
    cluster = FakeCluster.of("n1", learners=("n2",))
    cluster.lags = {"n2": 40_000}
    with pytest.raises(ClientError, match="no progress within 10 s: node n2 receives"):
        promote_n2(cluster, {1: image(1, 9)})


def test_promoting_an_unknown_node_fails() -> None:
    with pytest.raises(ClientError, match="no node 'n2'"):
        promote_n2(FakeCluster.of("n1"), {})


class JustStartedNode:
    """A node that has just started, and does not know yet that it is a member."""

    def __init__(self, node: FakeNode, times: int) -> None:
        self._node = node
        self._times = times

    def members(self, *, at_leader: bool = False) -> admin_pb2.MembersReply:
        self._times -= 1
        return admin_pb2.MembersReply() if self._times >= 0 else self._node.members()

    def __getattr__(self, name: str) -> object:
        return getattr(self._node, name)


def test_promotion_retries_a_node_that_does_not_know_its_membership_yet() -> None:
    cluster = FakeCluster.of("n1", learners=("n2",))
    time = FakeClock({})
    joining.promote(JustStartedNode(FakeNode(cluster, "n1"), 3), "n2", 10, clock=time, sleep=time.sleep)  # type: ignore[arg-type]
    assert cluster.membership.voters == {"n1", "n2"}


def test_promotion_is_not_retried_after_a_permanent_error() -> None:
    cluster = FakeCluster.of("n1", learners=("n2",))
    cluster.refuse = refusal(errno.EINVAL, times=1, of="promote")
    with pytest.raises(ClientError, match="EINVAL"):
        promote_n2(cluster, {})


def test_the_fake_cluster_refuses_a_duplicate_member() -> None:
    cluster = FakeCluster.of("n1")
    leader = FakeNode(cluster, "n1")
    new = member("n3")
    leader.add_member(new.name, new.incarnation, new.peer, new.client, new.admin)
    with pytest.raises(ClientError, match="already a member"):
        leader.add_member(new.name, new.incarnation, new.peer, new.client, new.admin)
