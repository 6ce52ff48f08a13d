"""The dashboard's pages. Each has a row in PAGES, a function that gathers its data, and a template of the same name."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, NamedTuple

from keelfs.admin.node import mirror_health
from keelfs.admin.node.cluster_view import ClusterView
from keelfs.admin.node.health import HealthVerdict, judge
from keelfs.admin.node.problems import Problem, ProblemKind
from keelfs.admin.volume.quota_view import fullness
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.core.access.grant import Role, components
from keelfs.dashboard import advice, change_search, drawing, questions
from keelfs.dashboard.answers import is_refusal, is_unreachable
from keelfs.dashboard.kubernetes import kubernetes, kubernetes_info
from keelfs.dashboard.trash import removed_files
from keelfs.dashboard.visit import Visit
from keelfs.protos import activity_pb2, admin_pb2

#: The variables of a template.
TemplateContext = dict[str, Any]

TOP: Final = 5
SESSIONS_SHOWN: Final = 50
VOLUMES_SHOWN: Final = 200
QUOTAS_SHOWN: Final = 200
DIFFERENCES_SHOWN: Final = 1000
SPANS_S: Final = {"hour": 3600, "day": 86400, "week": 7 * 86400, "month": 30 * 86400}
SORTS: Final = ("latency", "operations", "read", "written", "errors", "hits", "host")
_GAP_S: Final = 35.0  # a chart's line breaks at longer gaps; the leader's samples are 20 s apart
_SHORT_SPAN_S: Final = 600  # the time span of the charts while the leader is new
_YEAR_S: Final = 365 * 86400
_PAGE_MAX: Final = 1_000_000


def _health(view: ClusterView | ClientError) -> advice.HealthSummary:
    return advice.unreachable(str(view)) if isinstance(view, ClientError) else advice.health(view)


def _warnings(view: ClusterView | ClientError) -> Sequence[Problem]:
    return () if isinstance(view, ClientError) else judge(view).warnings


async def with_health(page: WebPage, visit: Visit) -> TemplateContext:
    """Gather a page's data, and add the cluster's health if the visitor may see it."""
    if not visit.has(_OPERATOR):
        return await page.gather(visit)
    context, view = await asyncio.gather(page.gather(visit), visit.attempt(questions.HEALTH))
    warnings = [advice.sentence(warning.text) for warning in _warnings(view)]
    return {"health": advice.overall(_health(view), warnings, {})} | context


async def overview(visit: Visit) -> TemplateContext:
    view, activity, slow, volumes, timeline, cluster = await asyncio.gather(
        visit.attempt(questions.HEALTH),
        visit.attempt(questions.ACTIVITY),
        visit.attempt(questions.MOUNTS, "", "", "latency", 0, TOP),
        visit.attempt(questions.VOLUMES),
        visit.attempt(questions.TIMELINE),
        kubernetes_info(visit),
    )
    if isinstance(view, ClientError) and is_refusal(view):
        raise view
    warnings = _warnings(view)
    findings = cluster.findings
    hints = [] if isinstance(activity, ClientError) else cluster.hints(activity.hints)
    if any(warning.kind is ProblemKind.QUOTA_FULL for warning in warnings):
        hints = [hint for hint in hints if not hint.is_full]  # the warnings name them
    by_advice: dict[str, list[str]] = {}
    for warning in warnings:
        by_advice.setdefault(warning.advice, []).append(warning.text)
    problems = [
        *(finding.summary for finding in findings),
        *(advice.sentence(warning.text) for warning in warnings),
        *(hint.text for hint in hints if hint.cause not in advice.HARMLESS | set(ProblemKind)),
    ]
    unread = ({"the mounts' activity": str(activity)} if isinstance(activity, ClientError) else {}) | cluster.unread
    if stale := next((answer.stale for answer in visit.used if answer.stale), ""):
        unread["the newest figures"] = stale
    if visit.missing:
        unread["all Raft groups"] = visit.missing[0]
    return {
        "health": advice.overall(_health(view), problems, unread, has_hints=bool(hints)),
        "warnings": by_advice,
        "view": view,
        "groups": [] if isinstance(view, ClientError) else _groups(view, activity),
        "activity": activity,
        "slow": slow,
        "volumes": volumes,
        "top": TOP,
        "kubernetes": cluster,
        "findings": findings,
        "hints": hints,
        "timeline": timeline,
    } | ({} if isinstance(timeline, ClientError) else _last_hour(timeline.periods))


def _groups(
    view: ClusterView, activity: activity_pb2.OverviewReply | ClientError
) -> list[tuple[ClusterView, HealthVerdict, activity_pb2.GroupActivity | None]]:
    """Return each Raft group with its health and its load. The list is empty if the cluster has only one group."""
    loads = {} if isinstance(activity, ClientError) else {load.number: load for load in activity.groups}
    return [(group_view, judge(group_view), loads.get(group_view.group)) for group_view in view.others and view.groups]


def _last_hour(periods: Sequence[activity_pb2.Period]) -> TemplateContext:
    span_s = SPANS_S["hour"] if periods and periods[0].age_s > _SHORT_SPAN_S else _SHORT_SPAN_S

    def chart(unit: int, *values: Callable[[activity_pb2.Period], float | None]) -> drawing.Chart:
        series = [[(-period.age_s, sample) for period in periods if (sample := value(period)) is not None] for value in values]
        return drawing.chart(series, unit, (-span_s, 0), _GAP_S)

    charts = {
        "operations": chart(1000, lambda period: period.operations_per_s),
        "data": chart(1024, lambda period: period.read_bytes_per_s, lambda period: period.written_bytes_per_s),
        "latency": chart(1000, lambda period: 1e6 * period.p99_s if period.HasField("p99_s") else None),  # in microseconds
        "errors": chart(1000, lambda period: 60 * period.errors_per_s),
    }
    return {"charts": charts, "minutes": span_s // 60}


async def nodes(visit: Visit) -> TemplateContext:
    view = await visit.ask(questions.HEALTH)
    return {"view": view, "judge": judge}


async def volumes(visit: Visit) -> TemplateContext:
    all_volumes = await visit.ask(questions.VOLUMES)
    listed = _paginate(visit, sorted(all_volumes, key=lambda info: info.name), lambda info: info.name)
    return {
        "listed": listed,
        "volumes": [(info, _settings(info)) for info in listed.rows],
        "grouped": any(info.group for info in all_volumes),
    }


async def volume(visit: Visit) -> TemplateContext:
    name, span = visit.query.text("volume"), visit.query.text("span")
    span = span if span in SPANS_S else "day"
    info = _volume(await visit.ask(questions.VOLUMES), name)
    history, volume_quotas = await asyncio.gather(
        visit.attempt(questions.HISTORY, name, SPANS_S[span]),
        visit.attempt(questions.QUOTAS, name) if visit.has([Role.MOUNT]) else asyncio.sleep(0),
    )
    context = {"title": f"Volume {name}", "volume": info, "settings": _settings(info), "span": span, "spans": SPANS_S}
    if not isinstance(history, ClientError) and len(history.samples) > 1:
        ends_s = history.samples[0].time_s, history.samples[-1].time_s
        context["bytes_chart"] = drawing.chart([[(sample.time_s, sample.bytes) for sample in history.samples]], 1024, ends_s)
        context["inodes_chart"] = drawing.chart([[(sample.time_s, sample.inodes) for sample in history.samples]], 1000, ends_s)
    context["kubernetes"] = await kubernetes_info(visit)
    return context | {
        "history": history,
        "quotas": _fullest(volume_quotas) if isinstance(volume_quotas, list) else volume_quotas,
    }


async def quotas(visit: Visit) -> TemplateContext:
    context: TemplateContext = await _volume_choice(visit) | {"kubernetes": await kubernetes_info(visit)}
    return context | {"quotas": _fullest(await visit.ask(questions.QUOTAS, context["volume"]) if context["volume"] else [])}


async def space(visit: Visit) -> TemplateContext:
    context: TemplateContext = await _volume_choice(visit) | {"kubernetes": await kubernetes_info(visit)}
    if not (name := context["volume"]):
        return context
    path, tops = visit.path(name), visit.tops(name)
    summary = await visit.ask(questions.SPACE, name, path)
    whole, *entries = summary.nodes
    drawn = sorted((entry for entry in entries if entry.bytes), key=lambda entry: -entry.bytes)
    names = components(path)
    trail = [(part, b"/".join(names[:depth])) for depth, part in enumerate((name.encode(), *names))]
    return context | {
        "path": path,
        "tops": tops,
        "trail": [(part, subpath, any(_is_inside(subpath, top) for top in tops)) for part, subpath in trail],
        "summary": summary,
        "whole": whole,
        "entries": entries,
        "tiles": list(zip(drawn, drawing.treemap([entry.bytes for entry in drawn]), strict=True)),
    }


async def usage(visit: Visit) -> TemplateContext:
    context: TemplateContext = await _volume_choice(visit) | {"live": False}
    if not (name := context["volume"]):
        return context
    path = visit.path(name)
    # Check access with a cheap question, because the visitor may have lost it since the scan was cached.
    await visit.ask(questions.SPACE, name, path)
    charts = await visit.attempt(questions.USAGE, name, path)
    history = await visit.attempt(questions.HISTORY, name, _YEAR_S) if visit.has(_OPERATOR) else None
    if isinstance(history, activity_pb2.HistoryReply) and len(history.samples) > 1:
        first, last = history.samples[0], history.samples[-1]
        growth = drawing.chart(
            [[(sample.time_s, sample.bytes) for sample in history.samples]], 1024, (first.time_s, last.time_s)
        )
        context |= {"growth": growth, "first": first, "last": last}
    is_counting = isinstance(charts, ClientError) and is_unreachable(charts)
    return context | {"path": path, "usage": charts, "now_s": time.time(), "live": is_counting}


async def sessions(visit: Visit) -> TemplateContext:
    query = visit.query
    sort = query.text("sort") if query.text("sort") in SORTS else SORTS[0]
    page = min(max(query.number("page"), 1), _PAGE_MAX)
    offset = (page - 1) * SESSIONS_SHOWN
    question = questions.VOLUME_MOUNTS if query.text("volume") else questions.MOUNTS
    names, reply = await asyncio.gather(
        visit.volumes(), visit.ask(question, query.text("volume"), query.text("search"), sort, offset, SESSIONS_SHOWN)
    )
    return {
        "names": names,
        "reply": reply,
        "sort": sort,
        "page": page,
        "offset": offset,
        "kubernetes": await kubernetes_info(visit),
    }


async def session(visit: Visit) -> TemplateContext:
    number = visit.query.number("id")
    if not number or not (reply := await visit.ask(questions.MOUNT, number)).mounts:  # 0 would ask for all sessions
        raise ClientError(f"there is no session {number}; it may have ended", exit_code=ExitCode.NO_VOLUME)
    return {
        "title": f"Session {number}",
        "mount": reply.mounts[0],
        "window_ms": reply.window_ms,
        "kubernetes": await kubernetes_info(visit),
    }


async def trash(visit: Visit) -> TemplateContext:
    context = await _volume_choice(visit)
    if not (name := context["volume"]):
        return context
    days = _settings(_volume(await visit.ask(questions.VOLUMES), name)).get("trash_days", 0)
    return context | {"days": days} | await removed_files(visit, name)


async def snapshots(visit: Visit) -> TemplateContext:
    # Do not refresh this page automatically, because counting and comparing snapshots is expensive.
    context: TemplateContext = await _volume_choice(visit) | {"live": False}
    if not (name := context["volume"]):
        return context
    path, old, new = visit.path(name), visit.query.raw("old"), visit.query.raw("new")
    listing = await visit.ask(questions.SNAPSHOTS, name, path)
    changes = await visit.attempt(questions.DIFFERENCES, name, path, old, new) if old else None
    return context | {
        "path": path,
        "listing": listing,
        "old": old,
        "new": new,
        "changes": changes,
        "changes_max": DIFFERENCES_SHOWN,
    }


async def backups(visit: Visit) -> TemplateContext:
    view = await visit.ask(questions.HEALTH)
    statuses = view.every_backup
    if len(statuses) > VOLUMES_SHOWN:
        statuses = tuple(sorted(statuses, key=lambda status: (not status.note, status.volume)))
    return {
        "listed": _paginate(visit, statuses, lambda status: status.volume),
        "silent": [group_view.group for group_view in view.groups if not group_view.leader],
    }


async def mirrors(visit: Visit) -> TemplateContext:
    statuses = await visit.ask(questions.MIRROR)
    is_source = not all(status.is_mirror for status in statuses.values())
    rows = []
    for group, known in sorted((await visit.ask(questions.MIRRORS)).items()) if is_source else ():
        findings = {finding.subject: finding for finding in mirror_health.at_source(known)}
        rows += [(group, mirror, findings.get(mirror.site)) for mirror in known]
    return {"statuses": sorted(statuses.items()), "is_source": is_source, "mirrors": rows, "rules": mirror_health}


async def changelog(visit: Visit) -> TemplateContext:
    # Run both in parallel: with thousands of volumes, listing them takes as long as the search.
    if name := visit.query.text("volume"):
        context, changes = await asyncio.gather(_volume_choice(visit), _changes(visit, name))
    else:
        context = await _volume_choice(visit)
        changes = await _changes(visit, context["volume"]) if context["volume"] else {}
    return context | changes


async def _changes(visit: Visit, volume: str) -> TemplateContext:
    path, before = visit.path(volume), visit.query.text("before")
    place = change_search.Place.parse(before) if before else None
    user, since, until = (visit.query.text(field).strip() for field in ("user", "since", "until"))
    query = change_search.ChangeQuery(volume, path, visit.query.text("search"), place, user, since, until)
    return {"path": path, "results": await visit.ask(questions.CHANGES, query)}


class VolumeList(NamedTuple):
    """One page of the volumes that match the search. `is_long` is true if the unfiltered list needs several pages."""

    rows: Sequence[Any]
    page: int
    offset: int
    total: int
    is_long: bool


def _paginate[T](visit: Visit, rows: Sequence[T], name_of: Callable[[T], str]) -> VolumeList:
    search = visit.query.text("search").lower()
    page = min(max(visit.query.number("page"), 1), _PAGE_MAX)
    matches = [row for row in rows if search in name_of(row).lower()]
    offset = (page - 1) * VOLUMES_SHOWN
    return VolumeList(matches[offset : offset + VOLUMES_SHOWN], page, offset, len(matches), len(rows) > VOLUMES_SHOWN)


async def _volume_choice(visit: Visit) -> TemplateContext:
    """Return the names of the selectable volumes, and the selected name ("" if there is none)."""
    names = await visit.volumes()
    return {"names": names, "volume": visit.query.text("volume") or next(iter(names), "")}


def _volume(all_volumes: list[admin_pb2.Volume], name: str) -> admin_pb2.Volume:
    for info in all_volumes:
        if info.name == name:
            return info
    raise ClientError(f"there is no volume {name!r}", exit_code=ExitCode.NO_VOLUME)


def _settings(info: admin_pb2.Volume) -> dict[str, Any]:
    return dict(json.loads(info.settings_json or "{}"))


def _is_inside(path: bytes, top: bytes) -> bool:
    return not top or (path + b"/").startswith(top + b"/")


class Quotas(NamedTuple):
    fullest: list[admin_pb2.Quota]
    compared: int


def _fullest(volume_quotas: list[admin_pb2.Quota]) -> Quotas:
    ranked = sorted(volume_quotas, key=lambda quota: ((full := fullness(quota)).reached is not None, full.share), reverse=True)
    return Quotas(ranked[:QUOTAS_SHOWN], len(volume_quotas))


class WebPage(NamedTuple):
    path: str
    title: str
    gather: Callable[[Visit], Awaitable[TemplateContext]]  # raises ClientError
    roles: tuple[Role, ...]  # the roles that see it in the menu, besides administrators
    parent: str = ""  # for a subpage: the path of its parent in the menu


_OPERATOR, _TENANT = (Role.OPERATOR,), (Role.MOUNT,)

PAGES: Final = (
    WebPage("/", "Overview", overview, _OPERATOR),
    WebPage("/nodes", "Nodes", nodes, _OPERATOR),
    WebPage("/volumes", "Volumes", volumes, (*_OPERATOR, Role.MIRROR)),
    WebPage("/volume", "Volume", volume, _OPERATOR, parent="/volumes"),
    WebPage("/space", "Space", space, _TENANT),
    WebPage("/usage", "Usage", usage, _TENANT),
    WebPage("/quotas", "Quotas", quotas, _TENANT),
    WebPage("/sessions", "Sessions", sessions, _OPERATOR),
    WebPage("/session", "Session", session, _OPERATOR, parent="/sessions"),
    WebPage("/kubernetes", "Kubernetes", kubernetes, _OPERATOR),
    WebPage("/trash", "Trash", trash, ()),
    WebPage("/snapshots", "Snapshots", snapshots, _TENANT),
    WebPage("/backups", "Backups", backups, _OPERATOR),
    WebPage("/mirrors", "Mirrors", mirrors, _OPERATOR),
    WebPage("/changelog", "Changelog", changelog, _TENANT),
)


def menu(visit: Visit) -> list[WebPage]:
    available = (page for page in PAGES if page.gather is not kubernetes or visit.kubernetes is not None)
    return [page for page in available if not page.parent and visit.has(page.roles)]
