"""`python -m bench.recovery [drill] [restore] [cost]`: what backups lose, how long a restore takes, and what they cost.

    drill     loses a cluster under steady writes, restores it, and compares everything (drill.py)
    restore   the time to restore and to rehearse a large state, with a log that is nearly due for a new base
    cost      the leader's CPU time for a create with backups, against that of a leader beside it without

The stores are directories. `drill` and `restore` mount, and so need root. Exit code 1: more than 10 s were lost.
If backups cost more than 5 %, that is only reported.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import shutil
import statistics
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Final, NamedTuple

from bench import drill, filled_volume, load, processes
from bench.cold_state import FILES_EACH
from bench.drill import keelfs
from bench.nodes import LEADER, ClusterNodes
from bench.programs import BenchError
from bench.recording import record
from jepsen.programs import Program
from keelfs.admin.backup import cluster_restore, source
from keelfs.admin.node.free_ports import free_ports
from keelfs.admin.stores import backup_setup
from keelfs.admin.volume.formatting import create_volume
from keelfs.admin_client import AdminClient, admin
from keelfs.client.session.tls import ClientTlsFiles
from keelfs.config import own_certificates
from keelfs.metaserver.backup import retention
from keelfs.objects.cipher import new_key
from keelfs.protos import meta_pb2 as pb

LOST_S_MAX: Final = 10.0
COST_MAX: Final = 1.05
#: How many creates wait for their answers at a time.
LOADS: Final = {"lone": 1, "batched": 256}
_DISK_BYTES_A_FILE: Final = 3000  # the state, the log's files, a rehearsal's copy, and the objects

# --- what both measurements of size need ------------------------------------------------------------------------------------


def _create(address: str, volume: str, tls: ClientTlsFiles | None, in_flight: int, goes_on: Callable[[int], bool]) -> int:
    """Create files in new directories while `goes_on`, which gets their number so far. Returns that number."""

    async def create() -> int:
        with closing(await load.Session.attach(address, volume, tls.context().current() if tls else None)) as session:
            made = 0
            while goes_on(made):
                name = os.urandom(8).hex().encode()
                answer: pb.Response = await session.ask(load.mkdir(session.root, name), change=True)
                parent, count = int.from_bytes(answer.attr[:8], "little"), min(200 * in_flight, 5 * FILES_EACH)
                requests = [load.create(parent, number) for number in range(count)]
                await session.run(requests, change=True, in_flight=in_flight, holds=True)
                made += count
            return made

    return asyncio.run(create())


class _Backups:
    """Those of a cluster with one Raft group, in a store of their own."""

    def __init__(self, client: AdminClient, home: Path) -> None:
        self._client = client
        self._key = new_key()
        self.key_file = backup_setup.save_key(self._key, home / "recovery.key")
        self._directory = home / "backups"
        self.url = f"file://{self._directory}"

    def begin(self) -> None:
        """Begin a new archive, and wait for its base."""
        shutil.rmtree(self._directory, ignore_errors=True)
        self._directory.mkdir()
        self._client.set_backups(self.url, self._key)
        self._client.flush_backups()

    def end(self) -> None:
        self._client.set_backups("", b"")

    def sizes(self) -> tuple[int, list[int]]:
        """The stored bytes of the newest base, and of each segment behind it."""
        with source.in_store(self.url, "", self.key_file) as found:
            base = found.archive.bases(1)[-1]
            return found.archive.describe_base(base).stored_bytes, [one.stored.size for one in found.archive.segments(1, base)]

    def counted_bytes(self) -> int:
        """The size of that log, as the leader counts it for the next base."""
        return sum(max(size, retention.SEGMENT_BYTES_MIN) for size in self.sizes()[1])


# --- restore ------------------------------------------------------------------------------------------------------------------


class _Stopwatch:
    """The seconds of each step, by its title. `step` is a Progress."""

    def __init__(self) -> None:
        self.seconds: dict[str, float] = defaultdict(float)

    @contextmanager
    def step(self, title: str) -> Iterator[Callable[[int, int], None]]:
        began_s = time.monotonic()
        yield lambda count, total: None
        self.seconds[title] += time.monotonic() - began_s


def measure_restore(home: Path, files: int, log_share: float) -> str:
    """`log_share`: the size of the log, as a share of that at which a new base is due. Raises BenchError, ClientError."""
    if shutil.disk_usage(home).free < (needed := files * _DISK_BYTES_A_FILE):
        raise BenchError(f"{home} needs {needed >> 30} GiB of free space; choose another --home, or fewer --files")
    [port], data, watch = free_ports(1, 3), home / "meta", _Stopwatch()
    address, directories = f"127.0.0.1:{port}", files // FILES_EACH
    server = Program(["server", "--data", data, "--listen", address, "--rehearsal-interval", "0"], home / "server.log")
    mount = Program(["mount", f"keel://{address}/big", home / "mnt", "--cache-dir", home / "cache"], home / "mount.log")
    with ExitStack() as stack:
        stack.callback(server.stop)
        server.start()
        with admin(f"127.0.0.1:{port + 1}") as client:
            create_volume(client, "big", {"store": f"file://{home}/objects", "backup_interval_s": 0})
        server.stop()
        filled_volume.fill(data, "big", directories, FILES_EACH, objects=home / "objects")
        server.start()
        with admin(f"127.0.0.1:{port + 1}") as client:
            with watch.step("base"):
                (backups := _Backups(client, home)).begin()
            base_bytes, _ = backups.sizes()
            wanted = log_share * max(base_bytes // 2, retention.LOG_BYTES_MIN)
            tls = own_certificates.own_note().files
            changes = _create(address, "big", tls, LOADS["batched"], lambda _: backups.counted_bytes() < wanted)
            client.flush_backups()
        newest_bytes, segments = backups.sizes()
        if newest_bytes != base_bytes:
            raise BenchError("the leader has written a new base; give a smaller --log-share")
        cpu_s = processes.children_cpu_s(), processes.cpu_s([server.pid])
        with watch.step("rehearsal"):
            keelfs("backup", "verify", address, env={"TMPDIR": str(home)})
        cpu_s = processes.children_cpu_s() - cpu_s[0], processes.cpu_s([server.pid]) - cpu_s[1]
        server.kill()
        shutil.rmtree(data)

        with watch.step("command"), source.in_store(backups.url, "", backups.key_file) as found:
            cluster_restore.restore(found, cluster_restore.ClusterRestoreOptions(data), watch.step)
        (home / "mnt").mkdir()
        with watch.step("start"):
            server.start()
            mount.start()
            stack.callback(mount.stop)
            read = (home / f"mnt/d{directories - 1:07}/f0000000").read_bytes()
        counted = sum(len(os.listdir(one)) for one in (home / "mnt").iterdir() if len(one.name) == 16)
        if (read, counted) != (filled_volume.CONTENTS[0], changes):
            raise BenchError(f"the restored volume has {counted} of {changes} new files, and {len(read)} bytes in an old one")
    about = f"{files:,} files on one server, {os.cpu_count()} cores. The log has {log_share:.0%} of its largest size."
    return f"{about}\n\n{_restore_table(watch.seconds, base_bytes, changes, sum(segments), cpu_s)}"


def _restore_table(took: Mapping[str, float], base_bytes: int, changes: int, log_bytes: int, cpu_s: tuple[float, float]) -> str:
    """`cpu_s`: of the rehearsal, in the command and in the server."""
    rows = {
        "the leader writes the base": (took["base"], f"{base_bytes / 2**20:,.1f} MiB in the store"),
        "restore: the base": (took["reading the metadata"], ""),
        "restore: the log": (took["applying later changes"], f"{changes:,} creates, {log_bytes / 2**20:,.1f} MiB in the store"),
        "restore: the rest": (took["command"] - took["reading the metadata"] - took["applying later changes"], ""),
        "the server starts, and a new mount reads a file": (took["start"], ""),
        "**from the command to that read**": (took["command"] + took["start"], ""),
        "`keelfs backup verify`": (
            took["rehearsal"],
            f"CPU: {cpu_s[0]:,.0f} s of the command, {cpu_s[1]:,.0f} s of the server",
        ),
    }
    lines = [f"| {name} | {seconds:,.1f} s | {note} |" for name, (seconds, note) in rows.items()]
    return "\n".join(["| step | time | size |", "|---|---|---|", *lines])


# --- cost ---------------------------------------------------------------------------------------------------------------------


class _Turn(NamedTuple):
    """For one create: the leader's CPU time, and that of its share of a later base."""

    cpu_s: float
    base_s: float


