"""Metadata operations from 1 and 16 threads (mdload.c), with the CPU that each system's processes used."""

from __future__ import annotations

import json
from collections.abc import Container, Iterator
from pathlib import Path
from typing import Any

from bench.processes import busy_s, cpu_s
from bench.programs import run
from bench.systems import System

#: In an order in which each phase finds what it needs.
PHASES = (
    *("mkdir", "create", "stat_cold", "ls_cold", "rename", "write4k", "read4k_warm", "read4k_cold"),
    *("unlink", "unlink4k", "rmdir", "shared_create", "shared_unlink"),
)
THREADS = (1, 16)


def build(home: Path) -> Path:
    """Compile mdload."""
    program = home / "mdload"
    source = Path(__file__).with_name("mdload.c")
    if not program.exists() or program.stat().st_mtime < source.stat().st_mtime:
        run(["gcc", "-O2", "-Wall", "-o", str(program), str(source), "-lpthread"])
    return program


def measure(
    system: System, program: Path, round_number: int, scale: float, skipped: Container[str]
) -> Iterator[dict[str, Any]]:
    """One row a phase and number of threads. CPU time includes the barrier that ends a phase."""
    for threads in THREADS:
        files = max(int(system.operations * scale / threads), 2)
        target = system.mount / f"md-{round_number}-{threads}"
        for phase in system.only_phases or PHASES:
            if phase in skipped or (phase.startswith("shared_") and threads == 1):
                continue
            command = [str(program), str(target), str(threads), str(files), phase]
            if phase.endswith("_warm"):
                run(command)
            before, busy = cpu_s(system.pids()), busy_s()
            row = json.loads(run(command))
            used = cpu_s(system.pids()) - before
            row["cpu_s_per_1000"] = used / max(row["n"], 1) * 1000
            row["foreign_cores"] = max(0.0, (busy_s() - busy - used - row["own_cpu_s"]) / max(row["durable_s"], 1e-9))
            yield {"part": "metadata", "system": system.name, "round": round_number, **row}
