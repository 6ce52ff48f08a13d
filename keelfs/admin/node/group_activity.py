"""Joins the activity of several Raft groups into that of their cluster, and says which volume to move."""

from __future__ import annotations

from collections import defaultdict
from itertools import chain
from typing import TYPE_CHECKING, Final

from keelfs.admin.node import all_groups
from keelfs.admin.node.all_groups import Gathered
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.protocol.volume_lists import joined_volumes
from keelfs.protos import activity_pb2 as pb
from keelfs.protos.latency import Durations, quantile_s
from keelfs.protos.session_limits import MOUNTS_PAGE_DEFAULT, MOUNTS_PAGE_MAX
from keelfs.protos.user_loads import busiest, load_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence

    from keelfs.admin_client import AdminClient
    from keelfs.protos import admin_pb2

MOVE: Final = "group-busy"  # the cause of the hint
#: Parts of a core. A group is much busier than another from BUSY on, if it also has twice the other's load.
BUSY: Final = 0.5
_GAIN_MIN: Final = 0.05
_LISTED_MAX: Final = 20
MOUNTS_MAX: Final = 5000
_PERIOD_S: Final = 20.0


class Leaders:
    """Asks the leaders of `groups`. Each method raises ClientError if none answers."""

    def __init__(
        self,
        groups: Iterable[admin_pb2.RaftGroup],
        connect: all_groups.Connect,
        limit_s: float | None = all_groups.PATIENCE_S,
    ) -> None:
        self._groups = tuple(groups)
        self._connect = connect
        self._limit_s = limit_s

    def ask(self, call: Callable[[AdminClient], all_groups.T]) -> Gathered[dict[int, all_groups.T]]:
        return all_groups.ask_leaders(self._groups, self._connect, call, self._limit_s)

    def volumes(self) -> Gathered[list[admin_pb2.Volume]]:
        found = self.ask(lambda client: client.own_volumes())
        return Gathered(joined_volumes(found.value.values()), found.missing)

    def overview(self) -> Gathered[pb.OverviewReply]:
        found = self.ask(lambda client: client.overview())
        joined = overview_of(found.value)
        server = next((at for one in self._groups for at in one.client), "SERVER")
        if (hint := move_hint(joined.groups, server)) is not None:
            joined.hints.insert(0, hint)
        return Gathered(joined, found.missing)

    def mounts(self, request: pb.MountsRequest) -> Gathered[pb.MountsReply]:
        """One page of all groups' mounts. Any group may have the whole page, so each sends its mounts up to its end."""
        end = request.offset + min(request.limit or MOUNTS_PAGE_DEFAULT, MOUNTS_PAGE_MAX)
        if end > MOUNTS_MAX:
            why = f"with several Raft groups, only the first {MOUNTS_MAX} mounts are listed; search, or choose a volume"
            raise ClientError(why, exit_code=ExitCode.USAGE)
        found = self.ask(lambda client: _first_mounts(client, request, end))
        replies = found.value.values()
        ranked = chain.from_iterable(zip(one.ranks, one.mounts, strict=True) for one in replies)
        every = [mount for _, mount in sorted(ranked, key=lambda pair: (pair[0].number, pair[0].text))]
        total, window_ms = sum(one.total for one in replies), max(one.window_ms for one in replies)
        return Gathered(pb.MountsReply(total=total, window_ms=window_ms, mounts=every[request.offset : end]), found.missing)

    def timeline(self) -> Gathered[pb.TimelineReply]:
        found = self.ask(lambda client: client.timeline().periods)
        return Gathered(pb.TimelineReply(periods=timeline_of(list(found.value.values()))), found.missing)

    def nearly_full(self) -> Gathered[list[pb.Limit]]:
        found = self.ask(lambda client: client.nearly_full())
        return Gathered(list(chain.from_iterable(found.value.values())), found.missing)


def _first_mounts(client: AdminClient, request: pb.MountsRequest, count: int) -> pb.MountsReply:
    reply, page = pb.MountsReply(), pb.MountsRequest()
    page.CopyFrom(request)
    for offset in range(0, count, MOUNTS_PAGE_MAX):
        page.offset, page.limit = offset, min(count - offset, MOUNTS_PAGE_MAX)
        reply.MergeFrom(client.mounts(page))
        if reply.total <= offset + MOUNTS_PAGE_MAX:
            break
    return reply


