"""10,000 real sessions on one server: no question keeps the leader from its clients. `pytest -s` prints the figures."""

from __future__ import annotations

import resource
import socket
import threading
import time
from pathlib import Path

import pytest

from bench.sessions.reports import host_of
from keelfs.admin.node.free_ports import free_ports
from keelfs.client.volume_url import VolumeUrl
from keelfs.config.settings import settings
from keelfs.protos import activity_pb2, meta_pb2
from keelfs.protos.framing import MAGIC, PING, framed
from tests.kit.real.cluster import Cluster
from tests.kit.real.many_sessions import many_sessions
from tests.kit.servers.scraping import scrape_at
from tests.kit.waiting import let_pass

SESSIONS = 10_000
STALL_MAX_S = 0.1


class Pinger(threading.Thread):
    """Measures how much CPU time the leader spends before it answers a session. Unlike a delay, that hardly depends on other
    programs on the machine."""

    def __init__(self, url: str, pid: int) -> None:
        super().__init__(daemon=True)
        self._schedstat = Path(f"/proc/{pid}/schedstat")
        parsed = VolumeUrl.parse(url)
        (address,) = parsed.addresses
        context = settings().access(parsed.addresses).tls.current()
        self.socket = context.wrap_socket(socket.create_connection((address.host, address.port)))
        attach = meta_pb2.ClientFrame(attach=meta_pb2.Attach(volume=parsed.volume, protocol=1))
        self.socket.sendall(MAGIC + framed(attach.SerializeToString()))
        self.longest_s, self.has_ended = 0.0, False

    def _cpu_s(self) -> float:
        return int(self._schedstat.read_text().split()[0]) / 1e9

    def run(self) -> None:
        with self.socket:
            while not self.has_ended:
                began_s = self._cpu_s()
                self.socket.sendall(PING)
                while not self.socket.recv(4096).endswith(PING):
                    pass
                self.longest_s = max(self.longest_s, self._cpu_s() - began_s)
                let_pass(0.005, "between pings")


@pytest.mark.full
@pytest.mark.alone
@pytest.mark.skipif(resource.getrlimit(resource.RLIMIT_NOFILE)[1] < SESSIONS + 4000, reason="needs more file descriptors")
def test_ten_thousand_sessions(home: Path) -> None:
    metrics = f"127.0.0.1:{free_ports(1, 1)[0]}"
    options = ("--session-ttl", "60s", "--metrics", metrics, "--log-level", "warning")
    with Cluster(home, options=options) as cluster:
        cluster.start()
        empty, began_s = scrape_at(metrics), time.monotonic()
        with many_sessions(cluster.url, SESSIONS), cluster.admin() as admin:
            print(f"\n{SESSIONS} sessions attached in {time.monotonic() - began_s:.0f} s")
            pinger = Pinger(cluster.url, cluster.server.pid)
            pinger.start()
            before = scrape_at(metrics)
            let_pass(30, "the CPU time is measured")
            after = scrape_at(metrics)
            cpu_s = after("process_cpu_seconds_total") - before("process_cpu_seconds_total")
            memory = after("process_resident_memory_bytes") - empty("process_resident_memory_bytes")
            print(f"the server uses {cpu_s / 30:.0%} of a core, and {memory / SESSIONS / 1024:.0f} KiB for each session")
            print(f"without questions: longest stall {pinger.longest_s * 1000:.0f} ms")
            questions = {
                "overview": admin.overview,
                "mounts": lambda: admin.mounts(activity_pb2.MountsRequest(limit=500)),
                "search": lambda: admin.mounts(activity_pb2.MountsRequest(search="node-099", sort="host")),
                "scrape": lambda: scrape_at(metrics),
                "status call": admin.status,
                "keelfs status": lambda: cluster.keelfs("status", cluster.address),
                "keelfs status --check": lambda: cluster.keelfs("status", "--check", cluster.address),
                "keelfs top --once": lambda: cluster.keelfs("top", cluster.address, "--once"),
            }
            stalls = {}
            for name, ask in questions.items():
                tries = []
                for _ in range(3):  # the best of them: other programs share the machine
                    pinger.longest_s, began_s = 0.0, time.monotonic()
                    ask()
                    tries.append((pinger.longest_s, time.monotonic() - began_s))
                stalls[name], took_s = map(min, zip(*tries, strict=True))
                print(f"{name}: {took_s * 1000:.0f} ms, longest stall {stalls[name] * 1000:.0f} ms")
            pinger.has_ended = True
            pinger.join()
            found = admin.mounts(activity_pb2.MountsRequest())
            assert (found.total, found.mounts[0].host) == (SESSIONS + 1, host_of(SESSIONS - 1))
            assert after("keelfs_sessions", state="connected") == SESSIONS + 1
            assert max(stalls.values()) < STALL_MAX_S
