"""`python -m bench.job [PART...]`: the phases of a training job, on real mounts beside JuiceFS, and on simulated ones.

Needs root. Exit code 0: every phase finished in time, and all that was read was correct. See docs/benchmarks.md.
"""

from __future__ import annotations

import argparse
import os
import shlex
import shutil
import signal
import sys
import tempfile
import threading
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Final, NamedTuple

from bench import peers
from bench.job.running import JUICEFS, KEELFS, SIMULATED, RunningJob
from bench.job.tables import Result, draw, progress, tables
from bench.job.workload import PHASES, Job
from bench.models.site import Settings, find_minio
from bench.programs import BenchError
from bench.recording import DOCUMENT, record
from bench.systems import Setup, with_juicefs


class _Defaults(NamedTuple):
    mounts: tuple[int, ...]
    ranks: int  # per mount
    steps: int
    shard_bytes: int  # large enough not to be stored inline


TABLE: Final = "job"
CHART: Final = DOCUMENT.parent / "images/job.svg"
_REAL: Final = _Defaults((2, 8, 32), 2, 3, 64 << 10)
_SYSTEMS: Final = {KEELFS: _REAL, JUICEFS: _REAL, SIMULATED: _Defaults((16, 64, 256, 1000), 8, 1, 8 << 10)}
_NEEDS: Final = {"commit": ("save",), "load": ("save", "commit"), "rotate": ("save",)}
_UNMEASURED_S: Final = 300.0  # the time limit of preparing and verifying


def _count(text: str) -> int:
    if not text.isdecimal() or not int(text):
        raise argparse.ArgumentTypeError(f"{text!r} is not a positive number")
    return int(text)


def parse_options() -> argparse.Namespace:
    parser = peers.parser_for("job", __doc__, PHASES)
    peers.add_juicefs(parser)
    add = parser.add_argument
    add("--mounts", type=lambda text: [*map(_count, text.split(","))], help="default: 2,8,32 real, 16,64,256,1000 simulated")
    add("--ranks", type=_count, help="ranks per mount; default: 2 real, 8 simulated")
    add("--steps", type=_count, help="checkpoints; default: 3 real, 1 simulated")
    add("--pause", type=float, default=1.0, help="seconds before the start and before each save; default: %(default)s")
    add("--limit", type=float, default=300.0, help="seconds for one phase; default: %(default)s")
    add("--wait", action="store_true", help="wait for SIGUSR1 before and after the phases, to attach a profiler or read logs")
    add("--chart", type=Path, help="also draw the chart into this file")
    return peers.parse_comparison(parser, _SYSTEMS)


def _job(options: argparse.Namespace, system: str, mounts: int) -> Job:
    defaults = _SYSTEMS[system]
    return Job(mounts, mounts * (options.ranks or defaults.ranks), round(defaults.shard_bytes * options.scale))


def _schedule(options: argparse.Namespace, system: str) -> list[tuple[str, int]]:
    """Return the selected phases and their prerequisites, as (phase, step) pairs in running order."""
    chosen = {needed for phase in options.parts for needed in (phase, *_NEEDS.get(phase, ()))}
    if system == JUICEFS:  # it has only one server
        chosen.discard("failover")
    steps = options.steps or _SYSTEMS[system].steps
    full_schedule = [("start", 0), *((phase, step) for step in range(steps) for phase in PHASES[1:-1]), ("failover", steps)]
    return [(phase, step) for phase, step in full_schedule if phase in chosen]


def _start(stack: ExitStack, options: argparse.Namespace, setup: Setup, system: str, job: Job) -> RunningJob:
    home = Path(tempfile.mkdtemp(prefix="job-", dir=setup.home))
    stack.callback(shutil.rmtree, home, ignore_errors=True)
    (code := home / "code").mkdir()  # the other checkout may lack this benchmark
    for package in (options.checkout.resolve() / "keelfs", peers.ROOT / "bench", peers.ROOT / "jepsen"):
        (code / package.name).symlink_to(package)
    setup = setup._replace(home=home, checkout=code)
    if system == SIMULATED:
        setup = setup._replace(objects=peers.memory_directory(stack))
    else:
        setup = setup._replace(store=peers.start_minio(stack, options.minio, home))
    return RunningJob(stack, system, setup, job, options.mount_options)


