"""SIGKILL ends every program that waits for a mount, and its request does no harm if it is executed later."""

from __future__ import annotations

import fcntl
import glob
import os
import signal
import subprocess
import sys
from collections.abc import Collection, Iterator
from pathlib import Path

import pytest

from tests.kit.real.cluster import Cluster
from tests.kit.real.wait_channels import wait_channel
from tests.kit.waiting import DEADLINE_S, wait_for
from tests.system.fuse import stuck_calls

pytestmark = pytest.mark.full

#: This caller exits by itself and blocks in its last close, where no signal can reach it.
EXITS = "write_and_exit"
_UNKNOWN_IOCTL = 0x7A7A


class Caller:
    """A process that makes one call."""

    def __init__(self, call: str, folder: Path) -> None:
        command = [sys.executable, stuck_calls.__file__, call, str(folder)]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        assert self.process.stdout is not None
        assert self.process.stdout.readline() == "ready\n"

    def begin(self) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write("\n")
        self.process.stdin.flush()

    def settled(self) -> bool:
        """Return whether the process has exited, or is blocked on a FUSE reply or on its standard input."""
        if self.process.poll() is not None:
            return True
        channel = wait_channel(Path(f"/proc/{self.process.pid}"))
        return "request_wait_answer" in channel or "pipe_read" in channel

    def context_switches(self) -> str:
        """Return the process's number of voluntary context switches, or "" if it has exited."""
        if self.process.poll() is not None:
            return ""
        return Path(f"/proc/{self.process.pid}/status").read_text().partition("\nvoluntary_ctxt_switches:")[2].split()[0]


def wait_until_stuck(callers: Collection[Caller], root: int) -> None:
    """Wait until the mount has read each caller's last request. `root` is a descriptor of the mount's root.

    A caller that waits for a reply may still be in a lookup, which the mount answers soon. If it were killed then, it would
    never make its call. The mount reads requests in order, so its refusal of an unknown ioctl shows that it has read all
    earlier ones.
    """

    def are_stuck() -> bool:
        before = [(caller.context_switches(), caller.settled()) for caller in callers]
        with pytest.raises(OSError, match="Inappropriate ioctl"):
            fcntl.ioctl(root, _UNKNOWN_IOCTL)
        return before == [(caller.context_switches(), True) for caller in callers] and all(
            caller.settled() for caller in callers
        )

    wait_for(are_stuck, "all callers to wait")


@pytest.fixture
def frozen(home: Path) -> Iterator[tuple[Cluster, dict[str, Caller]]]:
    """A cluster with a stopped server, and a caller in the middle of each call.

    The mount takes no leases, because it would otherwise answer the calls itself.
    """
    with Cluster(home) as cluster:
        cluster.start_mounted("-o", "dirsync")
        callers: dict[str, Caller] = {}
        stuck_calls.prepare(cluster.mountpoint / "names")
        for name in stuck_calls.calls(cluster.mountpoint / "names"):
            stuck_calls.prepare(cluster.mountpoint / name)
            callers[name] = Caller(name, cluster.mountpoint / name)
        root = os.open(cluster.mountpoint, os.O_RDONLY)
        os.kill(cluster.server.pid, signal.SIGSTOP)
        try:
            for caller in callers.values():
                caller.begin()
            wait_until_stuck(callers.values(), root)
            yield cluster, callers
        finally:
            os.close(root)
            os.kill(cluster.server.pid, signal.SIGCONT)
            for caller in callers.values():
                caller.process.kill()
                caller.process.communicate()


def tree(root: Path) -> dict[str, tuple[object, ...]]:
    """Return the attributes, xattr names and contents of everything below `root`."""
    entries = {}
    for path in sorted(root.rglob("*")):
        status = path.lstat()
        names = [] if path.is_symlink() else os.listxattr(path)
        content = path.read_bytes() if path.is_file() and not path.is_symlink() else b""
        entries[str(path.relative_to(root))] = (
            status.st_mode,
            status.st_nlink,
            status.st_size,
            status.st_mtime_ns,
            names,
            content,
        )
    return entries


def is_free(path: Path) -> bool:
    """Whether neither kind of lock is left on the file."""
    with path.open("r+b") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
    return True


def test_sigkill_interrupts_every_call_and_all_mounts_see_its_late_result(frozen: tuple[Cluster, dict[str, Caller]]) -> None:
    cluster, callers = frozen
    stuck = {name for name, caller in callers.items() if caller.process.poll() is None}
    assert stuck >= set(stuck_calls.NAMES_AFTER) | {"open", "flock", "lock", EXITS}
    for name in stuck:
        callers[name].process.kill()
    for name in stuck:
        wait_for(lambda name=name: callers[name].process.poll() is not None, f"the end of {name}")  # type: ignore[misc]

    os.kill(cluster.server.pid, signal.SIGCONT)
    here, there = cluster.mountpoint, cluster.mount("other")
    for name, left in stuck_calls.NAMES_AFTER.items():
        wait_for(lambda name=name, left=left: set(os.listdir(there / name)) == left, f"the late {name}")  # type: ignore[misc]
    wait_for(lambda: tree(here) == tree(there), "both mounts to agree")
    for name in ("flock", "flock_at_once", "lock", "lock_at_once"):
        wait_for(lambda name=name: is_free(there / name / "file"), f"the end of the {name} of a killed process")  # type: ignore[misc]


