"""The harness itself, with a real cluster: one short run that passes, and one that is killed and leaves nothing."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import pytest

from tests.kit.needs import require
from tests.kit.waiting import wait_for

pytestmark = pytest.mark.needs("fuse", "network")


def command(home: Path, *words: object) -> Sequence[str]:
    return [sys.executable, "-m", "jepsen", *map(str, words), "--results", str(home / "results")]


@pytest.mark.full
@pytest.mark.parametrize("workload", ["register", "grpc"])
def test_a_run_under_a_fault(home: Path, workload: str) -> None:
    """A leader dies; what programs on two mounts did to attributes meanwhile is linearizable."""
    env = {**os.environ, "KEELFS_TEST_DIR": str(home)}
    words = ("run", workload, "kill-leader", "--seconds", 10, "--seed", 1)
    done = subprocess.run(command(home, *words), env=env, capture_output=True, text=True, timeout=200, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    (folder,) = (home / "results").iterdir()
    summary = json.loads((folder / "summary.json").read_text())
    assert summary["verdict"] == "pass"
    assert summary["operations"]["ok"] > 0
    assert len(summary["faults"]) >= 1
    assert [path.name for path in home.iterdir()] == ["results"], "the cluster's files are gone"


@pytest.mark.full
def test_a_run_with_moves(home: Path) -> None:
    """Two Raft groups, each with its own processes. The planted defect shows that the further ones have it too."""
    env = {**os.environ, "KEELFS_TEST_DIR": str(home)}
    words = ("run", "unlinked", "move", "--groups", 2, "--seconds", 10, "--seed", 1, "--defect", "reaps-on-arrival")
    done = subprocess.run(command(home, *words), env=env, capture_output=True, text=True, timeout=280, check=False)
    assert done.returncode == 1, done.stdout + done.stderr
    assert "from Raft group 1 to 2 (it is there)" in done.stderr
    assert "no error reaches a program" in done.stdout


@pytest.mark.full
def test_a_harness_that_is_killed_leaves_nothing(home: Path) -> None:
    """With disks, one of which may stand still just then."""
    require("disks")
    child = subprocess.Popen(
        command(home, "run", "names", "slow-disk", "--seconds", 100),
        env={**os.environ, "KEELFS_TEST_DIR": str(home)},
        stderr=subprocess.DEVNULL,
        start_new_session=True,
    )

    def traces() -> list[str]:
        """Mounts, processes and networks of it, and the folder of its cluster."""
        mounts = [line.split()[4] for line in Path("/proc/self/mountinfo").read_text().splitlines() if f"{home}/" in line]
        spaces = subprocess.run(["ip", "netns", "list"], capture_output=True, text=True, check=True).stdout.split()
        found = [name for name in spaces if name.startswith(f"keelnet-{child.pid}-")]
        for path in Path("/proc").glob("[0-9]*/cmdline"):
            try:
                words = path.read_bytes()
            except OSError:
                continue  # it has ended meanwhile
            if os.fsencode(f"{home}/jepsen-") in words:
                found.append(words.replace(b"\0", b" ").decode())
        return [*mounts, *found, *map(str, home.glob("jepsen-*"))]

    try:
        wait_for(lambda: any("--stage=work" in trace for trace in traces()), "programs on the mounts", limit_s=200)
    finally:
        child.send_signal(signal.SIGKILL)
        child.wait()
    wait_for(lambda: not traces(), "everything to be gone")
