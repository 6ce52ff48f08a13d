"""Gathers the page about Kubernetes. Its data does not come from the KeelFS servers, so the role is checked here."""

from __future__ import annotations

import asyncio
import errno
import json
from typing import Any, Final

from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.core.access.grant import Role
from keelfs.csi.view.survey import TABLES, Place
from keelfs.dashboard import questions
from keelfs.dashboard.visit import Visit

ROWS_SHOWN: Final = 50
_PAGE_MAX: Final = 1_000_000
_VOLUMES_ASKED: Final = 8  # for their quotas
_FULL: Final = 0.99
_QUOTAS_S: Final = 3.0  # the page must also work while the servers are away


async def kubernetes(visit: Visit) -> dict[str, Any]:
    observer, query = visit.kubernetes, visit.query
    if observer is None:
        raise ClientError("this page needs `keelfs cluster dashboard --kubernetes`", exit_code=ExitCode.NO_VOLUME)
    if not visit.has([Role.OPERATOR]):
        why = "this page shows the pods of all namespaces, so it needs the role operator"
        raise ClientError(why, exit_code=ExitCode.DENIED, errno=errno.EACCES)
    await observer.wake()
    survey = observer.survey(await _full_places(visit, observer.shared_volumes()[:_VOLUMES_ASKED]))
    filters = query.text("namespace"), query.text("search").lower(), query.text("problem")
    selected = {name: survey.select(name, *filters) for name in TABLES}
    table = query.text("table") if query.text("table") in TABLES else "pods"
    page = min(max(query.number("page"), 1), _PAGE_MAX)
    offset = (page - 1) * ROWS_SHOWN
    return {
        "survey": survey,
        "trouble": observer.trouble,
        "driver": observer.namespace,
        "findings": survey.findings(filters[0]),
        "namespace": filters[0],
        "filtered": any(filters),
        "tables": TABLES,
        "totals": {name: len(rows) for name, rows in selected.items()},
        "table": table,
        "rows": selected[table][offset : offset + ROWS_SHOWN],
        "page": page,
        "offset": offset,
        "shows_paths": visit.has(()),
    }


async def _full_places(visit: Visit, shared: list[str]) -> frozenset[Place]:
    """Those that the visitor may know of. `shared`: the volumes in which claims have directories."""
    full: set[Place] = set()
    try:
        async with asyncio.timeout(_QUOTAS_S):
            volumes = await visit.ask(questions.VOLUMES)
            for volume in volumes:
                settings = json.loads(volume.settings_json or "{}")
                limits = settings.get("capacity_bytes", 0), settings.get("capacity_inodes", 0)
                if _is_full(volume.bytes_used, limits[0]) or _is_full(volume.inodes_used, limits[1]):
                    full.add((volume.name, ""))
            for name in {one.name for one in volumes}.intersection(shared) if visit.has(()) else ():
                full.update(
                    (name, one.path.strip(b"/").decode(errors="replace"))
                    for one in await visit.ask(questions.QUOTAS, name)
                    if one.path
                    and (_is_full(one.bytes_used, one.limits.bytes) or _is_full(one.files + one.dirs, one.limits.inodes))
                )
    except (ClientError, TimeoutError):
        pass  # the Overview page says what is wrong with the servers
    return frozenset(full)


def _is_full(used: int, limit: int) -> bool:
    return 0 < _FULL * limit <= used
