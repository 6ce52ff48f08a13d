"""Where a cluster's nodes spend their time under load: a flame graph of the leader and of a follower, and shares by stage.

py-spy takes the samples. Only those that hold the GIL count, so waits for a disk or a peer do not appear.
"""

from __future__ import annotations

import subprocess
import sys
from collections import Counter
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import uvloop

from bench import engine
from bench.engine import Load, scaled
from bench.nodes import LEADER, Nodes
from bench.programs import BenchError

RATE, SECONDS = 250, 8
CREATES = 80_000
PY_SPY = Path(sys.executable).with_name("py-spy")

#: Stage by the file of the innermost frame that belongs to one; the first match from the inside counts.
STAGES = {
    "keelfs/core/": "state machine",
    "metaserver/store/": "store",
    "keelfs/protocol/wire.py": "wire",
    "metaserver/port/client_port.py": "session stream",
    "metaserver/": "server",
    "raft/log/wal.py": "log",
    "raft/log/raft_log.py": "log",
    "raft/log/disk.py": "log: durable write",
    "raft/peer/": "peers",
    "raft/": "consensus",
}


def measure(nodes: Nodes, home: Path, results: Path, scale: float = 1.0) -> Iterator[dict[str, Any]]:
    """Yield a row for the leader and one for a follower, and write flame-<role>.svg into `results`."""
    pids = nodes.pids()
    roles = {"leader": pids[LEADER], "follower": next(pid for name, pid in pids.items() if name != LEADER)}
    # py-spy writes one format at a time, so the load runs twice.
    _sample(nodes, home, 0, scale, "flamegraph", {pid: results / f"flame-{role}.svg" for role, pid in roles.items()})
    _sample(nodes, home, 1, scale, "raw", {pid: home / f"stacks-{role}.txt" for role, pid in roles.items()})
    for role in roles:
        counts = samples_by_stage((home / f"stacks-{role}.txt").read_text())
        share = {stage: count / counts.total() for stage, count in counts.most_common()}
        yield {"part": "profile", "what": role, "samples": counts.total(), "share": share}


def _sample(nodes: Nodes, home: Path, round_number: int, scale: float, form: str, files: Mapping[int, Path]) -> None:
    """Sample each process into its file, with 64 creates in flight."""
    seconds = max(round(SECONDS * scale), 1)  # py-spy counts whole ones
    command = [str(PY_SPY), "record", "--gil", "--rate", str(RATE), "--duration", str(seconds), "--format", form]
    samplers = [
        subprocess.Popen([*command, "-o", file, "-p", str(pid)], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        for pid, file in files.items()
    ]
    load = Load(64, scaled(CREATES, scale, 2000))
    uvloop.run(engine.one_round(nodes, home, round_number, [load], ("create",), engine.DIRS))
    for sampler in samplers:
        if sampler.wait(60):
            raise BenchError(f"py-spy failed: exit {sampler.returncode}")


def samples_by_stage(raw: str) -> Counter[str]:
    """Add up py-spy's raw format: lines of `outer;inner COUNT`."""
    counts: Counter[str] = Counter()
    for line in raw.splitlines():
        frames, _, count = line.rpartition(" ")
        if frames:
            counts[_stage_of(frames.split(";"))] += int(count)
    return counts


def _stage_of(frames: list[str]) -> str:
    for frame in reversed(frames):
        for part, stage in STAGES.items():
            if f"({part}" in frame or f"/{part}" in frame:
                return stage
    return "interpreter and loops"
