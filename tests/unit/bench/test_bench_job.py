"""The benchmark of a job notices lost and damaged shards, and reports phases that did not finish."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from bench.job.real_rank import RealCalls
from bench.job.running import JUICEFS, KEELFS, SIMULATED, Sample
from bench.job.tables import Result, tables
from bench.job.workload import PHASES, Job, Outcome, Rank
from tests.kit.stores import emulators

JOB = Job(mounts=2, ranks=2, shard_bytes=100)
SHARD = "job/checkpoints/step-0/shard-1"


def errors_of(directory: Path, *phases: str) -> str:
    ranks = [Rank(number, JOB, RealCalls(str(directory))) for number in range(JOB.ranks)]
    return "".join(Outcome(*json.loads(asyncio.run(rank.run(phase, "0")))).error for phase in phases for rank in ranks)


def test_the_benchmark_job_fails_to_commit_a_checkpoint_with_a_missing_shard(tmp_path: Path) -> None:
    assert not errors_of(tmp_path, "prepare", "save")
    (tmp_path / SHARD).unlink()
    assert "shard-1" in errors_of(tmp_path, "commit")


@pytest.mark.parametrize("size", [99, 100, 101])
def test_the_job_benchmark_detects_a_shard_whose_end_is_corrupt(tmp_path: Path, size: int) -> None:
    assert not errors_of(tmp_path, "prepare", "save", "commit", "load")
    (tmp_path / SHARD).write_bytes((tmp_path / SHARD).read_bytes()[: size - 1] + b"?")
    assert SHARD in errors_of(tmp_path, "load")


def test_the_job_benchmark_reports_measurements_only_for_finished_phases() -> None:
    counts = Counter({"request create": 4, "notification inval_entry": 9, "notification recall": 5, "lost a": 2})
    sample = Sample(7, 0, (1, "create"), 0.01, 0.02, 3, counts)
    phases = {"save": [sample], "commit": [sample, sample._replace(unfinished=1)], "load": []}
    text = tables([Result(SIMULATED, JOB, phase, samples) for phase, samples in phases.items()])
    assert "| save | 2 | 7.00 s | 1.00 s, create | 10.0 + 5.0 ms | 2.0 | 3.0 | 1 |" in text
    assert "| commit | 2 | **over 7 s**; unfinished ranks: 1 |  |" in text
    assert "| load | 2 | not run |" in text


def test_the_job_benchmark_relates_its_figures_to_the_peer_and_to_the_smallest_job() -> None:
    runs = [(KEELFS, JOB, 4), (JUICEFS, JOB, 3), (SIMULATED, JOB, 1), (SIMULATED, JOB._replace(mounts=4, ranks=4), 3)]
    results = [Result(system, job, "save", [Sample(s, 0, (1, ""), s, s, 1, Counter())]) for system, job, s in runs]
    assert [row.split()[-2] for row in tables(results).splitlines() if row.startswith("| save")] == ["0.75", "1.00", "1.50"]


@pytest.mark.full
@pytest.mark.needs("fuse")
def test_the_job_benchmark_measures_every_phase(home: Path) -> None:
    emulators.install()
    home.chmod(0o755)
    command = [sys.executable, "-m", "bench.job", "--systems=keelfs,simulated", "--mounts=2", "--steps=1", "--pause=0"]
    command += [f"--home={home}", f"--chart={home}/job.svg", f"--minio={emulators.PREFIX}/bin/minio"]
    process = subprocess.run(command, capture_output=True, text=True, check=False)
    assert process.returncode == 0, process.stderr
    assert all(process.stdout.count(f"| {phase} | 2 |") == 2 for phase in PHASES)
    assert all(f"| failover | 2 {kind} |" in process.stdout for kind in ("real", "simulated"))
    assert [path.name for path in home.iterdir()] == ["job.svg"]


@pytest.mark.full
@pytest.mark.needs("fuse")
def test_the_job_benchmark_fails_if_a_phase_does_not_finish(home: Path) -> None:
    home.chmod(0o755)
    command = [sys.executable, "-m", "bench.job", "--systems=simulated", "--mounts=2", "--limit=0", f"--home={home}"]
    process = subprocess.run([*command, "save"], capture_output=True, text=True, check=False)
    assert "save did not finish" in process.stderr
    assert process.returncode == 1
