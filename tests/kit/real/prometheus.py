"""A real Prometheus with the shipped configuration and rules, in which time passes faster."""

from __future__ import annotations

import json
import os
import re
import subprocess
import time
import urllib.parse
import urllib.request
from collections.abc import Mapping
from typing import Any, Final

import yaml

from tests.kit.real.shipped import CONFIG, RULES
from tests.kit.stores.object_servers import Processes, free_port
from tests.kit.waiting import wait_for

#: All durations are divided by this factor. That leaves one second for a scrape, and six seconds for an election.
FACTOR: Final = 15
_DURATION: Final = re.compile(r"(\[|for: |_interval: )(\d+)([smh])\b")
_UNIT_MS: Final = {"s": 1000, "m": 60_000, "h": 3_600_000}
_OPENER: Final = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def faster(text: str) -> str:
    return _DURATION.sub(lambda match: f"{match[1]}{int(match[2]) * _UNIT_MS[match[3]] // FACTOR}ms", text)


def fetch(url: str) -> str:
    with _OPENER.open(url, timeout=60) as answer:
        return str(answer.read().decode())


def promtool(*arguments: object) -> None:
    env = os.environ | {"GOGC": "400"}  # its tests spend much of their time collecting garbage
    process = subprocess.run(["promtool", *map(str, arguments)], env=env, capture_output=True, text=True, check=False)
    assert process.returncode == 0, process.stdout + process.stderr


class Prometheus:
    def __init__(self, servers: Processes, jobs: Mapping[str, Mapping[str, Mapping[str, str]]]) -> None:
        """Start Prometheus. `jobs` maps each job of the shipped configuration to its targets' addresses and labels."""
        config = yaml.safe_load(faster(CONFIG.read_text()))
        del config["alerting"]
        for job in config["scrape_configs"]:
            job["static_configs"] = [
                {"targets": [address], "labels": labels} for address, labels in jobs[job["job_name"]].items()
            ]
        (servers.folder / CONFIG.name).write_text(yaml.safe_dump(config))
        (servers.folder / RULES.name).write_text(faster(RULES.read_text()))
        self.address = f"127.0.0.1:{free_port()}"
        files = (f"--config.file={servers.folder / CONFIG.name}", f"--storage.tsdb.path={servers.folder / 'tsdb'}")
        servers.spawn("prometheus", f"--web.listen-address={self.address}", *files)

    def wait_until_ready(self) -> None:
        def ready() -> bool:
            try:
                return bool(self.query("up"))
            except OSError:
                return False

        wait_for(ready, "the first scrape", every_s=0.2)

    def api(self, path: str, **parameters: object) -> Any:
        return json.loads(fetch(f"http://{self.address}/api/v1/{path}?{urllib.parse.urlencode(parameters)}"))["data"]

    def query(self, expression: str) -> list[dict[str, str]]:
        """Run an instant query, and return the labels of each result."""
        return [series["metric"] for series in self.api("query", query=expression)["result"]]

    def history(self, expression: str, since_s: float) -> list[dict[str, Any]]:
        """Run a range query with a step of one second. Each result has its labels in `metric`, and its `values`."""
        return list(self.api("query_range", query=expression, start=since_s, end=time.time(), step=1)["result"])

    def alerts(self) -> list[dict[str, Any]]:
        """Return the pending and firing alerts, each with `state`, `labels` and `annotations`."""
        return list(self.api("alerts")["alerts"])
