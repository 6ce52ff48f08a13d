"""The Activity service (protos/activity.proto).

It answers from the leader's memory and its local state: it needs no majority, recalls no lease, and waits for no mount.
Work that grows with the number of sessions or volumes is done in short steps.
"""

from __future__ import annotations

import contextlib
import errno
from collections.abc import AsyncIterator, Callable, Sequence
from typing import Any, Final

from keelfs import __version__
from keelfs.base.paced import paced
from keelfs.core import keys, quarantine, reads
from keelfs.core.access.grant import Role
from keelfs.core.cluster import catalog, moves
from keelfs.core.entry import QUOTA_DIRECTORY
from keelfs.core.errors import CorruptState, FsError
from keelfs.core.inode.usage import ledger
from keelfs.core.space.fullness import NEARLY_FULL
from keelfs.core.space.quotas import in_use
from keelfs.metaserver.activity import claims, directories, history
from keelfs.metaserver.activity.mount_reports import mean_s, without_locks
from keelfs.metaserver.activity.tally import LEADER
from keelfs.metaserver.admin import hints
from keelfs.metaserver.admin.base_service import AdminPortService, answering
from keelfs.metaserver.admin.call import Call
from keelfs.metaserver.admin.hints import MountView
from keelfs.metaserver.background import full_quotas
from keelfs.metaserver.background.limit_survey import FULL_NAMED_MAX, REPORTED_MAX, Fullest, LimitSurvey, capacity_ratio
from keelfs.metaserver.errors import AdminError
from keelfs.metaserver.groups import referrals
from keelfs.metaserver.leader.elected_state import ElectedState
from keelfs.metaserver.leader.leadership import Leadership
from keelfs.metaserver.replica.directory_paths import DirectoryPaths
from keelfs.metaserver.resources import ServerResources
from keelfs.metaserver.serving.leader_activity import ALL
from keelfs.protos import activity_pb2 as pb
from keelfs.protos import activity_pb2_grpc
from keelfs.protos.latency import Durations, quantile_s
from keelfs.protos.session_limits import MOUNTS_PAGE_DEFAULT, MOUNTS_PAGE_MAX
from keelfs.protos.user_loads import UserLoad, busiest

LISTED_MAX: Final = 20
# Limits the list of users while the mount reports are merged, so that each merge step stays short.
_USERS_MAX: Final = 500
_NAMES_MAX: Final = 10_000
# The most directory entries that are read to find names. Beyond that, a directory is shown by its inode number.
_ENTRIES_MAX: Final = 100_000


def _slowness_s(mount: MountView) -> float:
    """Return a mount's mean latency, or the age of its oldest unfinished request if the mount hangs.

    The mean alone would hide a hang, because it covers only finished requests.
    """
    longest_s = mount.moment.longest_wait_ms / 1000
    return max(mean_s(mount.recent.operations, mount.recent.operations_s), longest_s if longest_s >= 1 else 0.0)


#: The sort keys for mounts. The smallest value comes first.
ORDERS: Final[dict[str, Callable[[MountView], Any]]] = {
    "latency": lambda mount: -_slowness_s(mount),
    "operations": lambda mount: -mount.recent.per_s(mount.recent.operations),
    "read": lambda mount: -mount.recent.per_s(mount.recent.read_bytes),
    "written": lambda mount: -mount.recent.per_s(mount.recent.written_bytes),
    "errors": lambda mount: -mount.recent.per_s(mount.recent.errors + mount.recent.store_errors),
    "hits": lambda mount: 2.0 if (ratio := mount.recent.hit_ratio) is None else ratio,
    "host": lambda mount: mount.name.casefold(),
}


def _rate(operation: str, durations: Durations, span_s: float) -> pb.Rate:
    counts, count = durations.counts, sum(durations.counts)
    return pb.Rate(
        operation=operation,
        per_s=count / max(span_s, 1.0),
        mean_s=mean_s(count, durations.sum_s),
        p50_s=quantile_s(counts, 0.5),
        p99_s=quantile_s(counts, 0.99),
        counts=counts,
    )


def _total_rate(by_operation: dict[str, Durations], span_s: float) -> pb.Rate:
    return _rate("", Durations.total(without_locks(by_operation)), span_s)


def _operation_rates(by_operation: dict[str, Durations], span_s: float) -> list[pb.Rate]:
    rates = [_rate(operation, durations, span_s) for operation, durations in by_operation.items()]
    return sorted(rates, key=lambda rate: (-rate.per_s, rate.operation))


