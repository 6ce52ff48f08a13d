"""The pages. A new one is a row of PAGES, a function that gathers what it shows, and a template of the same name."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, NamedTuple, TypeVar

from keelfs.admin.node import mirror_health
from keelfs.admin.node.cluster_view import ClusterView
from keelfs.admin.node.health import HealthVerdict, judge
from keelfs.admin.node.problems import ProblemKind
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.changes import Position
from keelfs.core.access.grant import Role, components
from keelfs.core.tree.trash import NAME as TRASH_NAME
from keelfs.dashboard import advice, change_search, drawing, questions
from keelfs.dashboard.answers import is_refusal, is_silence
from keelfs.dashboard.kubernetes import known, kubernetes
from keelfs.dashboard.visit import Visit
from keelfs.protos import activity_pb2, admin_pb2

#: The variables of a template.
Shown = dict[str, Any]
T = TypeVar("T")

TOP: Final = 5
SESSIONS_SHOWN: Final = 50
VOLUMES_SHOWN: Final = 200
QUOTAS_SHOWN: Final = 200
DIFFERENCES_SHOWN: Final = 1000
SPANS_S: Final = {"hour": 3600, "day": 86400, "week": 7 * 86400, "month": 30 * 86400}
SORTS: Final = ("latency", "operations", "read", "written", "errors", "hits", "host")
_GAP_S: Final = 35.0  # the leader's periods are 20 s apart
_SHORT_SPAN_S: Final = 600  # of the charts of a new leader
_YEAR_S: Final = 365 * 86400
_PAGE_MAX: Final = 1_000_000
_IN_TRASH: Final = re.compile(rb"^/%b/[^/]+/[^/]+/\d+-\d+-" % re.escape(TRASH_NAME))


def _health(view: ClusterView | ClientError) -> advice.HealthSummary:
    return advice.silence(str(view)) if isinstance(view, ClientError) else advice.health(view)


async def with_health(page: WebPage, visit: Visit) -> Shown:
    """Gather a page. Visitors who may see the cluster's health get it on every page."""
    if not visit.has(_OPERATOR):
        return await page.gather(visit)
    shown, view = await asyncio.gather(page.gather(visit), visit.attempt(questions.HEALTH))
    return {"health": _health(view)} | shown


async def overview(visit: Visit) -> Shown:
    view, activity, slow, volumes, timeline, cluster = await asyncio.gather(
        visit.attempt(questions.HEALTH),
        visit.attempt(questions.ACTIVITY),
        visit.attempt(questions.MOUNTS, "", "", "latency", 0, TOP),
        visit.attempt(questions.VOLUMES),
        visit.attempt(questions.TIMELINE),
        known(visit),
    )
    if isinstance(view, ClientError) and is_refusal(view):
        raise view
    warnings = () if isinstance(view, ClientError) else judge(view).warnings
    findings, hints = cluster.findings, [] if isinstance(activity, ClientError) else cluster.hints(activity.hints)
    problems = [
        *(one.summary for one in findings),
        *(one.text for one in hints if one.cause not in advice.HARMLESS | set(ProblemKind)),
        *(advice.sentence(one.text) for one in warnings),
    ]
    unread = ({"the mounts' activity": str(activity)} if isinstance(activity, ClientError) else {}) | cluster.unread
    if stale := next((one.stale for one in visit.used if one.stale), ""):
        unread["the newest figures"] = stale
    if visit.missing:
        unread["all Raft groups"] = visit.missing[0]
    return {
        "health": advice.overall(_health(view), problems, unread, has_hints=bool(hints)),
        "warnings": warnings,
        "view": view,
        "groups": [] if isinstance(view, ClientError) else _groups(view, activity),
        "activity": activity,
        "slow": slow,
        "volumes": volumes,
        "top": TOP,
        "known": cluster,
        "findings": findings,
        "hints": hints,
        "timeline": timeline,
    } | ({} if isinstance(timeline, ClientError) else _last_hour(timeline.periods))


