"""Merges the activity of several Raft groups into a cluster-wide view, and suggests which volume to move."""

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

    from keelfs.protos import admin_pb2
    from keelfs.rpc.admin_client import AdminClient

MOVE: Final = "group-busy"  # the cause of the hint
#: CPU use as a fraction of a core. A group is much busier than another if it uses at least BUSY, and twice as much as the
#: other.
BUSY: Final = 0.5
_GAIN_MIN: Final = 0.05
_LISTED_MAX: Final = 20
MOUNTS_MAX: Final = 5000
_PERIOD_S: Final = 20.0


class Leaders:
    """Queries the leaders of `groups`. Each method raises ClientError if none responds."""

    def __init__(
        self,
        groups: Iterable[admin_pb2.RaftGroup],
        connect: all_groups.Connect,
        limit_s: float | None = all_groups.GROUP_TIMEOUT_S,
    ) -> None:
        self._groups = tuple(groups)
        self._connect = connect
        self._limit_s = limit_s

    def ask[T](self, call: Callable[[AdminClient], T]) -> Gathered[dict[int, T]]:
        return all_groups.ask_leaders(self._groups, self._connect, call, self._limit_s)

    def volumes(self) -> Gathered[list[admin_pb2.Volume]]:
        gathered = self.ask(lambda client: client.own_volumes())
        return Gathered(joined_volumes(gathered.value.values()), gathered.missing)

    def overview(self) -> Gathered[pb.OverviewReply]:
        gathered = self.ask(lambda client: client.overview())
        joined = overview_of(gathered.value)
        server = next((address for group in self._groups for address in group.client), "SERVER")
        if (hint := move_hint(joined.groups, server)) is not None:
            joined.hints.insert(0, hint)
        return Gathered(joined, gathered.missing)

    def mounts(self, request: pb.MountsRequest) -> Gathered[pb.MountsReply]:
        """Return one page of the mounts of all groups.

        The whole page may come from a single group, so each group sends all its mounts up to the end of the page.
        """
        end = request.offset + min(request.limit or MOUNTS_PAGE_DEFAULT, MOUNTS_PAGE_MAX)
        if end > MOUNTS_MAX:
            message = f"with several Raft groups, only the first {MOUNTS_MAX} mounts are listed; search, or choose a volume"
            raise ClientError(message, exit_code=ExitCode.USAGE)
        gathered = self.ask(lambda client: _first_mounts(client, request, end))
        replies = gathered.value.values()
        ranked = chain.from_iterable(zip(reply.ranks, reply.mounts, strict=True) for reply in replies)
        mounts = [mount for _, mount in sorted(ranked, key=lambda pair: (pair[0].number, pair[0].text))]
        total = sum(reply.total for reply in replies)
        window_ms = max(reply.window_ms for reply in replies)
        return Gathered(pb.MountsReply(total=total, window_ms=window_ms, mounts=mounts[request.offset : end]), gathered.missing)

    def timeline(self) -> Gathered[pb.TimelineReply]:
        gathered = self.ask(lambda client: client.timeline().periods)
        return Gathered(pb.TimelineReply(periods=timeline_of(list(gathered.value.values()))), gathered.missing)

    def nearly_full(self) -> Gathered[list[pb.Limit]]:
        gathered = self.ask(lambda client: client.nearly_full())
        return Gathered(list(chain.from_iterable(gathered.value.values())), gathered.missing)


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
    overviews = replies.values()
    ranked = [(rank, _in_group(hint, number)) for number, reply in replies.items() for rank, hint in enumerate(reply.hints)]
    hot, growing, users = (
        chain.from_iterable(getattr(reply, name) for reply in overviews) for name in ("hot", "growing", "users")
    )
    return pb.OverviewReply(
        window_ms=max(reply.window_ms for reply in overviews),
        sessions=sum(reply.sessions for reply in overviews),
        at_mounts=_rates(reply.at_mounts for reply in overviews),
        at_leader=_rates(reply.at_leader for reply in overviews),
        at_store=_rates(reply.at_store for reply in overviews),
        read_bytes_per_s=sum(reply.read_bytes_per_s for reply in overviews),
        written_bytes_per_s=sum(reply.written_bytes_per_s for reply in overviews),
        store_errors_per_s=sum(reply.store_errors_per_s for reply in overviews),
        hot=sorted(hot, key=lambda entry: -entry.changes_per_s)[:_LISTED_MAX],
        growing=sorted(growing, key=lambda entry: (-entry.bytes_per_s, -entry.inodes_per_s))[:_LISTED_MAX],
        users=[pb.UserLoad(**load._asdict()) for load in busiest(map(load_of, users), _LISTED_MAX)],
        hints=_listed(hint for _, hint in sorted(ranked, key=lambda pair: pair[0])),
        groups=chain.from_iterable(reply.groups for reply in overviews),
    )


