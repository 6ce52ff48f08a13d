"""What people do with a source tree: unpack it, clone it, walk it, ask git, copy it, remove it.

The tree is made once, the same in every run: 2,000 files in 120 directories, sizes like those of sources (median about 5 KiB,
some of hundreds of KiB), a packed git repository of one commit.
"""

from __future__ import annotations

import random
import shutil
import subprocess
import time
from collections.abc import Container, Iterator
from pathlib import Path
from typing import Any

from bench.processes import cpu_s
from bench.programs import run
from bench.systems import System

FILES, FOLDERS, SEED = 2000, 120, 20260101

#: name, cold, shell command; $T is the archive, $R the repository, $M a fresh folder on the mount
STEPS = (
    ("tar_x", False, 'tar xf "$T" -C "$M"'),
    ("find_cold", True, 'find "$M/tree" -type f | wc -l'),
    ("du_cold", True, 'du -s "$M/tree"'),
    ("git_status_cold", True, 'git -C "$M/tree" status --porcelain | wc -l'),
    ("cp_r", True, 'cp -r "$M/tree" "$M/copy"'),
    ("cat_all_cold", True, 'find "$M/copy" -type f -print0 | xargs -0 cat | wc -c'),
    ("rm_rf", False, 'rm -rf "$M/copy"'),
    ("cp_r_in", False, 'cp -r "$R" "$M/imported"'),  # within a mount, cp shares the data and stores no objects
    ("git_clone", False, 'git clone -q --no-hardlinks "$R" "$M/clone"'),
)


def make_archive(home: Path, scale: float) -> Path:
    """The archive, with the tree beside it; built when it is not there."""
    files = max(int(FILES * scale), 2)
    home = home / f"source-{files}"
    archive = home / "tree.tar"
    if archive.exists():
        return archive
    tree = home / "tree"
    shutil.rmtree(tree, ignore_errors=True)
    rng = random.Random(SEED)
    for number in range(files):
        folder = tree / f"d{number % 12:02d}" / f"s{number % FOLDERS:03d}"
        folder.mkdir(parents=True, exist_ok=True)
        size = min(int(rng.lognormvariate(8.5, 1.3)), 2_000_000)
        words = bytes(rng.randrange(97, 123) for _ in range(64))
        (folder / f"file{number:04d}.c").write_bytes((words * (size // 64 + 1))[:size])
    git = ["git", "-C", str(tree), "-c", "user.name=bench", "-c", "user.email=bench@localhost"]
    run(["git", "init", "-q", str(tree)])
    run([*git, "add", "."])
    run([*git, "commit", "-q", "-m", "the tree"])
    run([*git, "gc", "-q"])
    run(["tar", "-C", str(home), "-cf", str(archive), "tree"])
    return archive


def measure(
    system: System, archive: Path, round_number: int, part: str, skipped: Container[str], *, cold: bool
) -> Iterator[dict[str, Any]]:
    """One row a step: seconds without and with the barrier that follows it, CPU seconds of the system, and PUTs.

    `cold`: drop the kernel's caches where a step asks for it.
    """
    work = system.mount / f"scenario-{round_number}"
    work.mkdir()
    for name, drops, command in STEPS:
        if name in skipped or (name.endswith("_cold") and part == "s3"):
            continue
        if drops and cold:
            drop_kernel_caches()
        if "$R" in command or "$T" in command:  # the source is always warm
            run(["sh", "-c", 'tar cf - -C "$0" . | wc -c', str(archive.parent)])
        puts, before, started = system.puts(), cpu_s(system.pids()), time.perf_counter()
        done = subprocess.run(
            ["sh", "-c", command],
            env={"PATH": "/usr/bin:/bin", "T": str(archive), "R": str(archive.with_name("tree")), "M": str(work)},
            capture_output=True,
            check=False,
        )
        seconds = time.perf_counter() - started
        system.barrier()
        yield {
            "part": part,
            "system": system.name,
            "round": round_number,
            "phase": name,
            "seconds": seconds,
            "durable_s": time.perf_counter() - started,
            "cpu_s": cpu_s(system.pids()) - before,
            "puts": system.puts() - puts,
            "errors": done.returncode,
        }


def drop_kernel_caches() -> None:
    """Everything clean that the kernel keeps: pages, names, inodes. Needs root."""
    run(["sync"])
    Path("/proc/sys/vm/drop_caches").write_text("3")
