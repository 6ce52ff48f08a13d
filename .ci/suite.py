"""All tests but the soak, in groups, three at a time: `.ci/test`, or `.ci/test PATH...` with groups of one's own.

- The workers take the longest groups first, so that all end at about the same time. One of them takes the groups that mostly
  wait, and two the others: a core is idle whenever two groups wait at once. A worker that runs out takes the other kind.
- What a group prints comes whole, when the group is done. The last line counts everything.
- All run in a mount namespace of their own. A program that starts a container meanwhile would copy our mounts into it, and a
  mount ends only when its last copy does.
- Each group has a folder and an environment of its own. What it leaves behind there, processes and mounts, is ended and named.
- Hypothesis tries the same examples each time, so that a failure is one of the change that is tested. Whoever runs pytest by
  hand, or the soak, gets others.
- With KEELFS_TEST_MODE=dirsync or sync, only the groups with real mounts run: the mode does not matter to the others.
- An interrupt (SIGINT, SIGTERM) ends all that was started, and shows what the groups under way have printed.

Exit code: 0 when all passed, 1 when not, 128 and the signal's number after an interrupt.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from types import FrameType

ROOT: Final = Path(__file__).resolve().parent.parent
WORKERS: Final = 3
GRACE_S: Final = 30.0  # for fixtures to clean up after an interrupt
LIMIT_S = 20 * 60.0  # of a group: pytest cannot end a test that the kernel holds, an unmount by force can

#: Groups whose processes mostly wait: for elections, leases and time limits. The longest first.
WAITING: Final[tuple[tuple[str, ...], ...]] = (
    ("tests/integration",),
    ("tests/metaserver",),
    ("tests/kubernetes",),
    ("tests/integration/test_cluster_network.py", "tests/integration/test_cluster_slow.py"),
    ("tests/csi",),
    ("tests/integration/test_full_disk.py", "tests/integration/test_store_faults.py", "tests/integration/test_many_inodes.py"),
    ("tests/monitoring",),
    ("tests/jepsen",),
    ("tests/integration/test_cluster_damage.py",),
    ("tests/integration/test_cluster_crash.py",),
)
#: The longest first, and small ones at the end, so that no worker is left alone for long. "tests" is what no other group names.
GROUPS: Final[tuple[tuple[str, ...], ...]] = (
    ("tests/fuse",),
    ("tests/keelfs",),
    ("tests/test_docs_examples.py",),
    ("tests/pairs",),
    ("tests/fuse/test_fuse_applications.py", "tests/fuse/test_fuse_programs.py"),
    ("tests/core", "tests/contracts"),
    ("tests/dashboard",),
    ("tests/takeover",),
    ("tests/sim",),
    ("tests/fuseclient",),
    ("tests/raft",),
    ("tests",),
    ("tests/fsck",),
    ("tests/ecosystem",),
    ("tests/transfer",),
    ("tests/access",),
    ("tests/api",),
    ("tests/gateway",),
    ("tests/group",),
    ("tests/sealing",),
    ("tests/activity",),
    ("tests/kernel",),
    ("tests/passthrough",),
)

#: Folders and files of tests/ that create volumes and mount them.
MOUNTING: Final = frozenset(
    {
        "keelfs",
        "integration",
        "fuse",
        "pairs",
        "fsck",
        "jepsen",
        "monitoring",
        "dashboard",
        "activity",
        "ecosystem",
        "api",
        "gateway",
        "transfer",
        "test_docs_examples.py",
    }
)

_CLONE_NEWNS: Final = 0x20000
_MS_REC, _MS_PRIVATE = 1 << 14, 1 << 18

#: What a group says about where its time went.
_SLOWEST: Final = ("--durations=8", "--durations-min=4")
_COUNT: Final = re.compile(r"(\d+) (passed|failed|errors?|skipped|xfailed|xpassed)\b")
_SUMMARY: Final = re.compile(r"^=+ (.*\bin [\d.]+s.*?) =+$", re.MULTILINE)


def isolate() -> str:
    """Give this process, before it has threads, a mount namespace that tells no other of its mounts; else the reason."""
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.unshare(_CLONE_NEWNS) or libc.mount(b"none", b"/", None, ctypes.c_ulong(_MS_REC | _MS_PRIVATE), None):
        return os.strerror(ctypes.get_errno())
    return ""


def arguments(groups: tuple[tuple[str, ...], ...]) -> list[list[str]]:
    """What pytest is given for each group: a folder comes without the paths in it that other groups name."""
    named = [path for group in groups for path in group]
    return [
        [*group, *(f"--ignore={path}" for path in named if any(path.startswith(f"{folder}/") for folder in group))]
        for group in groups
    ]


def in_mode(queue: list[list[str]], mode: str) -> list[list[str]]:
    """The groups that run in a mode."""
    return [group for group in queue if mode == "leases" or not MOUNTING.isdisjoint(Path(group[0]).parts)]


class Group:
    """One run of pytest, with a folder of its own."""

    def __init__(self, folder: Path, chosen: list[str]) -> None:
        self.name = " ".join(word for word in chosen if not word.startswith("--ignore"))
        self.folder = folder
        self.log = folder.with_suffix(".log")
        folder.mkdir(mode=0o755)
        self._mark = f"KEELFS_TEST_DIR={folder}"
        with self.log.open("wb") as log:
            self.child = subprocess.Popen(
                [sys.executable, "-m", "pytest", "--color=no", "--hypothesis-profile=ci", *_SLOWEST, "-m", "not soak", *chosen],
                cwd=ROOT,
                env={**os.environ, "KEELFS_TEST_DIR": str(folder)},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )

    def interrupt(self) -> None:
        """As ^C would: pytest ends its fixtures, and with them what they have started."""
        with contextlib.suppress(ProcessLookupError):
            self.child.send_signal(signal.SIGINT)

    def sweep(self) -> list[str]:
        """End what is left: processes that have inherited the folder's name, and mounts below it. What it was."""
        left = []
        for pid in self._pids():
            with contextlib.suppress(OSError):
                left.append(Path(f"/proc/{pid}/cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace").strip())
                os.kill(pid, signal.SIGKILL)
        for line in reversed(Path("/proc/self/mountinfo").read_text().splitlines()):
            mountpoint = line.split()[4]
            if mountpoint.startswith(f"{self.folder}/"):
                left.append(f"a mount on {mountpoint}")
                subprocess.run(["umount", "-f", "-l", mountpoint], check=False, capture_output=True)
        shutil.rmtree(self.folder, ignore_errors=True)
        return left

    def _pids(self) -> list[int]:
        found = []
        for entry in Path("/proc").iterdir():
            if entry.name.isdigit():
                with contextlib.suppress(OSError):  # it has ended, or is nobody's business
                    if self._mark.encode() in (entry / "environ").read_bytes().split(b"\0"):
                        found.append(int(entry.name))
        return found


