"""`.ci/test` itself: its counts, its output, and that it leaves no processes behind."""

from __future__ import annotations

import importlib
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

from tests.waiting import wait_for

if TYPE_CHECKING:
    from collections.abc import Callable

ROOT = Path(__file__).resolve().parent.parent
SUITE = ROOT / ".ci" / "suite.py"

GOOD = "def test_one():\n    print('unseen')\n\ndef test_two(): pass\n"
BAD = "import pytest\n\ndef test_bad():\n    assert 1 == 2, 'as it should be'\n\n@pytest.mark.skip\ndef test_left_out(): pass\n"
BROKEN = "import no_such_module\n"
#: Starts a process that is out of reach of signals to its group, tells its number, and never ends.
ENDLESS = """
import subprocess, time
from pathlib import Path

def test_endless():
    child = subprocess.Popen(["sleep", "1000"], start_new_session=True)
    Path({told!r}).write_text(str(child.pid))
    time.sleep(1000)
"""


def has_ended(pid: str) -> bool:
    try:
        return Path("/proc", pid, "stat").read_text().rpartition(")")[2].split()[0] == "Z"
    except OSError:
        return True


@pytest.fixture
def suite(tmp_path: Path) -> Callable[..., subprocess.Popen[str]]:
    """Starts it with one group for each text."""

    def start(*texts: str) -> subprocess.Popen[str]:
        paths = [tmp_path / f"test_made_{number}.py" for number in range(len(texts))]
        for path, text in zip(paths, texts, strict=True):
            path.write_text(text)
        env = {**os.environ, "KEELFS_TEST_DIR": str(tmp_path)}
        return subprocess.Popen([sys.executable, SUITE, *paths], stdout=subprocess.PIPE, text=True, env=env)

    return start


def test_everything_is_counted(suite: Callable[..., subprocess.Popen[str]]) -> None:
    running = suite(GOOD, BAD, BROKEN, GOOD)
    said, _ = running.communicate(timeout=120)
    assert running.returncode == 1
    assert said.splitlines()[-1].startswith("4 passed, 1 failed, 1 error, 1 skipped in "), said
    assert "as it should be" in said
    assert said.count("########") == 4


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_mounts_are_seen_by_no_other_program(suite: Callable[..., subprocess.Popen[str]], tmp_path: Path) -> None:
    place = tmp_path / "place"
    place.mkdir()
    script = f"""
import os, subprocess

def test_mount():
    assert os.readlink("/proc/self/ns/mnt") != {os.readlink("/proc/self/ns/mnt")!r}
    subprocess.run(["mount", "-t", "tmpfs", "none", {str(place)!r}], check=True)
    assert os.path.ismount({str(place)!r})
    assert {str(place)!r} not in open("/proc/{os.getpid()}/mountinfo").read()
"""
    running = suite(script)
    said, _ = running.communicate(timeout=120)
    assert running.returncode == 0, said
    assert "no mount namespace" not in said


@pytest.mark.skipif(os.geteuid() != 0 or shutil.which("setpriv") is None, reason="needs root and setpriv")
def test_without_the_right_to_a_namespace_it_says_so_and_goes_on(tmp_path: Path) -> None:
    path = tmp_path / "test_good.py"
    path.write_text(GOOD)
    command = ["setpriv", "--bounding-set", "-sys_admin", sys.executable, SUITE, path]
    env = {**os.environ, "KEELFS_TEST_DIR": str(tmp_path)}
    done = subprocess.run(command, capture_output=True, text=True, env=env, timeout=120, check=False)
    assert done.returncode == 0, done.stdout
    assert "no mount namespace of our own (Operation not permitted)" in done.stdout
    assert done.stdout.splitlines()[-1].startswith("2 passed, 0 failed in ")


def test_all_good(suite: Callable[..., subprocess.Popen[str]]) -> None:
    running = suite(GOOD)
    said, _ = running.communicate(timeout=120)
    assert running.returncode == 0
    assert said.splitlines()[-1].startswith("2 passed, 0 failed in ")


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_an_interrupt_ends_what_was_started(
    suite: Callable[..., subprocess.Popen[str]], tmp_path: Path, number: signal.Signals
) -> None:
    told = tmp_path / "told"
    running = suite(ENDLESS.format(told=str(told)), GOOD)
    wait_for(lambda: told.exists() and told.read_text(), "the endless test")
    running.send_signal(number)
    said, _ = running.communicate(timeout=120)
    assert running.returncode == 128 + number
    assert "left behind, and ended: sleep 1000" in said
    wait_for(lambda: has_ended(told.read_text()), "the end of what was started")


def test_a_group_that_does_not_end_is_ended(module: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    endless, told = tmp_path / "test_endless.py", tmp_path / "told"
    endless.write_text(ENDLESS.format(told=str(told)))
    monkeypatch.setattr(module, "LIMIT_S", 10.0)
    one = module.Suite(tmp_path, [[str(endless)]])
    one.work()
    assert one.counts == {"error": 1}
    if told.exists():
        wait_for(lambda: has_ended(told.read_text()), "the end of what was started")


@pytest.fixture
def module(monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.syspath_prepend(SUITE.parent)
    return importlib.import_module("suite")


def test_the_groups_exist_and_none_is_empty(module: Any) -> None:
    GROUPS, arguments = module.WAITING + module.GROUPS, module.arguments
    for group in GROUPS:
        for path in group:
            assert (ROOT / path).exists(), path
    assert ("tests",) in GROUPS
    assert arguments((("tests/a",), ("tests/a/b.py",), ("tests",), ("tests/c",))) == [
        ["tests/a", "--ignore=tests/a/b.py"],
        ["tests/a/b.py"],
        ["tests", "--ignore=tests/a", "--ignore=tests/a/b.py", "--ignore=tests/c"],
        ["tests/c"],
    ]
