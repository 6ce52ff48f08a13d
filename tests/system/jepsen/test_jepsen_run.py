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

from jepsen.run import Plan, why_unrunnable
from tests.kit.needs import require
from tests.kit.waiting import wait_for

pytestmark = pytest.mark.needs("fuse", "network")


def command(home: Path, *words: object) -> Sequence[str]:
    return [sys.executable, "-m", "jepsen", *map(str, words), "--results", str(home / "results")]


def test_a_run_refuses_a_directory_that_its_programs_cannot_enter(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: every operation failed with EACCES, which looked like a violation or a planted defect."""
    (inner := home / "inner").mkdir()
    monkeypatch.setenv("KEELFS_TEST_DIR", str(inner))
    assert why_unrunnable(Plan("register")) == ""
    home.chmod(0o700)
    assert f"cannot enter {home};" in why_unrunnable(Plan("register"))


@pytest.mark.full
@pytest.mark.parametrize("workload", ["register", "grpc"])
def test_a_jepsen_run_that_kills_the_leader_passes_and_cleans_up(home: Path, workload: str) -> None:
    """The history of attribute changes on two mounts stays linearizable while a leader dies."""
    env = {**os.environ, "KEELFS_TEST_DIR": str(home)}
    arguments = ("run", workload, "kill-leader", "--seconds", 10, "--seed", 1)
    process = subprocess.run(command(home, *arguments), env=env, capture_output=True, text=True, timeout=200, check=False)
    assert process.returncode == 0, process.stdout + process.stderr
    (folder,) = (home / "results").iterdir()
    summary = json.loads((folder / "summary.json").read_text())
    assert summary["verdict"] == "pass"
    assert summary["operations"]["ok"] > 0
    assert len(summary["faults"]) >= 1
    assert [path.name for path in home.iterdir()] == ["results"], "the cluster's files are gone"


@pytest.mark.full
def test_a_rolling_restart_passes_while_the_first_name_server_is_dead(home: Path) -> None:
    env, settings = {**os.environ, "KEELFS_TEST_DIR": str(home)}, Path("/etc/resolv.conf").read_bytes()
    arguments = ("run", "register", "name-servers", "--seconds", 10, "--seed", 2)
    process = subprocess.run(command(home, *arguments), env=env, capture_output=True, text=True, timeout=280, check=False)
    assert process.returncode == 0, process.stdout + process.stderr
    assert "the first name server is dead (" in process.stderr
    assert Path("/etc/resolv.conf").read_bytes() == settings


@pytest.mark.full
def test_a_run_with_volume_moves_finds_a_planted_defect(home: Path) -> None:
    """Two Raft groups, each with its own processes. Finding the defect shows that it is planted in the second group too."""
    env = {**os.environ, "KEELFS_TEST_DIR": str(home)}
    arguments = ("run", "unlinked", "move", "--groups", 2, "--seconds", 10, "--seed", 1, "--defect", "reaps-on-arrival")
    process = subprocess.run(command(home, *arguments), env=env, capture_output=True, text=True, timeout=280, check=False)
    assert process.returncode == 1, process.stdout + process.stderr
    assert "from Raft group 1 to 2 (moved)" in process.stderr
    assert "no error reaches a program" in process.stdout


@pytest.mark.full
def test_a_killed_harness_leaves_no_mounts_namespaces_or_processes_behind(home: Path) -> None:
    """The run uses the lab's disks, one of which may be frozen when the harness is killed."""
    require("disks")
    child = subprocess.Popen(
        command(home, "run", "names", "slow-disk", "--seconds", 100),
        env={**os.environ, "KEELFS_TEST_DIR": str(home)},
        stderr=subprocess.DEVNULL,
        start_new_session=True,
    )

    def traces() -> list[str]:
        """Return the run's mounts, network namespaces and processes, and the folder of its cluster."""
        mounts = [line.split()[4] for line in Path("/proc/self/mountinfo").read_text().splitlines() if f"{home}/" in line]
        namespaces = subprocess.run(["ip", "netns", "list"], capture_output=True, text=True, check=True).stdout.split()
        leftovers = [name for name in namespaces if name.startswith(f"keelnet-{child.pid}-")]
        for path in Path("/proc").glob("[0-9]*/cmdline"):
            try:
                cmdline = path.read_bytes()
            except OSError:
                continue  # the process has exited meanwhile
            if os.fsencode(f"{home}/jepsen-") in cmdline:
                leftovers.append(cmdline.replace(b"\0", b" ").decode())
        return [*mounts, *leftovers, *map(str, home.glob("jepsen-*"))]

    try:
        wait_for(lambda: any("--stage=work" in trace for trace in traces()), "programs on the mounts", limit_s=200)
    finally:
        child.send_signal(signal.SIGKILL)
        child.wait()
    wait_for(lambda: not traces(), "everything to be gone")
