"""`python -m bench.pauses`: how long changes wait while a node fails, a mirror takes over, or a large volume moves.

One client creates a directory every 10 ms. `python -m jepsen` reports the pauses during partitions.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Final

from bench import filled_volume, load
from bench.latencies import percentiles
from bench.nodes import LEADER, ThreeNodes, make_volume, raft_groups
from bench.programs import BenchError, run, wait_until
from bench.questions import command_s
from keelfs.admin.node.free_ports import free_ports
from keelfs.admin.node.local_plan import LocalPlan
from keelfs.admin.node.processes import stop_child
from keelfs.base.background import spawn
from keelfs.base.errors import ClientError
from keelfs.client.session.meta_client import MetaClient
from keelfs.client.session.tls import ConnectionSecurity
from keelfs.client.volume_url import VolumeUrl
from keelfs.rpc.admin_client import AdminClient
from keelfs.tls.certificates import make_node

_VOLUME: Final = "probed"
_FILES_EACH: Final = 1000
_CHANGES_AFTER: Final = 300


async def _latencies_s(plan: LocalPlan, servers: str, event: Callable[[], object]) -> list[float]:
    """Return the latency of each change made during `event`, and of _CHANGES_AFTER more."""
    url = VolumeUrl.parse(f"keel://{servers}/{_VOLUME}")
    client = await MetaClient.connect(url, "probe", access=ConnectionSecurity(plan.client_tls.context()))
    latencies_s, changes_left = [], _CHANGES_AFTER
    try:
        event_task = asyncio.create_task(asyncio.to_thread(event))
        while changes_left:
            began_s = time.monotonic()
            await client.change(load.mkdir(client.root, b"%d" % time.monotonic_ns()))
            latencies_s.append(time.monotonic() - began_s)
            changes_left -= event_task.done()
            await asyncio.sleep(0.01)
        await event_task
    finally:
        await client.close()
    return latencies_s


def _report(name: str, plan: LocalPlan, event: Callable[[], object], servers: str = "") -> None:
    latencies_s = asyncio.run(_latencies_s(plan, servers or plan.authority, event))
    print(f"{name}: p99 {percentiles(latencies_s)['p99_us'] / 1000:.1f} ms, longest {max(latencies_s):.2f} s", flush=True)


@contextmanager
def _three_nodes(home: Path) -> Iterator[ThreeNodes]:
    home = Path(tempfile.mkdtemp(dir=home))
    nodes = ThreeNodes(home)
    try:
        nodes.start()
        make_volume(nodes, _VOLUME, home / "objects")
        yield nodes
    finally:
        nodes.stop()


def _faults(home: Path) -> None:
    for victim in ("follower", LEADER):
        for fault, number in (("frozen", signal.SIGSTOP), ("killed", signal.SIGKILL)):
            with _three_nodes(home) as nodes, ExitStack() as stack:
                _report("no fault", nodes.plan, lambda: None)
                pid = next(pid for role, pid in nodes.pids().items() if (role == LEADER) == (victim == LEADER))
                stack.callback(os.kill, pid, signal.SIGKILL)  # a frozen node would not stop
                _report(f"a {victim} is {fault}", nodes.plan, partial(os.kill, pid, number))


def _mirror(home: Path) -> None:
    with _three_nodes(home) as nodes, ExitStack() as stack:
        plan = nodes.plan
        port = free_ports(1, 3)[0]
        data = f"--data={home}/mirror"
        log = home / "mirror.log"
        listen = f"127.0.0.1:{port}"
        make_node(plan.certs, "mirror", ["127.0.0.1"])
        node = (data, "--name=mirror", f"--listen={listen}", f"--certs={plan.certs}")
        run([sys.executable, "-m", "keelfs", "mirror", "create", "--source", plan.authority, *node])
        stack.callback(stop_child, server := spawn(["server", data], log))
        mirror = stack.enter_context(closing(AdminClient([f"127.0.0.1:{port + 1}"], tls=plan.client_tls)))
        _report("at a mirror", plan, lambda: None, listen)
        _report("at the source, while its mirror is dead", plan, partial(stop_child, server))
        with closing(nodes.admin()) as source:
            index, began_s = source.changelog_stat().last, time.monotonic()
        stack.callback(stop_child, spawn(["server", data], log))
        wait_until(lambda: mirror.mirror_status().index >= index, "the mirror did not catch up", log)
        print(f"the mirror starts and catches up in {time.monotonic() - began_s:.1f} s")

        def promote() -> None:
            for pid in nodes.pids().values():
                os.kill(pid, signal.SIGKILL)
            mirror.promote_mirror(force=True)

        _report("the source is killed, and the mirror promoted", plan, promote, listen)


def _move(home: Path, files: int) -> None:
    with raft_groups(home / "groups", 2) as servers:
        plan, url = servers.supervisor.plan, f"keel://{servers.listen(1)}/{_VOLUME}"
        command_s(plan, "format", url, "--store", servers.store, "--group=1", "--trash-days=0")
        servers.supervisor.stop()
        objects = Path(servers.store.removeprefix("file://"))
        filled_volume.fill(plan.data(plan.nodes[0]), _VOLUME, files // _FILES_EACH, _FILES_EACH, objects=objects)
        servers.supervisor.start_servers()

        def move() -> None:
            print(f"{files:,} files move in {command_s(plan, 'volume', 'move', url, '--group=2'):.0f} s")

        _report("the volume moves", plan, move)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.pauses", description=__doc__)
    parser.add_argument("--only", choices=("faults", "mirror", "move"))
    parser.add_argument("--files", type=int, default=1_000_000, help=f"files in the moved volume; a multiple of {_FILES_EACH}")
    options = parser.parse_args()
    parts: dict[str, Callable[[Path], None]] = {"faults": _faults, "mirror": _mirror}
    parts["move"] = partial(_move, files=options.files)
    try:
        with tempfile.TemporaryDirectory(prefix="keelfs-pauses-", dir="/var/tmp") as home:
            for name in [options.only] if options.only else list(parts):
                parts[name](Path(home))
    except (BenchError, ClientError) as error:
        print(error, file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
