"""A source tree for `tar x`.

The tree is deterministic, and is built only once. It has 2,000 files in 120 directories, sized like source files (a median of
about 5 KiB, some with hundreds of KiB), and a packed git repository with one commit.
"""

from __future__ import annotations

import random
import shutil
from pathlib import Path

from bench.programs import run

FILES, FOLDERS, SEED = 2000, 120, 20260101


def make_archive(home: Path, scale: float) -> Path:
    """Return the path of the tar archive, building it if necessary. The unpacked tree is next to it."""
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
