"""The commands, every page of the dashboard and the metrics agree about a real cluster that is idle."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from keelfs.admin.node.free_ports import free_ports
from keelfs.dashboard.pages import PAGES
from tests.kit.real.cluster import Cluster
from tests.kit.real.prometheus import fetch
from tests.kit.real.served_dashboard import Visitor, dashboard, options_of, token_of
from tests.kit.waiting import wait_for

PATHS = [page.path for page in PAGES if not page.parent and page.path != "/kubernetes"]


@pytest.mark.full
def test_commands_dashboard_and_metrics_report_the_same_health(home: Path) -> None:
    def assert_all_report(level: str, code: int, kinds: set[str]) -> None:
        def exported() -> bool:
            text = "".join(fetch(f"http://{metrics[name]}/metrics") for name, node in cluster.nodes.items() if node.runs)
            findings = set(re.findall(r'keelfs_health_finding\{kind="(.*?)"', text))
            return f'keelfs_health{{level="{level}"}} 1' in text and findings == kinds

        if level != "down":  # only a leader exports the verdict
            wait_for(exported, f"metrics with {kinds}", every_s=0.5)
        for path in PATHS if level != "down" else ("/", "/nodes", "/backups"):
            wait_for(lambda path=path: f'class="health {level}"' in visitor.get(path).body, f"{level} at {path}", every_s=0.5)
        status = cluster.keelfs("status", "--check", "--json", cluster.address, check=False)
        problems = json.loads(status.stdout)["problems"]
        assert (status.returncode, {problem["kind"] for problem in problems}) == (code, kinds)
        assert cluster.keelfs("status", cluster.address).stdout.startswith(f"{level}: ")
        doctor = json.loads(cluster.keelfs("doctor", cluster.address, "--json", check=False).stdout)["findings"]
        doctor_texts = [finding["text"] for finding in doctor if finding["check"] == "health" and finding["status"] != "ok"]
        assert doctor_texts == [problem["text"] for problem in problems]

    with Cluster(home, 3, ("--rehearsal-interval", 0)) as cluster:
        metrics = {name: f"127.0.0.1:{port}" for name, port in zip(cluster.nodes, free_ports(3, 1), strict=True)}
        for name, node in cluster.nodes.items():
            node.arguments += ["--metrics", metrics[name]]
        cluster.start()
        with dashboard(home / "dashboard.log", cluster.address, *options_of(cluster.plan.certs, "admin")) as served:
            visitor = Visitor(served.origin).log_in(token_of(cluster.plan.certs, "admin"))
            assert_all_report("ok", 0, set())
            (cluster.data("n2") / "broken").symlink_to("/dev/full")
            (cluster.data("n2") / "broken").replace(cluster.data("n2") / "state/probe")
            assert_all_report("degraded", 3, {"disk-failing"})
            cluster.nodes["n2"].kill()
            assert_all_report("degraded", 3, {"node-silent"})
            cluster.nodes["n3"].kill()
            wait_for(lambda: not cluster.view().leader, "the leader to step down")
            assert_all_report("down", 11, {"no-leader", "node-silent"})