def overview_of(replies: Mapping[int, pb.OverviewReply]) -> pb.OverviewReply:
    every = replies.values()
    ranked = [(rank, _in_group(hint, number)) for number, one in replies.items() for rank, hint in enumerate(one.hints)]
    hot, growing, users = (chain.from_iterable(getattr(one, name) for one in every) for name in ("hot", "growing", "users"))
    return pb.OverviewReply(
        window_ms=max(one.window_ms for one in every),
        sessions=sum(one.sessions for one in every),
        at_mounts=_rates(one.at_mounts for one in every),
        at_leader=_rates(one.at_leader for one in every),
        at_store=_rates(one.at_store for one in every),
        read_bytes_per_s=sum(one.read_bytes_per_s for one in every),
        written_bytes_per_s=sum(one.written_bytes_per_s for one in every),
        store_errors_per_s=sum(one.store_errors_per_s for one in every),
        hot=sorted(hot, key=lambda one: -one.changes_per_s)[:_LISTED_MAX],
        growing=sorted(growing, key=lambda one: (-one.bytes_per_s, -one.inodes_per_s))[:_LISTED_MAX],
        users=[pb.UserLoad(**one._asdict()) for one in busiest(map(load_of, users), _LISTED_MAX)],
        hints=[hint for _, hint in sorted(ranked, key=lambda pair: pair[0])[: _LISTED_MAX - 1]],
        groups=chain.from_iterable(one.groups for one in every),
    )


def _in_group(hint: pb.Hint, number: int) -> pb.Hint:
    if not hint.volume and not hint.session:  # it is about the leader, or about many mounts
        hint.text = f"Raft group {number}: {hint.text}"
    return hint


def _rates(lists: Iterable[Iterable[pb.Rate]]) -> list[pb.Rate]:
    by_operation: defaultdict[str, list[pb.Rate]] = defaultdict(list)
    for one in chain.from_iterable(lists):
        by_operation[one.operation].append(one)
    found = []
    for operation, parts in by_operation.items():
        whole = Durations.total(Durations(list(one.counts), one.mean_s * sum(one.counts)) for one in parts if one.counts)
        rate = pb.Rate(operation=operation, per_s=sum(one.per_s for one in parts))
        rate.mean_s = whole.sum_s / max(sum(whole.counts), 1)
        rate.p50_s, rate.p99_s = quantile_s(whole.counts, 0.5), quantile_s(whole.counts, 0.99)
        found.append(rate)
    return sorted(found, key=lambda one: (bool(one.operation), -one.per_s, one.operation))


def timeline_of(timelines: Sequence[Sequence[pb.Period]]) -> list[pb.Period]:
    """Merge the groups' timelines at the times of the longest one. The latency is that of the slowest group."""
    found = []
    for age_s in [one.age_s for one in max(timelines, key=len)]:
        nearest = [min(periods, key=lambda one: abs(one.age_s - age_s)) for periods in timelines if periods]
        parts = [one for one in nearest if abs(one.age_s - age_s) <= _PERIOD_S]
        found.append(
            pb.Period(
                age_s=age_s,
                operations_per_s=sum(one.operations_per_s for one in parts),
                read_bytes_per_s=sum(one.read_bytes_per_s for one in parts),
                written_bytes_per_s=sum(one.written_bytes_per_s for one in parts),
                errors_per_s=sum(one.errors_per_s for one in parts),
                p99_s=max([one.p99_s for one in parts if one.HasField("p99_s")], default=None),
            )
        )
    return found


def move_hint(groups: Sequence[pb.GroupActivity], server: str) -> pb.Hint | None:
    """The busiest volume whose move would relieve a busy group. A volume's share of its group's requests stands for its
    share of the CPU. One that makes nearly all the load stays, because it would only make another group as busy."""
    target = min((one for one in groups if not one.draining), key=lambda one: one.cpu_ratio, default=None)
    for source in sorted(groups, key=lambda one: -one.cpu_ratio):
        if target is None or source.cpu_ratio < max(BUSY, 2 * target.cpu_ratio):
            break
        for volume in source.busiest:
            share = volume.requests_per_s / max(source.requests_per_s, volume.requests_per_s, 1.0)
            if volume.movable and _GAIN_MIN <= share * source.cpu_ratio <= source.cpu_ratio - target.cpu_ratio - _GAIN_MIN:
                return pb.Hint(
                    cause=MOVE,
                    text=f"Raft group {source.number} uses {source.cpu_ratio:.0%} of a core and group {target.number} only "
                    f"{target.cpu_ratio:.0%}; volume {volume.name} makes {share:.0%} of the former's requests.",
                    advice=f"Move it with `keelfs volume move keel://{server}/{volume.name} --group {target.number}`.",
                    volume=volume.name,
                )
    return None