class Suite:
    def __init__(self, folder: Path, queue: list[list[str]]) -> None:
        self.counts: Counter[str] = Counter()
        self.stopped_by = 0
        self._folder = folder
        self._queue = list(enumerate(queue))
        self._running: dict[int, Group] = {}
        self._lock = threading.RLock()

    def work(self, prefers_waiting: bool = False) -> None:
        """Of one worker: the next group, until there is none."""
        waiting = {group[0] for group in WAITING}
        while True:
            with self._lock:
                if self.stopped_by or not self._queue:
                    return
                number, chosen = min(self._queue, key=lambda one: (one[1][0] in waiting) != prefers_waiting)
                self._queue.remove((number, chosen))
                group = self._running[number] = Group(self._folder / str(number), chosen)
            try:
                group.child.wait(LIMIT_S)
            except subprocess.TimeoutExpired:
                print(f"{group.name} did not end within {LIMIT_S:.0f} s", flush=True)
            left = group.sweep()
            group.child.wait()
            with self._lock:
                del self._running[number]
                self._tell(group, left)

    def stop(self, number: int, frame: FrameType | None) -> None:
        """A signal: the groups under way are told to end, and made to when they do not."""
        with self._lock:
            first, self.stopped_by = not self.stopped_by, number
            groups = list(self._running.values())
        for group in groups:
            group.interrupt()
        if first:
            killer = threading.Timer(GRACE_S, lambda: [group.sweep() for group in groups if group.child.poll() is None])
            killer.daemon = True
            killer.start()

    def _tell(self, group: Group, left: list[str]) -> None:
        output = group.log.read_text(errors="replace")
        summary = (_SUMMARY.findall(output) or [""])[-1]
        counts = Counter({what.removesuffix("s"): int(count) for count, what in _COUNT.findall(summary)})
        if group.child.returncode and not counts["failed"] and not counts["error"]:
            counts["error"] += 1  # it could not even begin, or did not come to its end
        self.counts += counts
        print(f"\n######## {group.name}\n{output}", end="")
        for what in left:
            print(f"left behind, and ended: {what}")
        sys.stdout.flush()


def main(words: list[str]) -> int:
    began = time.monotonic()
    queue = [[word] for word in words] or in_mode(arguments(WAITING + GROUPS), os.environ.get("KEELFS_TEST_MODE", "leases"))
    why_not = isolate()
    if why_not:
        print(f"no mount namespace of our own ({why_not}): other programs' namespaces can hold the tests' mounts", flush=True)
    folder = Path(tempfile.mkdtemp(prefix="k-", dir=os.environ.get("KEELFS_TEST_DIR", "/var/tmp")))
    folder.chmod(0o755)  # other users walk through it in the permission tests
    suite = Suite(folder, queue)
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):  # also where a shell has put us into the background
        signal.signal(number, suite.stop)
    workers = [threading.Thread(target=suite.work, args=(number == 0,)) for number in range(WORKERS)]
    try:
        for worker in workers:
            worker.start()
        for worker in workers:
            worker.join()
    finally:
        shutil.rmtree(folder, ignore_errors=True)
    counts = suite.counts
    more = "".join(f", {counts[what]} {what}" for what in ("error", "skipped", "xfailed", "xpassed") if counts[what])
    print(f"\n{counts['passed']} passed, {counts['failed']} failed{more} in {time.monotonic() - began:.0f}s", flush=True)
    if suite.stopped_by:
        return 128 + suite.stopped_by
    return 1 if counts["failed"] or counts["error"] else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
