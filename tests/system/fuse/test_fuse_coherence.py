"""Changes made on one mount quickly become visible on another, even if that mount caches entries for minutes.

The kernel and the mount process get such long cache timeouts that only an invalidation from the server can make a change
visible.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from importlib.machinery import FileFinder, SourceFileLoader
from pathlib import Path

import pytest

from tests.kit.real.cluster import Cluster, Process
from tests.kit.real.wait_channels import wait_channel
from tests.kit.waiting import wait_for

#: Far below the kernel's cache timeout, and far above what a loaded machine needs.
SOON_S = 20.0
CACHE_TIMEOUT = "600s"


class Pair:
    """One directory on two mounts: `a` makes the changes, and `b` has long-lived caches."""

    def __init__(self, a: Path, b: Path) -> None:
        self.a, self.b = a, b


@pytest.fixture(scope="module")
def keeping(cluster: Cluster) -> Iterator[Path]:
    """A mount with very long cache timeouts."""
    caches = ("--attr-cache", CACHE_TIMEOUT, "--entry-cache", CACHE_TIMEOUT)
    yield cluster.mount("keeping", *caches)
    cluster.unmount("keeping")


@pytest.fixture
def pair(cluster: Cluster, here: Path, keeping: Path) -> Pair:
    return Pair(here, keeping / here.relative_to(cluster.mountpoint))


def wait_briefly_for(condition: Callable[[], object], description: str) -> None:
    wait_for(condition, description, SOON_S)


CHANGES: dict[str, tuple[Callable[[Path], object], Callable[[Path], object]]] = {
    "chmod": (lambda f: f.chmod(0o600), lambda f: f.stat().st_mode & 0o777),
    "chown": (lambda f: os.chown(f, 12, 34), lambda f: (f.stat().st_uid, f.stat().st_gid)),
    "utime": (lambda f: os.utime(f, ns=(5, 5)), lambda f: f.stat().st_mtime_ns),
    "grow": (lambda f: f.write_bytes(b"x" * 100), lambda f: f.stat().st_size),
    "cut": (lambda f: os.truncate(f, 1), lambda f: f.stat().st_size),
    "link": (lambda f: os.link(f, f.parent / "second"), lambda f: f.stat().st_nlink),
    "setxattr": (lambda f: os.setxattr(f, "user.a", b"1"), lambda f: os.listxattr(f)),
    "write": (lambda f: f.write_bytes(b"CONTENTS"), lambda f: f.read_bytes()),
    "unlink": (lambda f: f.unlink(), lambda f: f.exists()),
    "rename-away": (lambda f: f.rename(f.parent / "g"), lambda f: (f.exists(), (f.parent / "g").exists())),
    "replace": (lambda f: (f.parent / "other").rename(f), lambda f: f.stat().st_size),
    "create-beside": (lambda f: (f.parent / "new").touch(), lambda f: (f.parent / "new").exists()),
    "mkdir-beside": (lambda f: (f.parent / "new").mkdir(), lambda f: sorted(os.listdir(f.parent))),
    "listing-loses": (lambda f: f.unlink(), lambda f: sorted(os.listdir(f.parent))),
    "listing-renames": (lambda f: f.rename(f.parent / "z"), lambda f: sorted(os.listdir(f.parent))),
    "symlink-turns": (lambda f: retarget(f.parent / "link"), lambda f: os.readlink(f.parent / "link")),
}


@contextlib.contextmanager
def frozen(process: Process) -> Iterator[None]:
    """Keep a process stopped during the block. If the block waits for it, resume it after 5 s and fail the test."""
    watchdog = threading.Timer(5, os.kill, (process.pid, signal.SIGCONT))
    os.kill(process.pid, signal.SIGSTOP)
    watchdog.start()
    try:
        yield
        assert watchdog.is_alive(), "it waited for the process that stood still"
    finally:
        watchdog.cancel()
        os.kill(process.pid, signal.SIGCONT)


def retarget(link: Path) -> None:
    link.unlink()
    link.symlink_to("b")


@pytest.mark.full
@pytest.mark.parametrize("change", CHANGES)
def test_a_change_on_one_mount_invalidates_the_caches_of_another(pair: Pair, change: str) -> None:
    (pair.a / "f").write_bytes(b"contents")
    (pair.a / "other").write_bytes(b"another")
    (pair.a / "link").symlink_to("a")
    act, observe = CHANGES[change]
    wait_briefly_for(lambda: sorted(os.listdir(pair.b)) == ["f", "link", "other"], "what was made")
    wait_briefly_for(lambda: (pair.b / "f").read_bytes() == b"contents", "what was written")
    before = observe(pair.b / "f")
    assert observe(pair.b / "f") == before  # cached by now
    act(pair.a / "f")
    after = observe(pair.a / "f")
    assert after != before
    wait_briefly_for(lambda: observe(pair.b / "f") == after, change)


def test_the_times_of_a_busy_directory_never_lead_or_go_back_and_leave_the_kernel(pair: Pair) -> None:
    shown_ns = 0
    for number in range(60):
        writer = pair.a if number % 3 else pair.b
        (writer / str(number)).symlink_to("nowhere")
        stored_ns = (writer / str(number)).lstat().st_mtime_ns
        assert writer.stat().st_mtime_ns == stored_ns
        before_ns, shown_ns = shown_ns, pair.b.stat().st_mtime_ns
        assert before_ns <= shown_ns <= stored_ns
    wait_briefly_for(lambda: pair.b.stat().st_mtime_ns == stored_ns, "the last mtime")


def test_python_imports_each_new_module_of_a_busy_directory(pair: Pair) -> None:
    """The importer keeps a directory's listing until its mtime changes."""
    finder = FileFinder(str(pair.b), (SourceFileLoader, [".py"]))
    for number in range(30):
        (pair.b / f"own{number}").touch()
        for module in (f"first{number}", f"second{number}"):
            assert finder.find_spec(module) is None
            (pair.a / f"{module}.py").touch()
            assert finder.find_spec(module) is not None