def _for_seconds(seconds: float) -> Callable[[int], bool]:
    until_s = time.monotonic() + seconds
    return lambda _: time.monotonic() < until_s


class _Side(NamedTuple):
    """One of the two clusters."""

    nodes: ClusterNodes
    client: AdminClient
    backups: _Backups


def _started(stack: ExitStack, home: Path, count: int, files: int) -> _Side:
    nodes = ClusterNodes(home, count, options=("--rehearsal-interval=0s",))
    stack.callback(nodes.stop)
    nodes.start()
    client = stack.enter_context(closing(nodes.admin()))
    create_volume(client, "cost", {"store": f"file://{home}/objects", "backup_interval_s": 0})
    (backups := _Backups(client, home)).end()
    _create(nodes.address(), "cost", nodes.tls, LOADS["batched"], lambda made: made < files)
    return _Side(nodes, client, backups)


def _base_cost(side: _Side) -> float:
    """Turn the backups on. Returns the CPU time of later bases for each byte of the log: a base is due after a log of half its
    size, so that is the time for two bytes of a base."""
    pids = [side.nodes.pids()[LEADER]]
    before_s = processes.cpu_s(pids)
    side.backups.begin()
    return 2 * (processes.cpu_s(pids) - before_s) / side.backups.sizes()[0]


