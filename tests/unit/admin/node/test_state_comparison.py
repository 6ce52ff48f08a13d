"""Which nodes hold another state."""

from __future__ import annotations

from keelfs.admin.node.state_comparison import Comparison, compare
from tests.kit.servers.fake_admin import FakeCluster, FakeNode


def compared(cluster: FakeCluster) -> Comparison:
    return compare(FakeNode(cluster, "n1"), 1.0, cluster.connect)


def differing(found: Comparison) -> list[str]:
    return [node.name for node in found.nodes if node.differs]


def test_all_the_same() -> None:
    found = compared(FakeCluster.of("n1", "n2", learners=("n3",)))
    assert found.equal
    assert found.complete
    assert (found.index, [node.state for node in found.nodes]) == (1, [b"same".hex()] * 3)


def test_the_minority_is_wrong() -> None:
    cluster = FakeCluster.of("n1", "n2", "n3")
    cluster.digests = {"n2": b"other"}
    found = compared(cluster)
    assert not found.equal
    assert differing(found) == ["n2"]


def test_of_two_nobody_is_right() -> None:
    cluster = FakeCluster.of("n1", "n2")
    cluster.digests = {"n2": b"other"}
    assert differing(compared(cluster)) == ["n1", "n2"]


def test_who_does_not_answer_says_nothing() -> None:
    cluster = FakeCluster.of("n1", "n2", "n3")
    cluster.silent = {"n3"}
    found = compared(cluster)
    assert found.equal
    assert not found.complete
    assert "no server answers" in found.nodes[2].why


def test_silence_is_no_majority() -> None:
    cluster = FakeCluster.of("n1", "n2", "n3", "n4", "n5")
    cluster.silent, cluster.digests = {"n3", "n4", "n5"}, {"n1": b"other"}
    assert differing(compared(cluster)) == ["n1", "n2"]


def test_the_range_that_differs_is_named_and_the_rest_compared() -> None:
    cluster = FakeCluster.of("n1", "n2", "n3", "n4")
    cluster.ranges, cluster.wrong_in, cluster.digests, cluster.silent = 5, 3, {"n2": b"other"}, {"n4"}
    found = compared(cluster)
    assert (found.differences, differing(found)) == ((("02", "03", ("n2",)),), ["n2"])
    assert [node.keys for node in found.nodes] == [35, 35, 35, 0]
    assert found.nodes[0].state == found.nodes[2].state != found.nodes[1].state
    assert cluster.calls.count("n4 digest") == 1
    assert compare(FakeNode(cluster, "n1"), 1.0, cluster.connect, after=b"\3").equal
