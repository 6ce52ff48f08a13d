"""A program that uses file data at a moderate pace, and ends with an error if a call fails or a byte is wrong.

    python -m tests.system.volume.data_load PROGRAM SEED ORIGINALS MOUNT OTHER_MOUNT

MOUNT/data has copies of the files in the local directory ORIGINALS. The program prints a line after each step, and ends
when its standard input does.
"""

from __future__ import annotations

import mmap
import os
import random
import select
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple

_PAGE: Final = 4096
_PAUSE_S: Final = 0.25


class Places(NamedTuple):
    originals: Path
    mount: Path
    other: Path


def some_size(chance: random.Random) -> int:
    """Of a file that is inline, in a pack, or in several blocks."""
    return chance.randint(1, chance.choice((4000, 100_000, 1 << 20, 3 << 20, 3 << 20)))


def _compare(path: Path, offset: int, found: bytes, right: bytes) -> None:
    if found != right:
        at = next((at for at, (one, other) in enumerate(zip(found, right, strict=False)) if one != other), None)
        sys.exit(f"{path} at {offset}: {len(found)} bytes for {len(right)}; the first wrong one is at {at}")


def _open(chance: random.Random, places: Places, flags: int = 0) -> tuple[Path, int, bytes]:
    """One of the files, without pages in the kernel: its path, its descriptor, and its right contents."""
    original = chance.choice(sorted(places.originals.iterdir()))
    path = places.mount / "data" / original.name
    fd = os.open(path, os.O_RDONLY | flags)
    os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
    return path, fd, original.read_bytes()


def read(chance: random.Random, places: Places) -> None:
    path, fd, right = _open(chance, places)
    length = chance.choice((30_000, 128 << 10, 1 << 20))
    for offset in range(0, len(right) + 1, length):
        _compare(path, offset, os.read(fd, length), right[offset : offset + length])
    os.close(fd)


def read_directly(chance: random.Random, places: Places) -> None:
    """Unlike a buffered read, this gets no second attempt from the kernel."""
    path, fd, right = _open(chance, places, os.O_DIRECT)
    for _ in range(4):
        offset = chance.randrange(0, len(right), _PAGE)
        with mmap.mmap(-1, _PAGE * chance.choice((1, 17, 300))) as buffer:
            _compare(path, offset, buffer[: os.preadv(fd, [buffer], offset)], right[offset : offset + len(buffer)])
    os.close(fd)


def map_pages(chance: random.Random, places: Places) -> None:
    """An error arrives as SIGBUS."""
    path, fd, right = _open(chance, places)
    with mmap.mmap(fd, 0, prot=mmap.PROT_READ) as pages:
        for _ in range(4):
            offset = chance.randrange(len(right))
            _compare(path, offset, pages[offset : offset + 200_000], right[offset : offset + 200_000])
    os.close(fd)


def write(chance: random.Random, places: Places) -> None:
    """A new file, and then a change in it. The other mount reads it after each fsync."""
    right, path = bytearray(), places.other / "written" / "file"
    with open(places.mount / "written" / "file", "xb") as file:
        for _ in range(2):
            offset, data = chance.randint(0, len(right)), chance.randbytes(some_size(chance))
            right[offset : offset + len(data)] = data
            file.seek(offset)
            file.write(data)
            file.flush()
            os.fsync(file.fileno())
            _compare(path, 0, path.read_bytes(), bytes(right))
    path.unlink()


PROGRAMS: Final[dict[str, Callable[[random.Random, Places], None]]] = {
    step.__name__: step for step in (read, read_directly, map_pages, write)
}


def main(name: str, seed: str, *places: str) -> None:
    chance = random.Random(f"{seed} {name}")
    while not select.select([sys.stdin], [], [], _PAUSE_S)[0]:
        PROGRAMS[name](chance, Places(*map(Path, places)))
        print(flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