def _await_signal() -> None:
    received = threading.Event()
    signal.signal(signal.SIGUSR1, lambda *_: received.set())
    print(f"waiting; continue with: kill -USR1 {os.getpid()}", file=sys.stderr)
    received.wait()


def _measure(options: argparse.Namespace, setup: Setup, system: str, job: Job) -> list[Result]:
    """Run the phases on a new cluster, up to the first one that exceeds the time limit."""

    def require(phase: str, step: int) -> None:
        if len(running.run(phase, step, _UNMEASURED_S)) < job.ranks:
            raise BenchError(f"{phase} took over {_UNMEASURED_S:.0f} s on {job.mounts} mounts; choose fewer with --mounts")

    schedule = _schedule(options, system)
    results = {phase: Result(system, job, phase, []) for phase, _ in schedule}
    with ExitStack() as stack:
        running = _start(stack, options, setup, system, job)
        require("prepare", 0)
        pids = f"leader {running.leader_pid() or '-'}, servers {running.system.server_pids}, mounts {running.mount_pids}"
        print(f"{system} runs in {running.system.home}. Process IDs: {pids}", file=sys.stderr)
        if options.wait:
            _await_signal()
        idle_rate = running.idle_rate() if system == SIMULATED and options.pause else 0.0
        for phase, step in schedule:
            time.sleep(options.pause if phase in ("start", "save", "failover") else 0)
            sample = running.measure(phase, step, options.limit)
            results[phase].samples.append(sample._replace(idle_cpu_s=idle_rate * sample.seconds))
            print(progress(Result(system, job, phase, [sample])), file=sys.stderr)
            if sample.unfinished:
                break
            if phase == "failover":  # every acknowledged shard must exist, with its contents
                require("commit", step)
                require("load", step)
        if options.wait:
            _await_signal()
    return list(results.values())


def _conditions(options: argparse.Namespace, setup: Setup) -> str:
    """Describe what a reader needs to repeat the run."""
    sizes = []
    for kind, system in ("Real", KEELFS), ("Simulated", SIMULATED):
        job, steps = _job(options, system, 1), options.steps or _SYSTEMS[system].steps
        sizes.append(f"{kind} mounts have {job.ranks} ranks each and shards of {job.shard_bytes >> 10} KiB; steps: {steps}.")
    if options.mount_options:
        sizes.append(f"KeelFS is mounted with `{shlex.join(options.mount_options)}`.")
    return (
        f"{' '.join(sizes)} CPU times are those of the mounts + the metadata servers.\n{peers.versions(options, setup.juicefs)}"
    )


def compare(options: argparse.Namespace) -> None:
    """Run all systems at all sizes, and print the tables. Raises BenchError, ClientError."""
    setup = with_juicefs(options.home, options.juicefs) if JUICEFS in options.systems else Setup(options.home)
    if set(options.systems) != {SIMULATED}:
        options.minio = find_minio(Settings(options.home, minio=options.minio))
    conditions = _conditions(options, setup)  # fail early if a program is missing
    runs = [(mounts, system) for system in options.systems for mounts in options.mounts or _SYSTEMS[system].mounts]
    results = []
    for mounts, system in sorted(runs, key=lambda run: run[0]):  # the systems take turns
        results += _measure(options, setup, system, _job(options, system, mounts))
    print(text := f"{tables(results)}\n\n{conditions}")
    if options.chart:
        draw(results, options.chart)
    if options.record:
        draw(results, CHART)
        record(TABLE, f"![Line charts: the cost of a checkpoint against the number of nodes](images/{CHART.name})\n\n{text}")
    if (late := next((result for result in results if not result.is_complete), None)) is not None:
        raise BenchError(f"{late.system}, {late.job.mounts} mounts: {late.phase} did not finish within --limit")


if __name__ == "__main__":
    sys.exit(peers.exit_code(compare, parse_options()))
