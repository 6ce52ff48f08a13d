"""Attributes the sampled requests to users, and to their Slurm jobs or pods."""

from __future__ import annotations

import contextlib
import re
from collections import deque
from dataclasses import dataclass
from typing import Final

from keelfs.base.workers import Workers
from keelfs.protos.user_loads import REPORTED_MAX, UNKNOWN_UID, UserLoad, busiest

# A period is the time between two mount reports. This many periods cover the window of the leader's rates.
_PERIODS: Final = 3
_PROCESSES_MAX: Final = 1024  # per period; further processes are attributed to their user, without a job
_READ_BYTES_MAX: Final = 256 << 10
#: The files in /proc/PID that may name a job, in order. The control group comes first, because a process can forge its
#: environment.
_SOURCES: Final = (
    ("cgroup", "job", re.compile(rb"slurm[^/\n]*/(?:uid_\d+/)?job_(\d{1,10})\b")),
    ("environ", "job", re.compile(rb"(?:^|\0)SLURM_JOB_ID=(\d{1,10})\0")),
    ("cgroup", "pod", re.compile(rb"[-/]pod([-_0-9a-f]{32,36})\b")),
)


def job_of(directory: str) -> str:
    """Return the job of the process whose /proc directory is given: "job NUMBER", "pod UID", or "" if none is known.

    Never call this on the event loop. Reading these files takes kernel locks that the process may hold while it waits for the
    mount, which would deadlock.
    """
    for name, kind, pattern in _SOURCES:
        with contextlib.suppress(OSError), open(f"{directory}/{name}", "rb", buffering=0) as file:
            if match := pattern.search(file.read(_READ_BYTES_MAX)):
                return f"{kind} {match[1].decode().replace('_', '-')}"
    return ""


@dataclass(slots=True)
class ProcessCounts:
    """What one process has done in one period. A thread sets `job`."""

    job: str = ""
    operations: int = 0
    read_bytes: int = 0
    written_bytes: int = 0

    def add(self, operation: str, size: int, count: int) -> None:
        self.operations += count
        if operation == "read":
            self.read_bytes += size * count
        else:
            self.written_bytes += size * count


class JobLoads:
    """Counts requests by process, and sums them by user and job at the end of each period. For the event loop only."""

    def __init__(self, now_s: float) -> None:
        self.recent: list[UserLoad] = []  # the busiest users and jobs of the last periods
        self._began_s = now_s
        self._counts: dict[tuple[int, int], ProcessCounts] = {}  # by user and process
        # The start of each period and its loads, which hold totals instead of rates.
        self._periods: deque[tuple[float, list[UserLoad]]] = deque(maxlen=_PERIODS)
        self._thread = Workers("jobs", 1)
        self._lookups_started = self._lookups_finished = 0

    def counts_of(self, uid: int | None, pid: int) -> ProcessCounts:
        uid = UNKNOWN_UID if uid is None else uid
        if len(self._counts) >= _PROCESSES_MAX and (uid, pid) not in self._counts:
            pid = 0
        counts = self._counts.get((uid, pid))
        if counts is None:
            counts = self._counts[uid, pid] = ProcessCounts()
            # Bound the backlog, because the thread may hang.
            if pid and self._lookups_started - self._lookups_finished < _PROCESSES_MAX:
                self._lookups_started += 1
                self._thread.send(self._find_job, pid, counts)
        return counts

    def next_period(self, now_s: float) -> None:
        period_loads = (
            UserLoad(uid, counts.job, counts.operations, counts.read_bytes, counts.written_bytes)
            for (uid, _), counts in self._counts.items()
        )
        self._periods.append((self._began_s, busiest(period_loads, REPORTED_MAX)))
        self._began_s, self._counts = now_s, {}
        span_s = max(now_s - self._periods[0][0], 1.0)
        sums = busiest((load for _, loads in self._periods for load in loads), REPORTED_MAX)
        self.recent = [UserLoad(uid, job, *(amount / span_s for amount in amounts)) for uid, job, *amounts in sums]

    def _find_job(self, pid: int, counts: ProcessCounts) -> None:
        counts.job = job_of(f"/proc/{pid}")
        self._lookups_finished += 1
