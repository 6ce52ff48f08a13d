"""Comparing the states of the nodes, to find those that have diverged."""

from __future__ import annotations

from keelfs.admin.node.state_comparison import Comparison, compare
from tests.kit.servers.fake_admin import FakeCluster, FakeNode


def compared(cluster: FakeCluster) -> Comparison:
    return compare(FakeNode(cluster, "n1"), 1.0, cluster.connect)


def differing(comparison: Comparison) -> list[str]:
    return [node.name for node in comparison.nodes if node.differs]


def test_nodes_with_equal_digests_compare_equal() -> None:
    comparison = compared(FakeCluster.of("n1", "n2", learners=("n3",)))
    assert comparison.equal
    assert comparison.complete
    assert (comparison.index, [node.state for node in comparison.nodes]) == (1, [b"same".hex()] * 3)


def test_a_node_that_differs_from_the_majority_is_reported() -> None:
    cluster = FakeCluster.of("n1", "n2", "n3")
    cluster.digests = {"n2": b"other"}
    comparison = compared(cluster)
    assert not comparison.equal
    assert differing(comparison) == ["n2"]


def test_two_nodes_that_differ_are_both_reported() -> None:
    cluster = FakeCluster.of("n1", "n2")
    cluster.digests = {"n2": b"other"}
    assert differing(compared(cluster)) == ["n1", "n2"]


def test_an_unreachable_node_is_not_a_mismatch() -> None:
    cluster = FakeCluster.of("n1", "n2", "n3")
    cluster.silent = {"n3"}
    comparison = compared(cluster)
    assert comparison.equal
    assert not comparison.complete
    assert "no server answers" in comparison.nodes[2].why


def test_unreachable_nodes_do_not_form_a_majority() -> None:
    cluster = FakeCluster.of("n1", "n2", "n3", "n4", "n5")
    cluster.silent, cluster.digests = {"n3", "n4", "n5"}, {"n1": b"other"}
    assert differing(compared(cluster)) == ["n1", "n2"]


def test_a_differing_key_range_is_reported_and_the_comparison_continues() -> None:
    cluster = FakeCluster.of("n1", "n2", "n3", "n4")
    cluster.ranges, cluster.wrong_in, cluster.digests, cluster.silent = 5, 3, {"n2": b"other"}, {"n4"}
    comparison = compared(cluster)
    assert (comparison.differences, differing(comparison)) == ((("02", "03", ("n2",)),), ["n2"])
    assert [node.keys for node in comparison.nodes] == [35, 35, 35, 0]
    assert comparison.nodes[0].state == comparison.nodes[2].state != comparison.nodes[1].state
    assert cluster.calls.count("n4 digest") == 1
    assert compare(FakeNode(cluster, "n1"), 1.0, cluster.connect, after=b"\3").equal