def _turn(side: _Side, in_flight: int, seconds: float, byte_s: float | None) -> _Turn:
    """Create files for some time. `byte_s`: as `_base_cost` gives it; None if the backups are off."""
    nodes, client, backups = side
    address, pids = nodes.address(), [nodes.pids()[LEADER]]
    client.checkpoint()  # now and at the end, so that each turn pays for its own changes
    logged, before_s = 0 if byte_s is None else backups.counted_bytes(), processes.cpu_s(pids)
    made = _create(address, "cost", nodes.tls, in_flight, _for_seconds(seconds))
    if byte_s is not None:
        client.flush_backups()
    client.checkpoint()
    used_s, logged = processes.cpu_s(pids) - before_s, 0 if byte_s is None else backups.counted_bytes() - logged
    if logged < 0 or (nodes.address(), nodes.pids()[LEADER]) != (address, *pids):
        raise BenchError("a turn had a new base or a new leader; give fewer --turn-seconds, and use an idle machine")
    return _Turn(used_s / made, (byte_s or 0) * logged / made)


def _side_by_side(without: _Side, with_backups: _Side, seconds: float) -> dict[str, tuple[float, float, float]]:
    """Run each load on both clusters at once. Returns the CPU times for a create: without backups, with the log, and that
    of later bases."""
    byte_s, found = _base_cost(with_backups), {}
    with ThreadPoolExecutor(2) as threads:
        for name, in_flight in LOADS.items():
            off, on = threads.map(_turn, (without, with_backups), [in_flight] * 2, [seconds] * 2, (None, byte_s))
            found[name] = off.cpu_s, *on
    with_backups.backups.end()
    return found


