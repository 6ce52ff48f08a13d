"""Measures a mount's resource use under a workload."""

from __future__ import annotations

import contextlib
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from bench import processes
from bench.data.lock_time import LockTime
from bench.models import jobs
from bench.models.site import Site
from bench.programs import BenchError, run

_HOTTEST: Final = 25


@dataclass(frozen=True, slots=True)
class Sample:
    """One run of one case. CPU times are those of the mount, in seconds per GB."""

    mb_per_s: float
    cpu: float
    busiest_thread: float
    main_thread: float
    lock: float  # 0 if it was not measured
    programs_cpu: float  # of the readers or writers
    moved_mb: float  # by the programs
    store_mb: float  # what the store sent or stored
    memory_mib: float  # the peak above the idle size
    kept_mb: float = 0.0  # in the disk cache, after a cold read


class Meter:
    """Observes the newest mount and the newest store of a site. The mount's present size counts as its idle size."""

    def __init__(self, site: Site, lock: LockTime | None) -> None:
        self._home, self._lock = site.home, lock
        self._store = site.pids("store")[-1]
        self._pids = processes.with_descendants(site.pids("mounts")[-1])
        self.pid = self._pids[0]
        self._idle_bytes = processes.memory_bytes(self.pid)[0]

    def measure(self, work: Sequence[jobs.Job], size: int) -> Sample:
        """Run and measure jobs that transfer `size` bytes in total. CPU time includes the mount's later background work."""
        run(["sync", "--file-system", str(self._home)])
        processes.reset_peak(self.pid)
        threads, lock_s, before = processes.threads_cpu_s(self._pids), self._lock_s(), self._counters()
        spans = jobs.run_in_parallel(work)
        processes.await_idle(self._pids)
        cpu_s, programs_s, store_bytes = (now - then for now, then in zip(self._counters(), before, strict=True))
        thread_cpu_s = {thread: now - threads.get(thread, 0.0) for thread, now in processes.threads_cpu_s(self._pids).items()}
        gb = size / 1e9
        return Sample(
            mb_per_s=size / 1e6 / (max(end for _, end in spans) - min(began for began, _ in spans)),
            cpu=cpu_s / gb,
            busiest_thread=max(thread_cpu_s.values()) / gb,
            main_thread=thread_cpu_s[self.pid] / gb,
            lock=(self._lock_s() - lock_s) / gb,
            programs_cpu=programs_s / gb,
            moved_mb=size / 1e6,
            store_mb=store_bytes / 1e6,
            memory_mib=(processes.peak_bytes(self.pid) - self._idle_bytes) / jobs.MIB,
        )

    def _lock_s(self) -> float:
        return 0.0 if self._lock is None else self._lock.held_s(self.pid)

    def _counters(self) -> tuple[float, float, float]:
        return processes.cpu_s(self._pids), processes.children_cpu_s(), processes.written_bytes(self._store)


@contextlib.contextmanager
def profiled(pid: int, file: Path) -> Iterator[None]:
    """Record the stacks that hold the interpreter lock in `file`, with py-spy. Afterwards, print the most frequent lines."""
    command = [
        str(Path(sys.executable).with_name("py-spy")),
        "record",
        "--gil",
        "--nonblocking",
        "--rate=500",
        "--format=raw",
        f"--output={file}",
        f"--pid={pid}",
    ]
    file.parent.mkdir(parents=True, exist_ok=True)
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as sampler:
        try:
            if not sampler.stdout or not sampler.stdout.readline():  # py-spy prints a line once it has attached
                raise BenchError("py-spy failed; its error is shown above")
            yield
        finally:
            sampler.send_signal(signal.SIGINT)
            sampler.communicate()
    counts: Counter[str] = Counter()
    for line in file.read_text().splitlines():
        frames, _, count = line.rpartition(" ")
        counts[frames.rpartition(";")[2]] += int(count)
    print(f"{counts.total()} samples under the lock, in {file}", file=sys.stderr)
    for frame, samples in counts.most_common(_HOTTEST):
        print(f"{samples / counts.total():6.1%} {frame}", file=sys.stderr)
