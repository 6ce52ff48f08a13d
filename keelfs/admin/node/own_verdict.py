"""A server's verdict on its own cluster, for its metrics and for the source of a mirror."""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING, Final

from keelfs.admin.node import cluster_view
from keelfs.admin.node.health import judge
from keelfs.admin.node.problems import Level, ProblemKind
from keelfs.client.session.tls import ClientTlsFiles
from keelfs.metaserver.mirror.site_loss import SILENT_MAX_MS, STARTING
from keelfs.rpc.admin_client import AdminClient

if TYPE_CHECKING:
    from keelfs.admin.node.cluster_view import ClusterView
    from keelfs.metaserver.config import ServerConfig

#: A mirror has these problems only because its state is that of its source, and so names the source's stores.
INHERITED: Final = (ProblemKind.VOLUME_DAMAGED, ProblemKind.STORE_LOST, ProblemKind.STORE_FAILING, ProblemKind.STORE_UNSEEN)


def view_from_node(config: ServerConfig, own_address: str, *, all_groups: bool = False) -> ClusterView:
    """Ask the nodes of this server's Raft group, or of all groups, with its certificate. Raises ClientError."""
    tls = ClientTlsFiles.from_options(str(config.tls.ca), str(config.tls.cert), str(config.tls.key)) if config.tls else None

    def connect(address: str) -> contextlib.closing[AdminClient]:
        return contextlib.closing(AdminClient(address, cluster_view.DEADLINE_S, tls=tls, insecure=config.insecure))

    return (cluster_view.query_all_groups if all_groups else cluster_view.query_group)([own_address], connect)


def for_source(view: ClusterView) -> tuple[str, str]:
    """Return the level and the worst problem of a mirror's Raft group, without what its source knows better."""
    mirror = view.status_of(view.leader).evidence.mirror
    omitted = [*INHERITED, ProblemKind.SWITCHOVER_UNFINISHED]
    if mirror.lag_ms <= SILENT_MAX_MS or (mirror.trouble and mirror.silent_ms <= SILENT_MAX_MS):
        omitted.append(ProblemKind.MIRROR_BEHIND)  # a short interruption, as after an election at either site
    if not (mirror.data_index or mirror.lost_blocks) and mirror.data_trouble in ("", STARTING):
        omitted.append(ProblemKind.MIRROR_LACKS_DATA)  # the first copy may take days, and the source warns of that itself
    problems = [problem for problem in judge(view).problems if problem.kind not in omitted]
    if not problems:
        return Level.OK.value, ""
    more = f" (and {len(problems) - 1} more)" if len(problems) > 1 else ""
    return problems[0].level.value, problems[0].text + more