def measure_cost(home: Path, count: int, files: int, rounds: int, seconds: float) -> str:
    """Return the table. `files`: at the start, so that a base's fixed cost does not count. Raises
    BenchError, ClientError.

    The speed of a machine varies by more than 5% from one second to the next. So two clusters get the same load at the same
    time, and one of them writes backups. In the second half of each round they swap, which cancels their other differences.
    """
    with ExitStack() as stack:
        first, second = (_started(stack, home / name, count, files) for name in ("first", "second"))
        halves = [(_side_by_side(first, second, seconds), _side_by_side(second, first, seconds)) for _ in range(rounds)]
    lines = []
    for name in LOADS:
        means = [[statistics.mean(two) for two in zip(one[name], other[name], strict=True)] for one, other in halves]
        ratios = [(on + base) / off for off, on, base in means]
        times = " | ".join(f"{statistics.median(column) * 1e6:,.1f} µs" for column in zip(*means, strict=True))
        log_only, ratio = statistics.median(on / off for off, on, _ in means), statistics.median(ratios)
        missed = ", **missed**" * (ratio > COST_MAX)
        lines.append(f"| {name} | {times} | {log_only:.3f} | {ratio:.3f}{missed} | {min(ratios):.3f} to {max(ratios):.3f} |")
    head = "| creates | without backups | with the log | share of bases | ratio: log | log and bases | its range |"
    who = f"The leaders of two clusters of {count}, {os.cpu_count()} cores."
    about = f"{who} Medians of {rounds} rounds; a turn takes {seconds:g} s."
    return "\n".join([about, "", head, "|---" * 7 + "|", *lines])


# --- the command --------------------------------------------------------------------------------------------------------------


def _measure(part: str, home: Path, args: argparse.Namespace) -> tuple[str, bool]:
    """The table, and whether too much data was lost."""
    if part == "drill":
        losses = drill.measure(home, args.tenants, args.rate, args.seconds, args.losses)
        about = (
            f"{args.tenants} tenants each write up to {args.rate:g} files a second, for {args.seconds:g} s before each loss."
        )
        return f"{about}\n\n{drill.table(losses)}", any(one.lost_s > LOST_S_MAX for one in losses)
    if part == "restore":
        return measure_restore(home, max(args.files // FILES_EACH, 1) * FILES_EACH, args.log_share), False
    return measure_cost(home, args.nodes, args.first_files, args.rounds, args.turn_seconds), False


def main() -> int:
    parts = ("drill", "restore", "cost")
    parser = argparse.ArgumentParser(
        prog="python -m bench.recovery", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("parts", nargs="*", metavar="PART", help="default: all")
    parser.add_argument("--tenants", type=int, default=4, help="drill: each has a mount and a writer")
    parser.add_argument("--rate", type=float, default=10, help="drill: files a second of each writer")
    parser.add_argument("--seconds", type=float, default=60, help="drill: of writes before each loss")
    parser.add_argument("--losses", type=int, default=3, help="drill: how often the cluster is lost")
    parser.add_argument(
        "--files", type=int, default=5_000_000, help=f"restore: each takes {_DISK_BYTES_A_FILE} bytes of the disk"
    )
    parser.add_argument("--log-share", type=float, default=0.8, help="restore: of the size at which a new base is due")
    parser.add_argument("--nodes", type=int, choices=(1, 3, 5), default=3, help="cost")
    parser.add_argument("--first-files", type=int, default=100_000, help="cost: in the volume before the first turn")
    parser.add_argument("--rounds", type=int, default=6, help="cost: in each, both clusters have one turn with backups")
    parser.add_argument("--turn-seconds", type=float, default=9, help="cost: of each load in a turn")
    parser.add_argument("--home", default="/var/tmp", help="a directory on a block device")
    parser.add_argument("--record", action="store_true", help="write the tables into docs/scale.md")
    args, has_failed = parser.parse_args(), False
    if unknown := set(args.parts) - set(parts):
        parser.error(f"there is no part {min(unknown)}; choose from {', '.join(parts)}")
    for part in args.parts or parts:
        with tempfile.TemporaryDirectory(prefix="keelfs-recovery-", dir=args.home) as home:
            text, lost_too_much = _measure(part, Path(home), args)
        print(text, end="\n\n", flush=True)
        if args.record:
            record(f"recovery-{part}", text)
        has_failed |= lost_too_much
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