def test_a_repeated_listing_is_served_from_the_cache(cluster: Cluster, pair: Pair) -> None:
    """The listing stays cached while the directory is unchanged, but still shows the mount's own changes."""
    for number in range(50):
        (pair.a / f"{number:02}").touch()
    names = sorted(os.listdir(pair.a))
    wait_briefly_for(lambda: sorted(os.listdir(pair.b)) == names, "the files")
    fd = os.open(pair.b, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.listdir(fd)
        with frozen(cluster.server):
            assert sorted(os.listdir(fd)) == names
    finally:
        os.close(fd)
    (pair.b / "own").touch()
    assert sorted(os.listdir(pair.b)) == [*names, "own"]
    (pair.b / "own").unlink()
    assert sorted(os.listdir(pair.b)) == names


@pytest.mark.full
def test_an_open_of_an_unchanged_file_sends_no_request(cluster: Cluster, here: Path) -> None:
    """An open for reading succeeds while the server is frozen."""
    file = here / "f"
    file.write_bytes(b"contents")
    mount = cluster.mount("trusting", "--attr-cache", CACHE_TIMEOUT, "--entry-cache", CACHE_TIMEOUT, "-o", "noatime")
    try:
        there = mount / file.relative_to(cluster.mountpoint)
        assert there.read_bytes() == b"contents"
        with frozen(cluster.server):
            fd = os.open(there, os.O_RDONLY)
            assert os.read(fd, 100) == b"contents"
        file.unlink()
        # The unlinked file stays readable, because the mount has reported the open to the server in the background.
        os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
        assert os.pread(fd, 100, 0) == b"contents"
        os.close(fd)
        file.write_bytes(b"another")
        wait_for(lambda: there.read_bytes() == b"another", "the new file", SOON_S)
    finally:
        cluster.unmount("trusting")


@pytest.mark.full
def test_an_open_sees_every_write_that_another_mount_has_closed(cluster: Cluster, here: Path) -> None:
    """Close-to-open consistency holds without any waiting, even with long kernel cache timeouts."""
    mount = cluster.mount("strict", "--attr-cache", CACHE_TIMEOUT, "--entry-cache", CACHE_TIMEOUT)
    try:
        file, there = here / "f", mount / here.relative_to(cluster.mountpoint) / "f"
        for number in range(30):
            file.write_bytes(b"%d" % number)
            assert there.read_bytes() == b"%d" % number
    finally:
        cluster.unmount("strict")


@pytest.mark.parametrize("remover", ["elsewhere", "here"])
@pytest.mark.parametrize("how", ["cwd", "open"])
def test_a_removed_directory_looks_empty_from_inside(pair: Pair, how: str, remover: str) -> None:
    """This matches a local file system, and holds for as long as the process stays in the directory."""
    (pair.a / "d/sub").mkdir(parents=True)
    (pair.a / "d/sub/f").touch()
    program = """
import errno, os, sys
at = os.open(sys.argv[1], os.O_RDONLY)
os.listdir(at)
if sys.argv[2] == "cwd":
    os.fchdir(at)
    os.close(at)
    at = None
print("in", flush=True)
sys.stdin.readline()
def asked(call, *arguments):
    try:
        return call(*arguments, dir_fd=at)
    except OSError as refused:
        return errno.errorcode[refused.errno]
print(os.listdir("." if at is None else at), asked(os.stat, ".").st_nlink if at is None else os.fstat(at).st_nlink)
print(*[asked(call, "f") for call in (os.stat, os.unlink, os.rmdir, os.mkdir)], asked(os.open, "g", os.O_CREAT | os.O_WRONLY))
"""
    command = [sys.executable, "-c", program, str(pair.b / "d/sub"), how]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as child:
        assert child.stdin is not None
        assert child.stdout is not None
        assert child.stdout.readline() == "in\n"
        shutil.rmtree((pair.a if remover == "elsewhere" else pair.b) / "d")
        wait_briefly_for(lambda: not (pair.b / "d").exists(), "the directory to be gone")
        output, _ = child.communicate("\n", timeout=SOON_S)
    assert output == "[] 0\n" + " ".join(["ENOENT"] * 5) + "\n"


@pytest.mark.full
def test_a_read_that_waits_for_a_reconnect_sees_earlier_appends(cluster: Cluster, pair: Pair) -> None:
    """Regression: the reconnect's invalidation made the kernel ignore the new size, so the read stopped at the old end."""
    (pair.a / "log").write_bytes(b"old\n")
    with open(pair.b / "log", "rb", buffering=0) as reader, ThreadPoolExecutor(1) as thread:
        assert reader.read(100) == b"old\n"
        with open(pair.a / "log", "ab") as writer:
            writer.write(b"new\n")
        status = Path(f"/proc/self/task/{thread.submit(threading.get_native_id).result()}")
        cluster.freeze("n1")
        try:
            read = thread.submit(reader.read, 100)
            wait_channels = ("request", "folio")  # the read waits for the size or, if the kernel has that already, for the page
            wait_briefly_for(
                lambda: any(channel in wait_channel(status) for channel in wait_channels) or read.done(),
                "the read to wait for the mount",
            )
        finally:
            cluster.server.kill()
            cluster.server.start()
        assert read.result() == b"new\n"
