"""The rules that join several Raft groups into one view."""

from __future__ import annotations

import threading
from contextlib import nullcontext
from dataclasses import replace
from types import SimpleNamespace

import pytest

from keelfs.admin.node import all_groups, cluster_view, group_activity
from keelfs.admin.node.health import judge
from keelfs.admin.node.problems import Level
from keelfs.base.errors import ClientError
from keelfs.protos import activity_pb2 as pb
from keelfs.protos import admin_pb2
from keelfs.protos.latency import Durations
from keelfs.protos.session_limits import MOUNTS_PAGE_MAX
from tests.kit.servers.fake_admin import FakeCluster, admin_of


def group(number: int, cpu: float, *, draining: bool = False, **requests: float) -> pb.GroupActivity:
    busiest = [pb.VolumeActivity(name=name, requests_per_s=rate, movable=name != "fixed") for name, rate in requests.items()]
    return pb.GroupActivity(number=number, cpu_ratio=cpu, draining=draining, requests_per_s=100, busiest=busiest)


@pytest.mark.parametrize(
    ("groups", "move"),
    [
        ([group(1, 0.9, a=60, b=40), group(2, 0.3), group(3, 0.1)], "a --group 3"),
        ([group(1, 0.9, a=60, b=40), group(2, 0.3), group(3, 0.1, draining=True)], "a --group 2"),
        ([group(1, 0.9, fixed=60, b=40), group(2, 0.1)], "b --group 2"),
        ([group(1, 0.9, a=90, b=10), group(2, 0.1)], "b --group 2"),
        ([group(1, 1.0, a=100), group(2, 0.1), group(3, 0.8, b=50, c=50)], "b --group 2"),
        ([group(1, 0.9, a=99, b=1), group(2, 0.1)], None),
        ([group(1, 0.9, a=30, b=30), group(2, 0.5)], None),
        ([group(1, 0.4, a=50, b=50), group(2, 0.0)], None),
        ([group(1, 0.9, a=50, b=50), group(2, 0.0, draining=True)], None),
    ],
)
def test_a_volume_move_is_suggested_only_if_it_relieves_a_busy_group(groups: list[pb.GroupActivity], move: str | None) -> None:
    hint = group_activity.move_hint(groups, "h:1")
    assert (hint and hint.advice) == (move and f"Move it with `keelfs volume move keel://h:1/{move}`.")


def test_merged_rates_equal_those_of_one_leader_serving_all_requests() -> None:
    fast, slow = Durations(), Durations()
    fast.observe(0.001, 900)
    slow.observe(2.0, 100)
    rates = [pb.Rate(per_s=90, mean_s=0.001, counts=fast.counts), pb.Rate(per_s=10, mean_s=2, counts=slow.counts)]
    (joined,) = group_activity.overview_of({n: pb.OverviewReply(at_leader=[rate]) for n, rate in enumerate(rates)}).at_leader
    assert (joined.per_s, joined.mean_s) == (100, pytest.approx(0.2009))
    assert joined.p50_s < 0.001 < 1 < joined.p99_s


def test_a_new_leader_contributes_only_to_the_timeline_periods_it_has_seen() -> None:
    old = [pb.Period(age_s=age_s, operations_per_s=1, p99_s=0.1) for age_s in (65, 45, 25, 5, 0)]
    joined = group_activity.timeline_of([[pb.Period(operations_per_s=10, p99_s=2)], old, []])
    assert [(period.operations_per_s, period.p99_s) for period in joined] == [(1, 0.1)] * 3 + [(11, 2)] * 2


def test_mounts_are_paginated_across_groups_beyond_each_groups_page_limit() -> None:
    def connect(addresses: tuple[str, ...]) -> nullcontext[SimpleNamespace]:
        group_mounts = [pb.Mount(session=n) for n in range(int(addresses[0]), 2400, 2)]

        def mounts(request: pb.MountsRequest) -> pb.MountsReply:
            page = group_mounts[request.offset :][: min(request.limit, MOUNTS_PAGE_MAX)]
            return pb.MountsReply(
                total=len(group_mounts), mounts=page, ranks=[pb.MountsReply.Rank(number=mount.session) for mount in page]
            )

        return nullcontext(SimpleNamespace(mounts=mounts))

    leaders = group_activity.Leaders([admin_pb2.RaftGroup(number=n, admin=[str(n - 1)]) for n in (1, 2)], connect, None)
    page = leaders.mounts(pb.MountsRequest(sort="read", offset=1500, limit=50)).value
    assert (page.total, [mount.session for mount in page.mounts]) == (2400, list(range(1500, 1550)))
    with pytest.raises(ClientError, match="choose a volume"):
        leaders.mounts(pb.MountsRequest(offset=group_activity.MOUNTS_MAX))


def test_a_query_of_all_groups_times_out_on_a_hanging_group() -> None:
    released = threading.Event()
    answers = all_groups.ask([1, 2], lambda number: number == 1 or released.wait(), 1.0)
    released.set()
    assert (answers.value, list(answers.missing)) == ({1: True}, [2])


def test_health_merges_a_problem_shared_by_groups_and_lists_a_leaderless_group_first() -> None:
    fakes = [FakeCluster.of("n1", "n2", "n3", leader=leader) for leader in ("n1", "n2", "")]
    for fake in fakes:
        fake.silent.add("n3")
    first, *others = [
        replace(cluster_view.query_group([admin_of("n1")], fake_group.connect), group=n)
        for n, fake_group in enumerate(fakes, 1)
    ]
    verdict = judge(replace(first, others=tuple(others)))
    assert verdict.level is Level.DOWN
    assert [problem.text for problem in verdict.problems] == [
        "Raft group 3: there is no leader: 2 of 3 voters answer, and 2 are needed",
        f"Raft groups 1, 2, 3: n3 does not answer at {admin_of('n3')}",
    ]