def _listed(hints: Iterable[pb.Hint]) -> list[pb.Hint]:
    """Return the first hints, and all that are about a limit, which each leader has bounded already."""
    places = iter(range(1, _LISTED_MAX))  # one is left for the hint to move a volume
    return [hint for hint in hints if hint.cause in ("volume-nearly-full", "quota-nearly-full") or next(places, 0)]


def _in_group(hint: pb.Hint, number: int) -> pb.Hint:
    if not hint.volume and not hint.session:  # the hint concerns the leader, or many mounts
        hint.text = f"Raft group {number}: {hint.text}"
    return hint


def _rates(lists: Iterable[Iterable[pb.Rate]]) -> list[pb.Rate]:
    by_operation: defaultdict[str, list[pb.Rate]] = defaultdict(list)
    for part in chain.from_iterable(lists):
        by_operation[part.operation].append(part)
    rates = []
    for operation, parts in by_operation.items():
        durations = Durations.total(
            Durations(list(part.counts), part.mean_s * sum(part.counts)) for part in parts if part.counts
        )
        rate = pb.Rate(operation=operation, per_s=sum(part.per_s for part in parts))
        rate.mean_s = durations.sum_s / max(sum(durations.counts), 1)
        rate.p50_s, rate.p99_s = quantile_s(durations.counts, 0.5), quantile_s(durations.counts, 0.99)
        rates.append(rate)
    return sorted(rates, key=lambda rate: (bool(rate.operation), -rate.per_s, rate.operation))


def timeline_of(timelines: Sequence[Sequence[pb.Period]]) -> list[pb.Period]:
    """Merge the groups' timelines, using the sample times of the longest. The latency is that of the slowest group."""
    merged = []
    for age_s in [period.age_s for period in max(timelines, key=len)]:
        nearest = [min(periods, key=lambda period: abs(period.age_s - age_s)) for periods in timelines if periods]
        parts = [period for period in nearest if abs(period.age_s - age_s) <= _PERIOD_S]
        merged.append(
            pb.Period(
                age_s=age_s,
                operations_per_s=sum(period.operations_per_s for period in parts),
                read_bytes_per_s=sum(period.read_bytes_per_s for period in parts),
                written_bytes_per_s=sum(period.written_bytes_per_s for period in parts),
                errors_per_s=sum(period.errors_per_s for period in parts),
                p99_s=max([period.p99_s for period in parts if period.HasField("p99_s")], default=None),
            )
        )
    return merged


def move_hint(groups: Sequence[pb.GroupActivity], server: str) -> pb.Hint | None:
    """Return a hint to move the busiest volume whose move would relieve a busy group, or None.

    A volume's share of the CPU is estimated from its share of the group's requests. A volume that causes nearly all the load is
    not suggested, because it would only make another group equally busy.
    """
    target = min((group for group in groups if not group.draining), key=lambda group: group.cpu_ratio, default=None)
    for source in sorted(groups, key=lambda group: -group.cpu_ratio):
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
