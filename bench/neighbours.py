"""Measures one user's small-file latency while another user saturates the store's link: `python -m bench.neighbours`.

It needs root and tc(8), and runs in a network namespace of its own.
"""

from __future__ import annotations

import argparse
import ctypes
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Final

from bench.programs import BenchError, run
from bench.systems import KeelFS, Setup
from keelfs.base.errors import ClientError
from keelfs.base.log import configure_logs

RATE: Final = 10 << 20  # bytes a second
ROUNDS: Final = 12
HEAD: Final = (
    "| bottleneck | the neighbour | alone, ms | beside it: median, ms | slowest, ms | the link, MiB/s |\n"
    "|---|---|---|---|---|---|"
)
_USER, _NEIGHBOR = 4001, 4002
_CLONE_NEWNET: Final = 0x40000000
_SMALL: Final = os.urandom(20 << 10)
#: Four processes run each of these, with their number in $n. Each load outlasts the measurement.
_LOADS: Final = {
    "writes checkpoints": "head -c 80M /dev/zero > large$n",
    "writes files of 256 KiB": "head -c 80M /dev/zero | split -b 256K - part$n",
    "reads large files": "cat ../large$n > /dev/null",
}


class Site(KeelFS):
    """A KeelFS server and an S3 server, whose link can be throttled."""

    @contextmanager
    def slow_link(self) -> Iterator[None]:
        """Limit the packets to and from the S3 server. Each direction has one first-in, first-out queue of 50 ms."""
        run(["tc", "qdisc", "add", "dev", "lo", "root", "handle", "1:", "htb"])
        for number, end in enumerate(("dport", "sport"), 1):
            for words in (
                f"class add dev lo parent 1: classid 1:{number} htb rate {RATE}bps burst 64k cburst 64k quantum 9000",
                f"qdisc add dev lo parent 1:{number} bfifo limit {RATE // 20}",
                f"filter add dev lo parent 1: u32 match ip {end} {self._s3.partition(':')[2]} 0xffff flowid 1:{number}",
            ):
                run(["tc", *words.split()])
        try:
            yield
        finally:
            run(["tc", "qdisc", "del", "dev", "lo", "root"])


def _save(folder: Path, number: int) -> None:
    with open(folder / str(number), "wb", buffering=0) as file:
        file.write(_SMALL)
        os.fsync(file.fileno())


def _load(folder: Path, number: int) -> None:
    if (folder / str(number)).read_bytes() != _SMALL:
        raise BenchError(f"{folder}/{number} has other contents than were written")


def _times_s(work: Callable[[int], None], first: int, pause_s: float) -> list[float]:
    times_s = []
    os.seteuid(_USER)
    try:
        for number in range(first, first + ROUNDS):
            time.sleep(pause_s)
            began_s = time.monotonic()
            work(number)
            times_s.append(time.monotonic() - began_s)
    finally:
        os.seteuid(0)
    return times_s


def _loopback_bytes() -> int:
    return int(Path("/proc/net/dev").read_text().partition(" lo:")[2].split()[0])


def _row(site: Site, load: str, *, is_link: bool) -> str:
    limits = () if is_link else (f"--upload-limit={RATE}B", f"--download-limit={RATE}B")
    with site.scope(), ExitStack() as stack:
        others = set(site.pids())
        mount = site.add_mount("shared", *limits)
        user_dir, neighbor_dir = (Path(tempfile.mkdtemp(dir=mount)) for _ in range(2))
        os.chown(user_dir, _USER, _USER)
        os.chown(neighbor_dir, _NEIGHBOR, _NEIGHBOR)
        if is_link:
            stack.enter_context(site.slow_link())
        work = partial(_load, mount) if load.startswith("reads") else partial(_save, user_dir)
        alone_s = statistics.median(_times_s(work, 0, 0.02))
        script = f"for n in 0 1 2 3; do {_LOADS[load]} & done; wait"
        neighbor = subprocess.Popen(["sh", "-c", script], cwd=neighbor_dir, user=_NEIGHBOR, start_new_session=True)
        stack.callback(neighbor.wait)
        for pid in set(site.pids()) - others:  # an unmount would take 20 s to empty the buffer
            stack.callback(os.kill, pid, signal.SIGKILL)
        stack.callback(os.killpg, neighbor.pid, signal.SIGKILL)
        time.sleep(2)
        began_s, before = time.monotonic(), _loopback_bytes()
        times_s = _times_s(work, ROUNDS, 0.23)
        rate = (_loopback_bytes() - before) / (time.monotonic() - began_s)
    if rate < RATE / 2:
        raise BenchError(f"the neighbour that {load} has not filled the link; use an idle machine")
    cells = " | ".join(f"{seconds * 1e3:,.0f}" for seconds in (alone_s, statistics.median(times_s), max(times_s)))
    return f"| {'a slow link' if is_link else 'a limit of the mount'} | {load} | {cells} | {rate / 2**20:.1f} |"


def _rows(home: Path) -> Iterator[str]:
    if ctypes.CDLL(None).unshare(_CLONE_NEWNET):
        raise BenchError("cannot create a network namespace; run this as root")
    run(["ip", "link", "set", "lo", "up", "mtu", "1500", "gso_max_segs", "4"])
    home.chmod(0o755)
    site = Site("keelfs", Setup(home, s3=True))
    try:
        site.start()
        site.home.chmod(0o755)
        for number in range(2 * ROUNDS):
            _save(site.mount, number)
        for number in range(4):
            (site.mount / f"large{number}").write_bytes(bytes(48 << 20))
        for is_link in (False, True):
            for load in _LOADS:
                yield _row(site, load, is_link=is_link)
    finally:
        site.stop()


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.neighbours", description=__doc__)
    parser.parse_args(argv)
    configure_logs("warning", "console")
    try:
        with tempfile.TemporaryDirectory(dir="/var/tmp") as home:
            table = "\n".join([HEAD, *_rows(Path(home))])
    except (BenchError, ClientError) as error:
        print(f"bench: {error}", file=sys.stderr)
        return 2
    print(table)
    return 0


if __name__ == "__main__":
    sys.exit(main())
