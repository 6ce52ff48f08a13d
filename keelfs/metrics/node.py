"""The metrics of every node. They are read from its own memory and state, so they need no majority and no free space."""

from __future__ import annotations

import contextlib
import os
from typing import TYPE_CHECKING, Final

from keelfs import __version__
from keelfs.core.cluster import succession
from keelfs.metrics.metric import Metric, MetricGroup

if TYPE_CHECKING:
    from keelfs.metaserver.server import Server

EXPIRY: Final = "keelfs_certificate_expiry_timestamp_seconds"
EXPIRY_MEANING: Final = "When the certificate in use, or its CA, expires."


def _own_expiry(server: Server) -> int | None:
    standing = server.policy.trust.standing
    return standing.own.expires_s if standing is not None else None


def _is_read_only(server: Server) -> bool:
    is_short = server.leader_state is not None and server.leader_state.writes.space_short is not None
    has_lost_store = server.leader_state is not None and server.leader_state.stores.has_lost
    return is_short or has_lost_store or succession.fence(server.store) is not None


def _indexes(server: Server) -> dict[str, int]:
    log = server.resources.replicator.status()
    return {
        "last": log.index_last,
        "committed": log.index_committed,
        "applied": log.index_applied,
        "checkpointed": server.store.index_durable,
    }


def _disk(server: Server) -> os.statvfs_result | None:
    with contextlib.suppress(OSError):
        return os.statvfs(server.config.data_dir)
    return None


NODE: Final[MetricGroup[Server, Server]] = MetricGroup(
    lambda server: server,
    (
        Metric(
            "keelfs_build_info",
            "gauge",
            "Always 1. The labels give the version, the cluster's ID and the node's name.",
            lambda server: {(__version__, server.cluster_id, server.admin.members().name): 1},
            ("version", "cluster", "name"),
        ),
        Metric(
            "keelfs_node_is_leader",
            "gauge",
            "1 if this node leads and makes changes.",
            lambda server: server.leader_state is not None,
        ),
        Metric(
            "keelfs_node_has_leader",
            "gauge",
            "1 if this node knows a leader.",
            lambda server: bool(server.admin.members().leader),
        ),
        Metric(
            "keelfs_node_read_only",
            "gauge",
            "1 if this node leads and is short of space or has lost a store, or another cluster has replaced this one.",
            _is_read_only,
        ),
        Metric(
            "keelfs_raft_term", "gauge", "Grows with each election.", lambda server: server.resources.replicator.status().term
        ),
        Metric("keelfs_raft_index", "gauge", "The newest log entry that has reached a stage.", _indexes, ("stage",)),
        Metric(
            "keelfs_cluster_voters",
            "gauge",
            "Members that vote.",
            lambda server: sum(member.voter for member in server.resources.members()),
        ),
        Metric("keelfs_state_size_bytes", "gauge", "Size of the state on disk.", lambda server: server.store.stat().used_bytes),
        Metric(
            "keelfs_state_page_faults_total",
            "counter",
            "Pages that were not in memory. A fault in the thread `prefetch` delays one request, and one in `loop` all.",
            lambda server: server.resources.prefetcher.faults(),
            ("thread",),
        ),
        Metric(
            "keelfs_log_size_bytes",
            "gauge",
            "Size of the log on disk.",
            lambda server: server.resources.replicator.status().log_bytes,
        ),
        Metric(
            "keelfs_log_sync_duration_seconds",
            "histogram",
            "Durable writes to the log.",
            lambda server: server.resources.syncs(),
        ),
        Metric(
            "keelfs_sessions_refused_total",
            "counter",
            "Clients that this node refused a session.",
            lambda server: server.ports.refused,
            ("reason",),
        ),
        Metric(
            "keelfs_access_refusals_total",
            "counter",
            "Requests that this node refused because no grant allows them.",
            lambda server: server.policy.refusals.total(),
        ),
        Metric(EXPIRY, "gauge", EXPIRY_MEANING, _own_expiry),
        Metric(
            "keelfs_clock_jump_seconds",
            "gauge",
            "The last jump of the node's clock within an hour, negative if back.",
            lambda server: server.resources.time.jump_s(),
        ),
    ),
)

DISK: Final[MetricGroup[Server, os.statvfs_result]] = MetricGroup(
    _disk,
    (
        Metric(
            "keelfs_disk_available_bytes",
            "gauge",
            "Free space for the data directory.",
            lambda disk: disk.f_bavail * disk.f_frsize,
        ),
        Metric(
            "keelfs_disk_size_bytes",
            "gauge",
            "Size of the data directory's file system.",
            lambda disk: disk.f_blocks * disk.f_frsize,
        ),
    ),
)
