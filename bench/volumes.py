"""`python -m bench.volumes`: commands, dashboard pages and metrics with 10,000 volumes, in one Raft group and in eight."""

from __future__ import annotations

import argparse
import json
import statistics
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import count
from pathlib import Path
from typing import Final

from bench.nodes import RaftGroups, raft_groups
from bench.processes import cpu_s
from bench.questions import PAGE_PATHS, command_s, dashboard
from keelfs.admin.node.free_ports import free_ports
from keelfs.client.volume_url import Address
from keelfs.protos.referral import PORTS

_THREADS: Final = 32
_FIRST: Final = "v00000"
_CREATE, _LIST, _PAGE = "`keelfs format`", "`keelfs volume list`", "the slowest page of the dashboard"
_IDLE: Final = "CPU of the idle servers, in a second"


def fill(servers: RaftGroups, volumes: int) -> None:
    settings = json.dumps({"store": servers.store, "backup_interval_s": 0})

    def create(first: int) -> None:
        with servers.supervisor.admin() as client:
            for number in range(first, volumes, _THREADS):
                client.create_volume(f"v{number:05}", settings, uid=0, gid=0, mode=0o755, group=number % len(servers.pids) + 1)

    with ThreadPoolExecutor(_THREADS) as pool:
        list(pool.map(create, range(_THREADS)))


def _scrape_s(metrics: Address) -> float:
    began_s = time.monotonic()
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://{metrics}/metrics") as reply:
        reply.read()
    return time.monotonic() - began_s


def measure(home: Path, groups: int, volumes: int, rounds: int, idle_s: float) -> dict[str, float]:
    """Return the measured seconds by row name. Raises BenchError and ClientError."""

    def median(timed: Callable[[], float]) -> float:
        return statistics.median(timed() for _ in range(rounds))

    metrics, numbers = Address("127.0.0.1", free_ports(1, PORTS * groups)[0]), count()
    with raft_groups(home, groups, metrics) as servers:
        fill(servers, volumes)
        command, server = partial(command_s, servers.supervisor.plan), servers.listen(1)
        results = {
            _CREATE: median(lambda: command("format", f"keel://{server}/new{next(numbers)}", "--store", servers.store)),
            _LIST: median(lambda: command("volume", "list", server)),
            "`keelfs volume show`": median(lambda: command("volume", "show", f"keel://{server}/{_FIRST}")),
            "`keelfs status`": median(lambda: command("status", server)),
            "`keelfs top --once`": median(lambda: command("top", "--once", server)),
        }
        with dashboard(servers.supervisor.plan, _FIRST) as page_s:
            pages = {path: median(partial(page_s, path)) for path in PAGE_PATHS}
        print(f"{groups} groups:", *(f"{path} {seconds:.2f}" for path, seconds in pages.items()), file=sys.stderr)
        results |= {_PAGE: max(pages.values()), "a scrape of the first group's metrics": _scrape_s(metrics)}
        before_s = cpu_s(servers.pids)
        time.sleep(idle_s)
        return results | {_IDLE: (cpu_s(servers.pids) - before_s) / idle_s}


def table(by_groups: Mapping[int, Mapping[str, float]]) -> str:
    heads = [f"{groups} Raft group{'s' * (groups > 1)}" for groups in by_groups]
    lines = [f"| | {' | '.join(heads)} |", "|---" * (len(heads) + 1) + "|"]
    for name in next(iter(by_groups.values())):
        cells = " | ".join(f"{results[name]:.2f} s" for results in by_groups.values())
        lines.append(f"| {name} | {cells} |")
    return "\n".join(lines)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.volumes", description=__doc__)
    parser.add_argument("--volumes", type=int, default=10_000)
    parser.add_argument("--groups", type=int, nargs="+", default=[1, 8])
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--idle", type=float, default=20, help="seconds for measuring the idle servers")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="keelfs-volumes-", dir="/var/tmp") as home:
        results = {
            groups: measure(Path(home, str(groups)), groups, args.volumes, args.rounds, args.idle) for groups in args.groups
        }
    text = f"{args.volumes:,} volumes without backups, on one node with TLS. Medians of {args.rounds} runs.\n\n{table(results)}"
    print(text)
    return 0


if __name__ == "__main__":
    sys.exit(main())
