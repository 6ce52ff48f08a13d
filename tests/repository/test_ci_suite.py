"""`.ci/test` itself: its exit code, and that it leaves no processes behind."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from tests import groups
from tests.kit.needs import has
from tests.kit.waiting import wait_for

ROOT = Path(__file__).resolve().parents[2]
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
#: Waits for a mount that has read the request and never answers. Its clean-up and its fixture's never end either.
UNANSWERED = """
import ctypes, os, struct, threading, pytest

@pytest.fixture
def mount(tmp_path):
    fd = os.open("/dev/fuse", os.O_RDWR)
    assert not ctypes.CDLL(None).mount(b"x", bytes(tmp_path), b"fuse", 0, b"fd=%d,rootmode=40000,user_id=0,group_id=0" % fd)
    os.write(fd, struct.pack("Ii8sII56x", 80, 0, os.read(fd, 1 << 20)[8:16], 7, 31))  # the answer to INIT
    threading.Thread(target=os.read, args=(fd, 1 << 20), daemon=True).start()
    yield tmp_path
    threading.Event().wait()

@pytest.mark.needs("fuse")
@pytest.mark.timeout(1.5)
def test_unanswered(mount):
    try:
        os.stat(mount / "file")
    finally:
        threading.Event().wait()
"""


def has_ended(pid: str) -> bool:
    try:
        return Path("/proc", pid, "stat").read_text().rpartition(")")[2].split()[0] == "Z"
    except OSError:
        return True


@pytest.fixture(autouse=True)
def own_rootdir(tmp_path: Path) -> None:
    """Keep the inner run's cache in `tmp_path`. Otherwise pytest writes it to a shared ancestor, such as /var/tmp."""
    (tmp_path / "pytest.ini").touch()


@pytest.fixture
def suite(tmp_path: Path) -> Callable[..., subprocess.Popen[str]]:
    """Starts it with one file for each text."""

    def start(*texts: str) -> subprocess.Popen[str]:
        paths = [tmp_path / f"test_made_{number}.py" for number in range(len(texts))]
        for path, text in zip(paths, texts, strict=True):
            path.write_text(text)
        env = {**os.environ, "KEELFS_TEST_DIR": str(tmp_path)}
        return subprocess.Popen([sys.executable, SUITE, "-n1", *paths], stdout=subprocess.PIPE, text=True, env=env)

    return start


def test_a_failure_fails_the_run(suite: Callable[..., subprocess.Popen[str]]) -> None:
    running = suite(GOOD, BAD, BROKEN)
    said, _ = running.communicate(timeout=120)
    assert running.returncode == 1
    assert "1 failed, 2 passed, 1 skipped, 1 error in " in said
    assert "as it should be" in said


@pytest.mark.full
@pytest.mark.needs("namespaces")
def test_mounts_are_seen_by_no_other_program(suite: Callable[..., subprocess.Popen[str]], tmp_path: Path) -> None:
    place = tmp_path / "place"
    place.mkdir()
    script = f"""
import os, subprocess

def test_mount():
    assert os.readlink("/proc/self/ns/mnt") != {os.readlink("/proc/self/ns/mnt")!r}
    assert os.readlink("/proc/self/ns/mnt") != os.readlink(f"/proc/{{os.getppid()}}/ns/mnt"), "workers would share it"
    subprocess.run(["mount", "-t", "tmpfs", "none", {str(place)!r}], check=True)
    assert os.path.ismount({str(place)!r})
    assert {str(place)!r} not in open("/proc/{os.getpid()}/mountinfo").read()
"""
    running = suite(script)
    said, _ = running.communicate(timeout=120)
    assert running.returncode == 0, said
    assert "no mount namespace" not in said


@pytest.mark.full
@pytest.mark.needs("namespaces")
def test_without_the_right_to_a_namespace_it_says_so_and_goes_on(tmp_path: Path) -> None:
    path = tmp_path / "test_good.py"
    path.write_text(GOOD)
    command = ["setpriv", "--bounding-set", "-sys_admin", sys.executable, SUITE, "-n1", path]
    env = {**os.environ, "KEELFS_TEST_DIR": str(tmp_path)}
    done = subprocess.run(command, capture_output=True, text=True, env=env, timeout=120, check=False)
    assert done.returncode == 0, done.stdout
    assert "no mount namespace of our own (Operation not permitted)" in done.stdout
    assert " 2 passed in " in done.stdout


@pytest.mark.full
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_an_interrupt_ends_what_was_started(
    suite: Callable[..., subprocess.Popen[str]], tmp_path: Path, number: signal.Signals
) -> None:
    told = tmp_path / "told"
    running = suite(ENDLESS.format(told=str(told)))
    wait_for(lambda: told.exists() and told.read_text(), "the endless test")
    running.send_signal(number)
    said, _ = running.communicate(timeout=120)
    assert running.returncode == pytest.ExitCode.INTERRUPTED
    assert "left behind, killed: sleep 1000" in said
    wait_for(lambda: has_ended(told.read_text()), "the end of what was started")


@pytest.mark.full
def test_a_stuck_run_is_ended_and_its_test_is_named(suite: Callable[..., subprocess.Popen[str]], tmp_path: Path) -> None:
    told = tmp_path / "told"
    running = suite(ENDLESS.format(told=str(told)))
    wait_for(lambda: told.exists() and told.read_text(), "the endless test")
    running.send_signal(signal.SIGALRM)  # the watchdog's timer
    said, _ = running.communicate(timeout=120)
    assert running.returncode == pytest.ExitCode.TESTS_FAILED
    assert "crashed while running" in said
    assert "::test_endless" in said
    end = "\n".join(said.splitlines()[-20:])
    assert " test_endless < " in end
    assert "kernel, 1x: " in end or not os.access("/proc/self/stack", os.R_OK) or not has("namespaces")
    wait_for(lambda: has_ended(told.read_text()), "the end of what was started")


@pytest.mark.full
@pytest.mark.needs("fuse")
def test_the_time_limit_ends_a_wait_for_a_mount_and_every_wait_after_it(
    suite: Callable[..., subprocess.Popen[str]], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTEST_ADDOPTS", "-p tests.time_limits --tb=native")
    running = suite(UNANSWERED)
    try:
        said, _ = running.communicate(timeout=120)
    finally:
        running.send_signal(signal.SIGALRM)
    assert 'os.stat(mount / "file")' in said
    assert "ERROR at teardown of test_unanswered" in said


def test_the_groups_name_tests_that_exist() -> None:
    assert [path for path in (*groups.SHARED, *groups.SPLIT, *groups.WAITING) if not (ROOT / "tests" / path).exists()] == []


def test_files_that_wait_alternate_with_files_that_compute() -> None:
    first, last = groups.WAITING[0], groups.WAITING[-1]
    places = groups.places_of(["a", "b", f"{last}c", f"{first}d"])
    assert sorted(places, key=places.__getitem__) == ["a", f"{first}d", f"{last}c", "b"]
