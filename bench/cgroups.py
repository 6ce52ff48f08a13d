"""Limits for a benchmark's processes, with cgroups of version 1 or 2. Needs root."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path
from typing import Final

_ROOT: Final = Path("/sys/fs/cgroup")
_PERIOD_US: Final = 100_000


@contextmanager
def cgroup(name: str, *, v1: Mapping[str, str], v2: Mapping[str, str]) -> Iterator[Callable[[int], None]]:
    """Create a cgroup, and yield a function that moves a process into it. PID 0 means the calling process.

    `v1` and `v2` map control files to their contents, for each cgroup version. The processes must exit before the context does.
    """
    name = f"keelfs-bench-{os.getpid()}-{name}"
    if (_ROOT / "cgroup.controllers").exists():
        (_ROOT / "cgroup.subtree_control").write_text(" ".join(f"+{file.partition('.')[0]}" for file in v2))
        files = {_ROOT / name / file: text for file, text in v2.items()}
    else:
        files = {_ROOT / file.partition(".")[0] / name / file: text for file, text in v1.items()}
    groups = {file.parent for file in files}

    def enter(pid: int) -> None:
        for group in groups:
            (group / "cgroup.procs").write_text(str(pid))

    with ExitStack() as stack:
        for group in groups:
            group.mkdir()
            stack.callback(group.rmdir)
        for file, text in files.items():
            file.write_text(text)
        yield enter


def cpu_quota(name: str, share: float) -> AbstractContextManager[Callable[[int], None]]:
    """Create a `cgroup` that is limited to this fraction of a core."""
    quota_us = round(share * _PERIOD_US)
    v1 = {"cpu.cfs_period_us": f"{_PERIOD_US}", "cpu.cfs_quota_us": f"{quota_us}"}
    return cgroup(name, v1=v1, v2={"cpu.max": f"{quota_us} {_PERIOD_US}"})
