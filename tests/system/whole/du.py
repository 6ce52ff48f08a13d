"""`du`, `find` and `fstat` as the judges of what a quota's use is. Nothing here knows how KeelFS counts."""

from __future__ import annotations

import os
import subprocess
from collections import Counter
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from tests.system.whole.tree import JUNCTION


class Use(NamedTuple):
    bytes: int = 0
    inodes: int = 0

    def plus(self, files: Iterable[os.stat_result]) -> Use:
        """Add these files, each once however often it is open."""
        blocks = {info.st_ino: info.st_blocks for info in files}
        return Use(self.bytes + 512 * sum(blocks.values()), self.inodes + len(blocks))


class Bounds(NamedTuple):
    """What a use may be. `named` is without the open files that have no name."""

    named: Use
    least: Use
    most: Use

    def admit(self, use: Use) -> bool:
        return all(least <= value <= most for least, value, most in zip(self.least, use, self.most, strict=True))

    def __str__(self) -> str:
        return f"du gives {self.named}, and with fstat {self.least}" + f" to {self.most}" * (self.least != self.most)


def of_directory(directory: Path) -> Use:
    """Return what `du` counts below a directory, which has each file once however many names it has."""
    size = int(_output("du", "--summarize", "--block-size=1", directory).split()[0])
    names = int(_output("du", "--summarize", "--inodes", directory).split()[0])
    return Use(size - 512 * directory.stat().st_blocks, names - 1)


def of_owners(top: Path) -> dict[tuple[str, int], Use]:
    """Return what `find` shows of each user and each group in the volume at `top`."""
    lines = _output("find", f"{top}/.", "-name", JUNCTION, "-prune", "-o", "-printf", r"%i %U %G %b\n").splitlines()
    sizes, counts = Counter[tuple[str, int]](), Counter[tuple[str, int]]()
    for _, uid, gid, blocks in {tuple(map(int, line.split())) for line in lines}:
        for owner in (("user", uid), ("group", gid)):
            sizes[owner] += 512 * blocks
            counts[owner] += 1
    return {owner: Use(sizes[owner], count) for owner, count in counts.items()}


def _output(*words: object) -> str:
    return subprocess.run(list(map(str, words)), capture_output=True, text=True, check=True).stdout