def _rates(by_operation: dict[str, Durations], span_s: float) -> list[pb.Rate]:
    return [_total_rate(by_operation, span_s), *_operation_rates(by_operation, span_s)] if by_operation else []


class ActivityService(AdminPortService, activity_pb2_grpc.ActivityServicer):
    """Implements protos/activity.proto."""

    def __init__(self, resources: ServerResources, leadership: Leadership, usage_history: history.UsageHistory) -> None:
        super().__init__(resources, leadership)
        self._history = usage_history
        self._names: dict[int, bytes] = {}  # cached directory names, because finding a name means listing the parent

    @answering
    async def Overview(self, request: pb.OverviewRequest, call: Call) -> pb.OverviewReply:
        leader_state, volume = self._leader_state(), self._volume_id(request.volume)
        activity, shows_names = leader_state.activity, call.role is Role.ADMIN
        load, recent = activity.load(), activity.recent(volume)
        span_s = load.span_s
        reply = pb.OverviewReply(
            window_ms=int(span_s * 1000),
            at_mounts=_rates(recent.durations_of("operations"), span_s),
            at_leader=_rates(recent.durations_of(LEADER), span_s),
            at_store=_rates(recent.durations_of("store"), span_s),
            read_bytes_per_s=recent.number("read_bytes") / span_s,
            written_bytes_per_s=recent.number("written_bytes") / span_s,
            store_errors_per_s=recent.number("store_errors") / span_s,
        )
        await self._add_directories(reply, activity.directories, volume, span_s, shows_names=shows_names)
        findings, users = [], list[UserLoad]()
        async for mount in self._mounts(leader_state, volume):
            reply.sessions += 1
            findings += hints.findings(mount)
            users += mount.session.reports.recent_users(mount.now_s)
            if len(users) > 2 * _USERS_MAX:
                users = busiest(users, _USERS_MAX)
        reply.users.extend(pb.UserLoad(**user._asdict()) for user in busiest(users, LISTED_MAX))
        sessions = leader_state.sessions
        overheads = [overhead for overhead in leader_state.overhead_survey.overheads if request.volume in ("", overhead.volume)]
        all_hints = [
            *hints.about_leader(hints.Leader(load, len(sessions), sessions.sessions_max, activity.is_on)),
            *hints.about_mounts(findings, self._volume_name),
            *hints.about_hot(reply.hot),
            *[hints.about_overhead(overhead, shows_names=shows_names) for overhead in overheads[: hints.NAMED_MAX]],
        ]
        # The hints about limits have a bound of their own, so that they name every tenant and push out nothing else.
        listed = sorted(all_hints, key=hints.rank)[:LISTED_MAX] + await self._capacity_hints(volume)
        listed += await self._quota_hints(leader_state.limit_survey, volume, shows_names=shows_names)
        reply.hints.extend(sorted(listed, key=hints.rank))
        if referrals.has_groups(self._resources):
            reply.groups.append(await self._group_activity(leader_state))
        return reply

    async def _group_activity(self, leader_state: ElectedState) -> pb.GroupActivity:
        load = leader_state.activity.load()
        requests = await leader_state.activity.requests()
        txn = self._txn
        record = catalog.group(txn, self._resources.config.group)
        activity = pb.GroupActivity(
            number=self._resources.config.group,
            draining=record is None or record.draining,
            cpu_ratio=load.cpu_s / load.span_s,
            requests_per_s=requests.pop(ALL, 0) / load.span_s,
            sessions=len(leader_state.sessions),
            volumes=sum(1 for _ in txn.scan(keys.VOLUME_NAME)),
            inodes=leader_state.catalog.load.inodes,
        )
        for number, count in (+requests).most_common(LISTED_MAX):
            with contextlib.suppress(FsError, CorruptState):  # the volume no longer exists
                volume = reads.volume(txn, number)
                is_blocked = quarantine.find(txn, number) is not None or moves.find(txn, number).is_under_way
                is_movable = volume.is_live and leader_state.owns_data() and not is_blocked
                activity.busiest.add(name=volume.name, requests_per_s=count / load.span_s, movable=is_movable)
        return activity

    async def _add_directories(
        self, reply: pb.OverviewReply, sampled: directories.Directories, volume: int, span_s: float, *, shows_names: bool
    ) -> None:
        hot, growing = await sampled.hot(volume), await sampled.growing(volume)
        changes, growths = {entry.ino: entry for entry in hot}, {entry.ino: entry for entry in growing}
        volumes = {entry.ino: entry.volume for entry in hot} | {entry.ino: entry.volume for entry in growing}
        for ranking, candidates in ((reply.hot, changes), (reply.growing, growths)):
            async for ino in paced(list(candidates)):
                if len(ranking) == LISTED_MAX:
                    break
                if (account := directories.account(self._txn, ino)) is None:
                    continue  # removed
                row = ranking.add(volume=self._volume_name(volumes[ino]), ino=ino, bytes=account.bytes)
                row.persistent_volume, row.claim = claims.containing(self._txn, ino)
                if (busy := changes.get(ino)) is not None:
                    row.changes_per_s, row.mounts = busy.changes / span_s, busy.mounts
                if (growth := growths.get(ino)) is not None:
                    row.bytes_per_s, row.inodes_per_s = growth.bytes / span_s, growth.inodes / span_s
        rows = [*reply.hot, *reply.growing]
        paths = await self._paths([row.ino for row in rows if shows_names])
        for row in rows:
            row.path = paths.get(row.ino, b"")

    async def _capacity_hints(self, volume_id: int) -> list[pb.Hint]:
        """Return a hint for each volume that is nearly full, the fullest first."""
        volumes = [volume for volume in reads.volumes(self._txn) if volume_id in (ALL, volume.id) and volume.is_live]
        found = [
            (ratio, volume.name, full_quotas.capacity(self._txn, volume.id))
            async for volume in paced(volumes)
            if (ratio := capacity_ratio(self._txn, volume.id) or 0.0) >= NEARLY_FULL
        ]
        named = [hints.about_capacity(name, fullness) for _, name, fullness in sorted(found, reverse=True)[:FULL_NAMED_MAX]]
        return named + hints.about_more("volume", len(found) - len(named))

    async def _quota_hints(self, survey: LimitSurvey, volume_id: int, *, shows_names: bool) -> list[pb.Hint]:
        """Return a hint for each quota that was nearly full in the last survey and still is, the fullest first."""
        surveyed = [quota for quota in survey.nearly_full if volume_id in (ALL, quota.volume)]
        named, others = surveyed[:FULL_NAMED_MAX], surveyed[FULL_NAMED_MAX:]
        paths = await self._paths([quota.number for quota in named if shows_names and quota.kind == QUOTA_DIRECTORY])
        quota_hints = []
        async for quota in paced(named):
            if (fullness := survey.now(quota)) is not None:
                is_directory = quota.kind == QUOTA_DIRECTORY
                mark = claims.mark_of(self._txn, quota.number) if is_directory else claims.KubernetesMark()
                path = paths.get(quota.number, b"") if is_directory else b""
                fullest = Fullest(fullness.share, quota.kind, quota.number)
                quota_hints.append(hints.about_quota(self._volume_name(quota.volume), fullest, path, mark))
                quota_hints[-1].is_full = fullness.reached is not None
        return quota_hints + hints.about_more("quota", len(others))

    @answering
    async def Timeline(self, request: pb.TimelineRequest, context: object) -> pb.TimelineReply:
        return pb.TimelineReply(periods=self._leader_state().activity.timeline())

    @answering
    async def NearlyFull(self, request: pb.NearlyFullRequest, call: Call) -> pb.NearlyFullReply:
        survey, reply = self._leader_state().limit_survey, pb.NearlyFullReply()
        surveyed = [quota for quota in survey.nearly_full if quota.kind == QUOTA_DIRECTORY]
        async for volume in paced([volume for volume in reads.volumes(self._txn) if volume.is_live]):
            if len(reply.limits) < REPORTED_MAX and (capacity_ratio(self._txn, volume.id) or 0.0) >= NEARLY_FULL:
                usage, settings = in_use(self._txn, volume.id)
                row = reply.limits.add(volume=volume.name, path=b"/", bytes=usage.bytes, inodes=usage.inodes)
                row.bytes_max, row.inodes_max = settings.capacity_bytes, settings.inodes_max
        paths = await self._paths([quota.number for quota in surveyed if call.role is Role.ADMIN])
        async for quota in paced(surveyed):
            fullness = survey.now(quota)
            if fullness is not None and any(meter.hard and meter.share >= NEARLY_FULL for meter in fullness[:2]):
                row = reply.limits.add(volume=self._volume_name(quota.volume), path=paths.get(quota.number, b""))
                (row.bytes, row.bytes_max, _), (row.inodes, row.inodes_max, _), _ = fullness
                row.persistent_volume = claims.mark_of(self._txn, quota.number).persistent_volume
        return reply

    async def _paths(self, inodes: Sequence[int]) -> dict[int, bytes]:
        if len(self._names) > _NAMES_MAX:
            self._names.clear()
        try:
            return await DirectoryPaths(self._txn, self._names, entries_max=_ENTRIES_MAX).of(inodes)
        except CorruptState:
            return {}  # one damaged volume must not hide the others

    @answering
    async def Mounts(self, request: pb.MountsRequest, context: object) -> pb.MountsReply:
        leader_state, volume, search = self._leader_state(), self._volume_id(request.volume), request.search.casefold()
        order = ORDERS.get(request.sort or "latency")
        if order is None:
            message = f"mounts cannot be sorted by {request.sort[:40]!r}; choose one of {', '.join(ORDERS)}"
            raise AdminError(errno.EINVAL, "bad-sort", message)
        mounts, keys = [], []
        async for mount in self._mounts(leader_state, volume, request.session):
            if not search or search in f"{mount.name}\n{mount.session.client}\n{mount.session.identity}".casefold():
                mounts.append(mount)
                keys.append(order(mount))
        positions = sorted(range(len(mounts)), key=keys.__getitem__)[request.offset :]
        reply = pb.MountsReply(total=len(mounts), window_ms=int(leader_state.activity.load().span_s * 1000))
        async for position in paced(positions[: min(request.limit or MOUNTS_PAGE_DEFAULT, MOUNTS_PAGE_MAX)]):
            reply.mounts.append(self._describe_mount(leader_state, mounts[position], with_operations=bool(request.session)))
            reply.ranks.add(**{"text" if isinstance(keys[position], str) else "number": keys[position]})
        return reply

    async def _mounts(self, leader_state: ElectedState, volume: int, number: int = 0) -> AsyncIterator[MountView]:
        """Yield the sessions of a volume, or of ALL volumes. If `number` is not 0, yield only that session."""
        now_s, version, ttl_s = self._resources.clock(), __version__, leader_state.sessions.ttl_s
        sessions = [
            session
            for session in leader_state.tables.all_sessions()
            if volume in (ALL, session.volume) and number in (0, session.id)
        ]
        async for session in paced(sessions):
            claim = claims.mark_of(self._txn, session.root).claim
            blocking_s = leader_state.leases.claims.blocking_s(session.id)
            yield hints.MountView(
                session, session.reports.moment, session.reports.recent(now_s), now_s, version, ttl_s, claim, blocking_s
            )

    def _describe_mount(self, leader_state: ElectedState, mount: MountView, *, with_operations: bool) -> pb.Mount:
        session, recent, volume = mount.session, mount.recent, self._volume_name(mount.session.volume)
        tally, moment = session.reports.recent_tally(mount.now_s), mount.moment._asdict()
        operations = tally.durations_of("operations")
        return pb.Mount(
            session=session.id,
            client=session.client,
            identity=session.identity,
            volume=volume,
            claim=mount.claim,
            connected=session.stream is not None,
            silent_ms=int(mount.silent_s * 1000),
            open_files=leader_state.tables.open_files.count_of_session(session.id),
            directories_leased=leader_state.leases.count(session.id),
            reports=session.reports.has_reported,
            all=_total_rate(operations, recent.span_s),
            meta=_total_rate(tally.durations_of("meta"), recent.span_s),
            store=_total_rate(tally.durations_of("store"), recent.span_s),
            operations=_operation_rates(operations, recent.span_s) if with_operations else (),
            read_bytes_per_s=recent.per_s(recent.read_bytes),
            written_bytes_per_s=recent.per_s(recent.written_bytes),
            errors_per_s=recent.per_s(recent.errors),
            store_errors_per_s=recent.per_s(recent.store_errors),
            cache_hit_ratio=recent.hit_ratio,
            cpu_ratio=recent.per_s(recent.cpu_s),
            hints=[hints.about_mount(finding, volume) for finding in hints.findings(mount)],
            **moment,
        )

    @answering
    async def History(self, request: pb.HistoryRequest, context: object) -> pb.HistoryReply:
        self._leader_state()
        volume = self._find(request.volume)
        samples = self._history.samples(volume)
        if volume.destroyed or not samples:
            return pb.HistoryReply()
        now_s = samples[-1].time_s
        return pb.HistoryReply(
            samples=[pb.Sample(**sample._asdict()) for sample in history.since(samples, now_s - (request.span_s or now_s))],
            full_in_s=history.full_in_s(history.since(samples, now_s - history.TREND_S), ledger(self._txn, volume.id).settings),
        )

    def _volume_id(self, name: str) -> int:
        return self._find(name).id if name else ALL

    def _volume_name(self, number: int) -> str:
        try:
            return reads.volume(self._txn, number).name
        except FsError, CorruptState:
            return str(number)
