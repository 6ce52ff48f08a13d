"""Finds the processes of the batch job in which a mount was started, by the job's ID in their environment.

All IDs of processes and their groups are those of /proc, which may belong to an outer PID namespace.
"""

from __future__ import annotations

import functools
import os
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from keelfs.base.process_ids import id_in_proc

#: The variables that identify a job in Slurm, PBS, LSF, Grid Engine, Flux and HTCondor. Elsewhere, users set KEELFS_JOB.
_VARIABLES: Final = (
    *(b"SLURM_JOB_ID=", b"PBS_JOBID=", b"LSB_JOBID=", b"SGE_JOB_SPOOL_DIR=", b"FLUX_JOB_ID=", b"_CONDOR_JOB_AD="),
    b"KEELFS_JOB=",
)


@dataclass(frozen=True, slots=True)
class JobProcess:
    """A running process, in a job or not. `ignored` and `caught` are signal masks: bit N-1 stands for signal N."""

    pid: int
    parent: int
    group: int
    ignored: int
    caught: int


@dataclass(frozen=True, slots=True)
class BatchJob:
    """Identifies a job's processes by an environment variable and a process group.

    A process needs to match only one of the two, because some programs clear their environment.
    """

    variable: bytes  # NAME=VALUE
    group: int  # the process group that has started the mount

    def has(self, process: JobProcess) -> bool:
        return process.group == self.group or self.variable in _environment(process.pid)


@functools.cache
def own_job() -> BatchJob | None:
    """Return the batch job of this process or of an ancestor, or None. The result is cached.

    With `keelfs mount -d`, the first call must happen before the parent process exits. This process has called setsid(2), so
    only the parent is still in the job's process group.
    """
    mount = running(id_in_proc(os.getpid()))
    if mount is None:
        return None
    for pid in lineage(mount.pid):
        for variable in _environment(pid):
            if variable.startswith(_VARIABLES):
                starter = running(mount.parent) if os.getsid(0) == os.getpid() else None
                return BatchJob(variable, (starter or mount).group)
    return None


def running(pid: int) -> JobProcess | None:
    """Return the process with this PID, or None if it has exited or is not visible."""
    try:
        lines = Path(f"/proc/{pid}/status").read_bytes().split(b"\n")
        fields = {words[0]: words[1] for words in map(bytes.split, lines) if len(words) > 1}
        group = int(fields.get(b"NSpgid:") or os.getpgid(pid))
    except OSError:
        return None
    if fields[b"State:"] == b"Z" and fields[b"Threads:"] == b"1":
        return None
    return JobProcess(pid, int(fields[b"PPid:"]), group, int(fields[b"SigIgn:"], 16), int(fields[b"SigCgt:"], 16))


def lineage(pid: int) -> list[int]:
    """A process and its visible ancestors."""
    pids: list[int] = []
    while pid not in pids and (process := running(pid)) is not None:
        pids.append(pid)
        pid = process.parent
    return pids


def _environment(pid: int) -> list[bytes]:
    try:
        return Path(f"/proc/{pid}/environ").read_bytes().split(b"\0")
    except OSError:
        return []
