"""The life cycle of servers and mounts: `up`, `demo`, running in the background, and shutting down without data loss."""

from __future__ import annotations

import itertools
import os
import random
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from keelfs.admin.node.free_ports import free_port_pair
from tests.kit.forks import Fork
from tests.kit.real.cluster import Cluster, keelfs
from tests.kit.real.held_mounts import children
from tests.kit.real.zygote import zygote
from tests.kit.servers.scraping import scrape_at
from tests.kit.waiting import DEADLINE_S, wait_for

pytestmark = pytest.mark.full


def processes(*words: str) -> list[int]:
    """Return the PIDs of the KeelFS processes whose command lines contain all `words`."""
    pids = []
    for entry in os.scandir("/proc"):
        if entry.name.isdigit() and int(entry.name) != os.getpid():
            try:
                command = Path(f"/proc/{entry.name}/cmdline").read_bytes().decode("utf-8", "replace")
            except OSError:
                continue  # the process has exited meanwhile
            if "keelfs" in command and all(word in command for word in words):
                pids.append(int(entry.name))
    return pids


@pytest.fixture
def up(home: Path) -> Iterator[tuple[Path, Path]]:
    """A state directory and a mountpoint for `keelfs up`. The teardown unmounts and stops whatever still runs."""
    directory, mountpoint = home / "state", home / "mnt"
    yield directory, mountpoint
    subprocess.run(["umount", "-l", mountpoint], check=False, capture_output=True)
    for pid in processes("up", str(directory)):
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGTERM)
    wait_for(lambda: not processes(str(home)), "the end of `keelfs up`")


def test_keelfs_up_in_the_background_keeps_its_data_across_a_stop_and_a_restart(up: tuple[Path, Path]) -> None:
    directory, mountpoint = up
    data = random.Random(1).randbytes(10_000_000)
    metrics = f"127.0.0.1:{free_port_pair()}"
    keelfs("up", "-d", directory, mountpoint, "--metrics", metrics)
    (mountpoint / "f").write_bytes(data)
    assert scrape_at(metrics)("keelfs_mounts_connected", volume="main") == 1
    (mountpoint / "scratch").mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "none", mountpoint / "scratch"], check=True)
    # Regression: `down` silently detached the tmpfs.
    assert "scratch is mounted inside" in keelfs("down", directory, check=False).stderr
    subprocess.run(["umount", mountpoint / "scratch"], check=True)
    (mountpoint / "scratch").rmdir()
    # A second `up` for the same directory is refused, and does no harm.
    second_up = keelfs("up", directory, mountpoint, check=False)
    assert second_up.returncode != 0
    assert "Traceback" not in second_up.stderr
    assert (mountpoint / "f").read_bytes() == data
    keelfs("umount", mountpoint)
    wait_for(lambda: not processes(str(directory)), "the server to end with its mount")

    keelfs("up", "-d", directory, mountpoint)
    assert (mountpoint / "f").read_bytes() == data
    (pid,) = processes("\0up\0", str(directory), "--ready-fd")  # a whole argument: a random directory name may contain "up"
    os.kill(pid, signal.SIGTERM)
    wait_for(lambda: not processes(str(directory)), "the end after SIGTERM")
    assert not os.path.ismount(mountpoint)


@pytest.mark.needs("fuse")
def test_a_foreground_up_shuts_down_cleanly_at_ctrl_c(up: tuple[Path, Path], home: Path) -> None:
    directory, mountpoint = up
    with open(home / "log", "wb") as log:
        process = subprocess.Popen(
            [sys.executable, "-m", "keelfs", "up", directory, mountpoint], stdin=subprocess.DEVNULL, stderr=log, stdout=log
        )
    wait_for(lambda: os.path.ismount(mountpoint) or process.poll() is not None, "the mount")
    # Wait for the last line. If SIGINT arrives earlier, during an import, Python may die of the signal instead of returning our
    # exit code.
    wait_for(lambda: "stop it with Ctrl-C\nkeel://" in (home / "log").read_text(), "the ready message")
    (mountpoint / "f").write_text("written")
    process.send_signal(signal.SIGINT)
    assert process.wait(DEADLINE_S) == 130
    assert not os.path.ismount(mountpoint)
    assert not processes(str(directory))
    assert "Traceback" not in (home / "log").read_text()


def test_up_fails_cleanly_on_an_unusable_mountpoint_or_directory(up: tuple[Path, Path], home: Path) -> None:
    directory, mountpoint = up
    mountpoint.mkdir()
    (mountpoint / "something").touch()
    for background in ((), ("-d",)):
        process = keelfs("up", *background, directory, mountpoint, check=False)
        assert process.returncode == 1
        assert "not empty" in process.stderr
        assert "Traceback" not in process.stderr
        wait_for(lambda: not processes(str(directory)), "the server to end")
    (home / "file").touch()
    process = keelfs("up", home / "file", home / "other", check=False)
    assert process.returncode != 0
    assert "Traceback" not in process.stderr


@pytest.mark.usefixtures("real_children")
def test_a_mount_in_the_background_is_ready_when_the_command_returns(cluster: Cluster, home: Path) -> None:
    (cluster.mountpoint / "seen").write_text("at once")
    path = home / "mnt"
    path.mkdir()
    for _ in range(3):
        process = keelfs("mount", "-d", cluster.url, path, "--cache-dir", home / "cache")
        assert (path / "seen").read_text() == "at once"
        assert process.stdout == ""
        assert str(path) in process.stderr
        keelfs("umount", path)
        assert os.listdir(path) == []
        # `umount` has also waited for the process to exit, so no upload can still be running.
        assert not processes("mount", str(path))