def _groups(
    view: ClusterView, activity: activity_pb2.OverviewReply | ClientError
) -> list[tuple[ClusterView, HealthVerdict, activity_pb2.GroupActivity | None]]:
    """Each Raft group with its health and its load. Empty in a cluster with one."""
    loads = {} if isinstance(activity, ClientError) else {one.number: one for one in activity.groups}
    return [(one, judge(one), loads.get(one.group)) for one in view.others and view.groups]


def _last_hour(periods: Sequence[activity_pb2.Period]) -> Shown:
    span_s = SPANS_S["hour"] if periods and periods[0].age_s > _SHORT_SPAN_S else _SHORT_SPAN_S

    def chart(unit: int, *values: Callable[[activity_pb2.Period], float | None]) -> drawing.Chart:
        series = [[(-one.age_s, found) for one in periods if (found := value(one)) is not None] for value in values]
        return drawing.chart(series, unit, (-span_s, 0), _GAP_S)

    charts = {
        "operations": chart(1000, lambda one: one.operations_per_s),
        "data": chart(1024, lambda one: one.read_bytes_per_s, lambda one: one.written_bytes_per_s),
        "latency": chart(1000, lambda one: 1e6 * one.p99_s if one.HasField("p99_s") else None),  # in microseconds
        "errors": chart(1000, lambda one: 60 * one.errors_per_s),
    }
    return {"charts": charts, "minutes": span_s // 60}


async def nodes(visit: Visit) -> Shown:
    view = await visit.ask(questions.HEALTH)
    return {"view": view, "judge": judge}


async def volumes(visit: Visit) -> Shown:
    every = await visit.ask(questions.VOLUMES)
    listed = _listed(visit, sorted(every, key=lambda one: one.name), lambda one: one.name)
    return {
        "listed": listed,
        "volumes": [(one, _settings(one)) for one in listed.rows],
        "grouped": any(one.group for one in every),
    }


async def volume(visit: Visit) -> Shown:
    name, span = visit.query.text("volume"), visit.query.text("span")
    span = span if span in SPANS_S else "day"
    found = _volume(await visit.ask(questions.VOLUMES), name)
    history, limited = await asyncio.gather(
        visit.attempt(questions.HISTORY, name, SPANS_S[span]),
        visit.attempt(questions.QUOTAS, name) if visit.has([Role.MOUNT]) else asyncio.sleep(0),
    )
    shown = {"title": f"Volume {name}", "volume": found, "settings": _settings(found), "span": span, "spans": SPANS_S}
    if not isinstance(history, ClientError) and len(history.samples) > 1:
        ends_s = history.samples[0].time_s, history.samples[-1].time_s
        shown["bytes_chart"] = drawing.chart([[(one.time_s, one.bytes) for one in history.samples]], 1024, ends_s)
        shown["inodes_chart"] = drawing.chart([[(one.time_s, one.inodes) for one in history.samples]], 1000, ends_s)
    shown["known"] = await known(visit)
    return shown | {"history": history, "quotas": _fullest(limited) if isinstance(limited, list) else limited}


async def quotas(visit: Visit) -> Shown:
    shown = await _chosen(visit) | {"known": await known(visit)}
    return shown | {"quotas": _fullest(await visit.ask(questions.QUOTAS, shown["volume"]) if shown["volume"] else [])}


async def space(visit: Visit) -> Shown:
    shown = await _chosen(visit) | {"known": await known(visit)}
    if not (name := shown["volume"]):
        return shown
    path, tops = visit.path(name), visit.tops(name)
    summary = await visit.ask(questions.SPACE, name, path)
    whole, *entries = summary.nodes
    drawn = sorted((one for one in entries if one.bytes), key=lambda one: -one.bytes)
    names = components(path)
    trail = [(part, b"/".join(names[:depth])) for depth, part in enumerate((name.encode(), *names))]
    return shown | {
        "path": path,
        "tops": tops,
        "trail": [(part, to, any(_is_inside(to, top) for top in tops)) for part, to in trail],
        "summary": summary,
        "whole": whole,
        "entries": entries,
        "tiles": list(zip(drawn, drawing.treemap([one.bytes for one in drawn]), strict=True)),
    }


async def usage(visit: Visit) -> Shown:
    shown = await _chosen(visit) | {"live": False}
    if not (name := shown["volume"]):
        return shown
    path = visit.path(name)
    await visit.ask(questions.SPACE, name, path)  # the visitor may have lost access since the scan
    found = await visit.attempt(questions.USAGE, name, path)
    history = await visit.attempt(questions.HISTORY, name, _YEAR_S) if visit.has(_OPERATOR) else None
    if isinstance(history, activity_pb2.HistoryReply) and len(history.samples) > 1:
        first, last = history.samples[0], history.samples[-1]
        growth = drawing.chart([[(one.time_s, one.bytes) for one in history.samples]], 1024, (first.time_s, last.time_s))
        shown |= {"growth": growth, "first": first, "last": last}
    return shown | {"path": path, "found": found, "live": isinstance(found, ClientError) and is_silence(found)}


async def sessions(visit: Visit) -> Shown:
    query = visit.query
    sort = query.text("sort") if query.text("sort") in SORTS else SORTS[0]
    page = min(max(query.number("page"), 1), _PAGE_MAX)
    offset = (page - 1) * SESSIONS_SHOWN
    question = questions.VOLUME_MOUNTS if query.text("volume") else questions.MOUNTS
    names, found = await asyncio.gather(
        visit.volumes(), visit.ask(question, query.text("volume"), query.text("search"), sort, offset, SESSIONS_SHOWN)
    )
    return {"names": names, "found": found, "sort": sort, "page": page, "offset": offset, "known": await known(visit)}


async def session(visit: Visit) -> Shown:
    number = visit.query.number("id")
    if not number or not (found := await visit.ask(questions.MOUNT, number)).mounts:  # 0 would ask for all sessions
        raise ClientError(f"there is no session {number}; it may have ended", exit_code=ExitCode.NO_VOLUME)
    return {"title": f"Session {number}", "mount": found.mounts[0], "window_ms": found.window_ms, "known": await known(visit)}


async def trash(visit: Visit) -> Shown:
    shown = await _chosen(visit)
    if not (name := shown["volume"]):
        return shown
    found = await visit.ask(questions.TRASH, name, visit.query.text("search").encode(), visit.query.numbers("start"))
    days = _settings(_volume(await visit.ask(questions.VOLUMES), name)).get("trash_days", 0)
    return shown | {"found": found, "days": days, "entries": [(one, _former_path(one)) for one in found.entries]}


async def snapshots(visit: Visit) -> Shown:
    shown = await _chosen(visit) | {"live": False}  # counting and comparing cost too much to repeat them
    if not (name := shown["volume"]):
        return shown
    path, old, new = visit.path(name), visit.query.raw("old"), visit.query.raw("new")
    found = await visit.ask(questions.SNAPSHOTS, name, path)
    changes = await visit.attempt(questions.DIFFERENCES, name, path, old, new) if old else None
    return shown | {"path": path, "found": found, "old": old, "new": new, "changes": changes, "most": DIFFERENCES_SHOWN}


async def backups(visit: Visit) -> Shown:
    view = await visit.ask(questions.HEALTH)
    found = view.every_backup
    if len(found) > VOLUMES_SHOWN:
        found = tuple(sorted(found, key=lambda one: (not one.note, one.volume)))
    return {
        "listed": _listed(visit, found, lambda one: one.volume),
        "silent": [one.group for one in view.groups if not one.leader],
    }


async def mirrors(visit: Visit) -> Shown:
    own = await visit.ask(questions.MIRROR)
    known = [] if own.is_mirror else await visit.ask(questions.MIRRORS)
    rows = [(mirror, next(mirror_health.at_source([mirror]), None)) for mirror in known]
    return {"own": own, "findings": list(mirror_health.at_mirror(own)), "known": rows}


async def changelog(visit: Visit) -> Shown:
    if name := visit.query.text("volume"):  # among thousands of volumes, the list takes as long as the search
        shown, changes = await asyncio.gather(_chosen(visit), _changes(visit, name))
    else:
        shown = await _chosen(visit)
        changes = await _changes(visit, shown["volume"]) if shown["volume"] else {}
    return shown | changes


async def _changes(visit: Visit, volume: str) -> Shown:
    path, before = visit.path(volume), visit.query.text("before")
    wanted = change_search.ChangeQuery(volume, path, visit.query.text("search"), Position.parse(before) if before else None)
    return {"path": path, "found": await visit.ask(questions.CHANGES, wanted)}


class VolumeList(NamedTuple):
    """One page of the volumes that match the search. `is_long`: all volumes would not fit on one."""

    rows: Sequence[Any]
    page: int
    offset: int
    total: int
    is_long: bool


def _listed(visit: Visit, every: Sequence[T], name_of: Callable[[T], str]) -> VolumeList:
    search, page = visit.query.text("search").lower(), min(max(visit.query.number("page"), 1), _PAGE_MAX)
    found, offset = [one for one in every if search in name_of(one).lower()], (page - 1) * VOLUMES_SHOWN
    return VolumeList(found[offset : offset + VOLUMES_SHOWN], page, offset, len(found), len(every) > VOLUMES_SHOWN)


async def _chosen(visit: Visit) -> Shown:
    """The volumes to choose from, and the chosen one; "" if there is none."""
    names = await visit.volumes()
    return {"names": names, "volume": visit.query.text("volume") or next(iter(names), "")}


def _volume(known: list[admin_pb2.Volume], name: str) -> admin_pb2.Volume:
    for one in known:
        if one.name == name:
            return one
    raise ClientError(f"there is no volume {name!r}", exit_code=ExitCode.NO_VOLUME)


def _settings(one: admin_pb2.Volume) -> dict[str, Any]:
    return dict(json.loads(one.settings_json or "{}"))


def _is_inside(path: bytes, top: bytes) -> bool:
    return not top or (path + b"/").startswith(top + b"/")


class Quotas(NamedTuple):
    fullest: list[admin_pb2.Quota]
    compared: int


def _fullest(limited: list[admin_pb2.Quota]) -> Quotas:
    def share(one: admin_pb2.Quota) -> float:
        limits = one.limits
        pairs = (one.bytes_used, limits.bytes or limits.soft_bytes), (one.files + one.dirs, limits.inodes or limits.soft_inodes)
        return max(used / limit if limit else 0 for used, limit in pairs)

    return Quotas(sorted(limited, key=share, reverse=True)[:QUOTAS_SHOWN], len(limited))


def _former_path(one: admin_pb2.RecentlyRemoved) -> bytes:
    """A removed entry's former path. An ellipsis stands for directories that are removed too, or were not found."""
    unknown = "…".encode()
    return (_IN_TRASH.sub(unknown + b"/", one.directory) or unknown).rstrip(b"/") + b"/" + one.name


class WebPage(NamedTuple):
    path: str
    title: str
    gather: Callable[[Visit], Awaitable[Shown]]  # raises ClientError
    roles: tuple[Role, ...]  # to whom the menu offers it, besides administrators
    below: str = ""  # the path of the page in the menu that it belongs to


_OPERATOR, _TENANT = (Role.OPERATOR,), (Role.MOUNT,)

PAGES: Final = (
    WebPage("/", "Overview", overview, _OPERATOR),
    WebPage("/nodes", "Nodes", nodes, _OPERATOR),
    WebPage("/volumes", "Volumes", volumes, (*_OPERATOR, Role.MIRROR)),
    WebPage("/volume", "Volume", volume, _OPERATOR, below="/volumes"),
    WebPage("/space", "Space", space, _TENANT),
    WebPage("/usage", "Usage", usage, _TENANT),
    WebPage("/quotas", "Quotas", quotas, _TENANT),
    WebPage("/sessions", "Sessions", sessions, _OPERATOR),
    WebPage("/session", "Session", session, _OPERATOR, below="/sessions"),
    WebPage("/kubernetes", "Kubernetes", kubernetes, _OPERATOR),
    WebPage("/trash", "Trash", trash, ()),
    WebPage("/snapshots", "Snapshots", snapshots, _TENANT),
    WebPage("/backups", "Backups", backups, _OPERATOR),
    WebPage("/mirrors", "Mirrors", mirrors, _OPERATOR),
    WebPage("/changelog", "Changelog", changelog, _TENANT),
)


def menu(visit: Visit) -> list[WebPage]:
    available = (page for page in PAGES if page.gather is not kubernetes or visit.kubernetes is not None)
    return [page for page in available if not page.below and visit.has(page.roles)]