def test_the_late_result_of_a_killed_call_invalidates_the_kernel_cache(home: Path) -> None:
    """The server is only slow, so there is no reconnect that would invalidate the kernel's caches anyway."""
    calls = ("truncate", "chmod", "setxattr", *stuck_calls.NAMES_AFTER)
    with Cluster(home) as cluster:
        cluster.start_mounted("--attr-cache", "1h", "--entry-cache", "1h")
        here, callers = cluster.mountpoint, {}
        for name in calls:
            stuck_calls.prepare(here / name)
            callers[name] = Caller(name, here / name)
        tree(here)  # fills the kernel's caches
        root = os.open(here, os.O_RDONLY)
        os.kill(cluster.server.pid, signal.SIGSTOP)
        try:
            for caller in callers.values():
                caller.begin()
            wait_until_stuck(callers.values(), root)
            for caller in callers.values():
                caller.process.kill()
            for caller in callers.values():
                caller.process.communicate(timeout=DEADLINE_S)
        finally:
            os.close(root)
            os.kill(cluster.server.pid, signal.SIGCONT)
        there = cluster.mount("other")
        assert "metadata service is lost" not in (home / "mnt.log").read_text()
        wait_for(lambda: set(os.listdir(there / "unlink")) == stuck_calls.NAMES_AFTER["unlink"], "a late result")
        wait_for(lambda: tree(here) == tree(there), "both mounts to agree")


#: A program that dirties a mapped page. The kernel writes the page back only on request, or when the process exits.
MAPPER = """
import mmap, os, sys, time
page = mmap.mmap(os.open(sys.argv[1], os.O_RDWR), 4096)
page[0] = 1
print("written", flush=True)
time.sleep(1000)
"""


def test_sigkill_ends_a_program_that_has_written_to_a_mapping(home: Path) -> None:
    with Cluster(home) as cluster:
        cluster.start_mounted()
        path = cluster.mountpoint / "file"
        path.write_bytes(bytes(4096))
        with subprocess.Popen([sys.executable, "-c", MAPPER, path], stdout=subprocess.PIPE, text=True) as mapper:
            assert mapper.stdout is not None
            assert mapper.stdout.readline() == "written\n"
            cluster.server.kill()
            wait_for(lambda: "metadata service is lost" in (home / "mnt.log").read_text(), "the loss of the connection")
            mapper.kill()
            try:
                wait_for(lambda: mapper.poll() is not None, "the end of the program")
            finally:
                cluster.server.start()
        assert (cluster.mountpoint / "file").read_bytes()[:2] == b"\1\0"


def test_df_answers_while_the_server_is_down(home: Path) -> None:
    with Cluster(home) as cluster:
        cluster.start_mounted()
        before = os.statvfs(cluster.mountpoint)
        cluster.server.kill()
        # Without a path, df would query every mount of the machine.
        command = ["df", "--output=target,size", cluster.mountpoint]
        df = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
        assert str(cluster.mountpoint) in df.stdout
        assert os.statvfs(cluster.mountpoint) == before
        cluster.server.start()


def test_sigkill_ends_a_mount_whose_notifier_waits_for_the_page_of_a_blocked_writer(home: Path) -> None:
    """The write waits for a quota reservation. When the mount's lease lapses, it makes the kernel drop the file's pages."""
    script = "import os, sys; fd = os.open(sys.argv[1], os.O_WRONLY); print(flush=True); input(); os.write(fd, b'x')"
    with Cluster(home) as cluster:
        cluster.start()
        cluster.keelfs("volume", "set", cluster.url, "--capacity", "1GiB")
        file = cluster.mount("a", "-o", "dirsync") / "file"
        file.touch()
        mount = cluster.mounts["a"].pid
        with subprocess.Popen([sys.executable, "-c", script, file], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as writer:
            assert writer.stdin is not None
            assert writer.stdout is not None
            writer.stdout.readline()
            cluster.freeze("n1")
            try:
                os.write(writer.stdin.fileno(), b"\n")
                tasks = Path(f"/proc/{mount}/task")
                wait_for(lambda: any("folio" in wait_channel(task) for task in tasks.iterdir()), "the notifier to wait")
                os.kill(mount, signal.SIGKILL)
                assert writer.wait(DEADLINE_S) == 1
                # Unlike Path.glob, this does not fail if the process disappears meanwhile.
                wait_for(lambda: len(glob.glob(f"{tasks}/*")) <= 1, "the mount's threads to end")
            finally:
                cluster.thaw("n1")
                cluster.kill_mount("a")