def test_a_server_in_the_background_is_ready_when_the_command_returns(home: Path) -> None:
    from keelfs.admin.node.free_ports import free_port_pair

    address = f"127.0.0.1:{free_port_pair()}"
    keelfs("server", "-d", "--data", home / "meta", "--listen", address)
    try:
        assert keelfs("status", address).returncode == 0
    finally:
        (pid,) = processes("server", str(home / "meta"))
        os.kill(pid, signal.SIGTERM)
    wait_for(lambda: not processes("server", str(home / "meta")), "the end of the server")
    assert "Traceback" not in (home / "meta/server.log").read_text()


def test_umount_stores_data_that_was_not_fsynced(cluster: Cluster) -> None:
    path = cluster.mount("late")
    data = random.Random(2).randbytes(40_000_000)

    def write_and_die() -> None:
        """Write, and die of SIGKILL without closing the file."""
        fd = os.open(path / "f", os.O_CREAT | os.O_WRONLY)
        os.write(fd, data)
        os.kill(os.getpid(), signal.SIGKILL)

    assert Fork(write_and_die).wait() == (-signal.SIGKILL, None)
    cluster.unmount("late")
    assert (cluster.mountpoint / "f").read_bytes() == data


@pytest.mark.parametrize(
    ("stop_signal", "options"), [(signal.SIGTERM, ()), (signal.SIGHUP, ()), (signal.SIGHUP, ("--takeover",))], ids=str
)
def test_a_mount_survives_warning_signals_and_stores_all_data_when_terminated(
    cluster: Cluster, stop_signal: signal.Signals, options: tuple[str, ...]
) -> None:
    """A scheduler signals all processes of a job, including the mount's watchdog or worker."""
    path = cluster.mount("terminated", *options)
    process = cluster.mounts.pop("terminated")
    pids = [process.pid, *children(process.pid)]
    for pid, warning in itertools.product(pids, (signal.SIGUSR1, signal.SIGUSR2)):
        os.kill(pid, warning)
    data = random.Random(3).randbytes(5_000_000)
    fd = os.open(path / "g", os.O_CREAT | os.O_WRONLY)
    os.write(fd, data)
    assert [process.pid, *children(process.pid)] == pids
    process.send_signal(stop_signal)
    assert process.wait() == 0
    assert not os.path.ismount(path)
    with suppress(OSError):  # the mount no longer exists
        os.close(fd)
    assert (cluster.mountpoint / "g").read_bytes() == data
    (cluster.mountpoint / "g").unlink()


def test_a_subdirectory_can_be_mounted_read_only(cluster: Cluster) -> None:
    (cluster.mountpoint / "sub/dir").mkdir(parents=True)
    (cluster.mountpoint / "sub/dir/f").write_text("below")
    path = cluster.home / "ro"
    path.mkdir()
    keelfs("mount", "-d", f"{cluster.url}/sub", path, "-o", "ro")
    assert (path / "dir/f").read_text() == "below"
    with pytest.raises(OSError, match="Read-only"):
        (path / "dir/g").touch()
    keelfs("umount", path)


def test_a_lazy_umount_lets_programs_finish(cluster: Cluster) -> None:
    path = cluster.mount("lazy")
    with open(path / "h", "wb", buffering=0) as file:
        file.write(b"before")
        keelfs("umount", "--lazy", path)
        assert not os.path.ismount(path)
        file.write(b" and after")
        os.fsync(file.fileno())
    process = cluster.mounts.pop("lazy")
    assert process.wait() == 0
    assert (cluster.mountpoint / "h").read_bytes() == b"before and after"


def test_destroying_a_volume_removes_its_objects(cluster: Cluster, home: Path) -> None:
    url, path = f"keel://{cluster.address}/victim", home / "mnt"
    path.mkdir()
    keelfs("format", url, "--store", f"file://{home}/objects")
    keelfs("mount", "-d", url, path)
    for number in range(5):
        (path / f"f{number}").write_bytes(random.Random(number).randbytes(5_000_000))
    keelfs("umount", path)
    process = keelfs("volume", "destroy", url, "--yes", check=False)
    assert process.returncode == 1
    assert "not empty" in process.stderr
    keelfs("volume", "destroy", url, "--yes", "--force")
    assert [path for path in (home / "objects").rglob("*") if path.is_file()] == []


@pytest.mark.usefixtures("real_children")
@pytest.mark.parametrize("patch", ["tests.system.cli.short_demo", ""], ids=["short", "whole"])
@pytest.mark.needs("fuse")
def test_demo_completes_and_imports_nothing_from_the_working_directory(
    home: Path, monkeypatch: pytest.MonkeyPatch, patch: str
) -> None:
    for name in ("compileall", "keelfs"):
        (home / f"{name}.py").write_text("raise SystemExit(f'KeelFS has imported {__file__}')")
    monkeypatch.chdir(home)
    process = zygote().run(["demo", "--dir", str(home / "demo")], os.environ, "", "", patch)
    assert process.returncode == 0, process.stdout + process.stderr
    assert "All files are unchanged." in process.stdout
    for expected in (
        "3 of 3 voters",
        "Permission denied",
        "Disk quota exceeded",
        "  hello from the mirror",
        "--driver pyfuse3",
    ):
        assert expected in process.stdout + process.stderr
    assert list(home.glob("demo/recovery/*.key"))
    assert not os.path.ismount(home / "demo/mnt")
    assert not os.path.ismount(home / "demo/away")
    assert not processes(str(home / "demo"))
    shutil.rmtree(home / "demo")
