"""Exports the verdict of `keelfs status` as metrics, on which the alerts are based.

Each Raft group's leader exports the verdict for its group. It queries all nodes, as the command does, but in the background,
because an unreachable node would delay a scrape.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from functools import partial
from typing import TYPE_CHECKING, Final

from keelfs.admin.node import cluster_view, own_verdict
from keelfs.admin.node.health import HealthVerdict, judge
from keelfs.admin.node.problems import NODE_NOTES, Level, ProblemKind
from keelfs.base.log import get_logger
from keelfs.base.tasks import BackgroundTasks, in_daemon_thread
from keelfs.core.cluster.catalog import FIRST
from keelfs.metrics.metric import Metric, MetricGroup

if TYPE_CHECKING:
    from keelfs.metaserver.config import ServerConfig
    from keelfs.metaserver.server import Server

_log = get_logger(__name__)

INTERVAL_S: Final = 5.0
#: The kinds of findings whose subject becomes a label. Other subjects may be clients, whose names the metrics must not show.
_WITH_SUBJECT: Final = (*NODE_NOTES, ProblemKind.VOLUME_DAMAGED, ProblemKind.STORE_FAILING)


def _findings(verdict: HealthVerdict) -> dict[tuple[str, str], int]:
    findings = (*verdict.problems, *verdict.warnings)
    return {(finding.kind.value, finding.subject if finding.kind in _WITH_SUBJECT else ""): 1 for finding in findings}


METRICS: Final[tuple[Metric[HealthVerdict], ...]] = (
    Metric(
        "keelfs_health",
        "gauge",
        "1 for the level that `keelfs status` shows, and 0 for the others.",
        lambda verdict: {level.value: level is verdict.level for level in Level},
        ("level",),
    ),
    Metric("keelfs_health_finding", "gauge", "1 for each of its problems and warnings.", _findings, ("kind", "subject")),
    Metric(
        "keelfs_health_voters_working",
        "gauge",
        "Voters that are connected, keep up, and have a disk that answers.",
        lambda verdict: verdict.working or None,
    ),
)


def _check_health(config: ServerConfig, own_address: str) -> HealthVerdict:
    """Ask the nodes, and judge this node's Raft group. The first group's verdict also covers the cluster as a whole."""
    view = own_verdict.view_from_node(config, own_address, all_groups=config.group == FIRST)
    group_verdict, cluster_verdict = judge(view.groups[0]), judge(view)
    cross_group = [problem for problem in cluster_verdict.problems if problem.kind is ProblemKind.MIRROR_LACKS_GROUP]
    return group_verdict._replace(level=cluster_verdict.level, problems=(*group_verdict.problems, *cross_group))


@contextlib.asynccontextmanager
async def watching(server: Server) -> AsyncIterator[MetricGroup[Server, HealthVerdict]]:
    """Keep the verdict up to date while the server leads, and yield its metrics."""
    verdict: HealthVerdict | None = None

    async def watch() -> None:
        nonlocal verdict
        while True:
            while server.leader_state is None:
                verdict = None
                await asyncio.sleep(INTERVAL_S / 10)
            address = server.resources.own_admin()
            try:
                verdict = await in_daemon_thread(partial(_check_health, server.config, address))
            except Exception as error:  # never keep exporting a stale verdict
                _log.warning("the health of the cluster cannot be judged", why=str(error))
                verdict = judge(cluster_view.unreachable_view([address]))
            await asyncio.sleep(INTERVAL_S)

    tasks = BackgroundTasks()
    tasks.start(watch(), "health metrics")
    try:
        yield MetricGroup(lambda _: None if server.leader_state is None else verdict, METRICS)
    finally:
        await tasks.close()
