"""Many sessions at a proxy are all counted and listed. bench/sessions measures 10,000 of them."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from bench.sessions.reports import host_of
from keelfs.admin.node.free_ports import free_ports
from keelfs.protos import activity_pb2
from tests.kit.real.cluster import Cluster
from tests.kit.real.many_sessions import many_sessions
from tests.kit.servers.scraping import scrape_at
from tests.kit.waiting import wait_for

SESSIONS = 200


@pytest.mark.full
def test_sessions_at_a_proxy_are_counted_and_listed(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    slowest = host_of(SESSIONS - 1)
    with Cluster(home, 4, ("--session-ttl", "300s"), learners=1) as cluster:
        metrics = {name: f"127.0.0.1:{port}" for name, port in zip(cluster.nodes, free_ports(4, 1), strict=True)}
        for name, node in cluster.nodes.items():
            node.arguments += ["--metrics", metrics[name]]
        cluster.start()
        # Mounts would choose by round trips, which a busy machine distorts. This node is a learner, so it stays a proxy.
        monkeypatch.setenv("KEELFS_PREFER_NODE", cluster.place("n4").listen)

        def mounts(**query: object) -> Any:
            with cluster.admin(cluster.leader()) as leader:
                return leader.mounts(activity_pb2.MountsRequest(**query))

        def proxied() -> int:
            with cluster.admin(cluster.leader()) as leader:
                return sum(bool(session.proxy) for session in leader.status().sessions)

        def connected() -> float:
            return scrape_at(metrics[cluster.leader()])("keelfs_sessions", state="connected")

        with many_sessions(cluster.url, SESSIONS):
            wait_for(lambda: proxied() == SESSIONS, "all sessions to be at the proxy", every_s=0.5)
            wait_for(lambda: connected() == SESSIONS, "the metric to count all sessions", every_s=0.5)
            wait_for(lambda: mounts().mounts[0].host == slowest, "the slowest mount to come first", every_s=0.5)
            page = mounts(limit=100)
            assert (page.total, len(page.mounts)) == (SESSIONS, 100)
            hosts = [host_of(number) for number in range(100, 200)]
            query = {"search": "node-001", "sort": "host", "limit": SESSIONS}
            wait_for(lambda: [mount.host for mount in mounts(**query).mounts] == hosts, "all reports", every_s=0.5)
            assert slowest in cluster.keelfs("top", cluster.address, "--once").stdout
            cluster.healthy()
            cluster.keelfs("status", cluster.address)
            cluster.keelfs("status", "--check", cluster.address)
