"""A program that uses file data at a moderate pace, and exits with an error if a call fails or a byte is wrong.

    python -m tests.system.volume.data_load PROGRAM SEED ORIGINALS MOUNT OTHER_MOUNT

MOUNT/data has copies of the files in the local directory ORIGINALS. The program prints a line after each step, and exits when
its standard input is closed.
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


def random_size(rng: random.Random) -> int:
    """Return a random file size, so that files are inline, in a pack, or in several blocks."""
    return rng.randint(1, rng.choice((4000, 100_000, 1 << 20, 3 << 20, 3 << 20)))


def _compare(path: Path, offset: int, actual: bytes, expected: bytes) -> None:
    if actual != expected:
        pairs = enumerate(zip(actual, expected, strict=False))
        first_wrong = next((index for index, (left, right) in pairs if left != right), None)
        sys.exit(f"{path} at {offset}: {len(actual)} bytes for {len(expected)}; the first wrong one is at {first_wrong}")


def _open(rng: random.Random, places: Places, flags: int = 0) -> tuple[Path, int, bytes]:
    """Open a random file and drop its cached pages. Return its path, its descriptor and its expected contents."""
    original = rng.choice(sorted(places.originals.iterdir()))
    path = places.mount / "data" / original.name
    fd = os.open(path, os.O_RDONLY | flags)
    os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
    return path, fd, original.read_bytes()


def read(rng: random.Random, places: Places) -> None:
    path, fd, expected = _open(rng, places)
    length = rng.choice((30_000, 128 << 10, 1 << 20))
    for offset in range(0, len(expected) + 1, length):
        _compare(path, offset, os.read(fd, length), expected[offset : offset + length])
    os.close(fd)


def read_directly(rng: random.Random, places: Places) -> None:
    """Read with O_DIRECT. Unlike a buffered read, the kernel does not retry such a read if it fails."""
    path, fd, expected = _open(rng, places, os.O_DIRECT)
    for _ in range(4):
        offset = rng.randrange(0, len(expected), _PAGE)
        with mmap.mmap(-1, _PAGE * rng.choice((1, 17, 300))) as buffer:
            _compare(path, offset, buffer[: os.preadv(fd, [buffer], offset)], expected[offset : offset + len(buffer)])
    os.close(fd)


def map_pages(rng: random.Random, places: Places) -> None:
    """Read through a mapping, where an I/O error causes SIGBUS."""
    path, fd, expected = _open(rng, places)
    with mmap.mmap(fd, 0, prot=mmap.PROT_READ) as pages:
        for _ in range(4):
            offset = rng.randrange(len(expected))
            _compare(path, offset, pages[offset : offset + 200_000], expected[offset : offset + 200_000])
    os.close(fd)


def write(rng: random.Random, places: Places) -> None:
    """Write a new file and then modify it. After each fsync, verify it through the other mount."""
    expected, path = bytearray(), places.other / "written" / "file"
    with open(places.mount / "written" / "file", "xb") as file:
        for _ in range(2):
            offset, data = rng.randint(0, len(expected)), rng.randbytes(random_size(rng))
            expected[offset : offset + len(data)] = data
            file.seek(offset)
            file.write(data)
            file.flush()
            os.fsync(file.fileno())
            _compare(path, 0, path.read_bytes(), bytes(expected))
    path.unlink()


PROGRAMS: Final[dict[str, Callable[[random.Random, Places], None]]] = {
    step.__name__: step for step in (read, read_directly, map_pages, write)
}


def main(name: str, seed: str, *places: str) -> None:
    rng = random.Random(f"{seed} {name}")
    while not select.select([sys.stdin], [], [], _PAUSE_S)[0]:
        PROGRAMS[name](rng, Places(*map(Path, places)))
        print(flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
