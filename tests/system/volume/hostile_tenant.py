"""A tenant that does its worst with plain system calls: `python hostile_tenant.py DIRECTORY SECONDS`.

Each attack builds something until the file system refuses it or its time is over, uses it, and removes it. The program prints a
line of JSON for each attack: its name, its number of calls, the errors that it met, and its seconds.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import itertools
import json
import os
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator

from keelfs.core.lock.locks import HELD_MAX
from keelfs.core.model import DEPTH_MAX, EXTENTS_MAX, XATTRS_MAX
from tests.kit.syscalls import copy_file_range

DIRECTORY = os.O_RDONLY | os.O_DIRECTORY


class Attack:
    """Counts calls and errors, and ends each of up to four phases after its share of the time."""

    def __init__(self, seconds: float) -> None:
        self.phase_s = seconds / 4
        self.calls = 0
        self.errors: Counter[str] = Counter()

    def repeat(self, step: Callable[[int], object], max_calls: int = sys.maxsize, *, min_calls: int = 1) -> int:
        """Call `step` with 0, 1, ... and return the number of successful calls.

        Stop at the first error, after `max_calls` calls, or once the phase's time is up and `min_calls` calls have been made.
        """
        until_s, count = time.monotonic() + self.phase_s, 0
        try:
            while count < max_calls and (count < min_calls or time.monotonic() < until_s):
                step(count)
                count += 1
        except OSError as error:
            self.errors[errno.errorcode[error.errno]] += 1
        self.calls += count
        return count


@contextlib.contextmanager
def opened(name: str, flags: int = os.O_RDWR | os.O_CREAT, **options: int) -> Iterator[int]:
    fd = os.open(name, flags, **options)
    try:
        yield fd
    finally:
        os.close(fd)


def grow(name: str, number: int) -> None:
    with opened(name) as fd:
        os.pwrite(fd, b"x", number << 12)
        os.fsync(fd)


def links_in_a_deep_tree(attack: Attack) -> None:
    def level(number: int) -> None:  # the tree grows at its top, so every step is cheap
        os.mkdir(f"{number + 1}")
        os.link("f", f"{number + 1}/f")
        os.rename(f"{number}", f"{number + 1}/d")

    grow("f", 0)
    os.mkdir("0")
    attack.repeat(level, min_calls=DEPTH_MAX + 1)
    attack.repeat(lambda number: grow("f", number))


def work_at_the_bottom(attack: Attack) -> None:
    attack.repeat(lambda number: (os.mkdir(f"{number:x>255}"), os.chdir(f"{number:x>255}")), min_calls=DEPTH_MAX + 1)
    os.chdir("..")
    attack.repeat(lambda number: os.symlink("x", f"{number}"))
    attack.repeat(lambda number: grow("f", number))


def links_in_many_directories(attack: Attack) -> None:
    grow("f", 0)
    attack.repeat(lambda number: (os.mkdir(f"{number}"), os.link("f", f"{number}/f")))
    attack.repeat(lambda number: grow("f", number))


def extended_attributes(attack: Attack) -> None:
    for name, size in (("large", 65536), ("many", 0)):
        grow(name, 0)
        attack.repeat(
            lambda number, name=name, size=size: os.setxattr(name, f"user.{number}", bytes(size)), min_calls=XATTRS_MAX + 1
        )
    attack.repeat(lambda _: [os.listxattr(name) for name in ("large", "many")], 1000)


def tiny_extents(attack: Attack) -> None:
    per_chunk = EXTENTS_MAX + 1  # this need not be refused, because the mount compacts a full chunk
    with opened("f") as fd, opened("copy") as copy:
        attack.repeat(
            lambda number: os.pwrite(fd, b"x", (number // per_chunk << 26) + number % per_chunk * 2), min_calls=per_chunk
        )
        attack.repeat(lambda _: os.fsync(fd), 1)
        attack.repeat(lambda _: (copy_file_range(fd, copy, 1 << 30, 0, 0), os.ftruncate(copy, 0)))


def many_chunks(attack: Attack) -> None:
    with opened("f") as fd:
        attack.repeat(lambda number: os.pwrite(fd, b"x", number << 26))
        attack.repeat(lambda _: os.fsync(fd), 1)
        attack.repeat(lambda _: os.ftruncate(fd, 0), 1)


def long_symbolic_links(attack: Attack) -> None:
    attack.repeat(lambda number: os.symlink(os.urandom(2047).hex(), f"{number:x>255}"))
    attack.repeat(lambda _: os.listdir("."))


def locks(attack: Attack) -> None:
    with opened("f") as fd:
        attack.repeat(lambda number: fcntl.lockf(fd, fcntl.LOCK_EX, 1, 2 * number), min_calls=HELD_MAX + 1)


def rotating_checkpoints(attack: Attack) -> None:
    def rotate(_: int) -> None:
        with opened("checkpoint") as fd:
            os.posix_fallocate(fd, 0, 256 << 20)
        os.unlink("checkpoint")

    attack.repeat(rotate)


ATTACKS = (
    links_in_a_deep_tree,
    work_at_the_bottom,
    links_in_many_directories,
    extended_attributes,
    tiny_extents,
    many_chunks,
    long_symbolic_links,
    locks,
    rotating_checkpoints,
)


def main(top: str, seconds: float) -> None:
    until_s = time.monotonic() + seconds
    for number in itertools.count():
        if number >= len(ATTACKS) and time.monotonic() > until_s:
            return
        run, attack = ATTACKS[number % len(ATTACKS)], Attack(seconds / len(ATTACKS))
        began_s = time.monotonic()
        os.mkdir(folder := f"{top}/{number}")
        os.chdir(folder)
        run(attack)
        os.chdir(top)
        # The leader slows this tenant down, so removing the deepest trees takes a quarter of an hour each on a busy machine.
        with contextlib.suppress(subprocess.TimeoutExpired):
            subprocess.run(["rm", "-rf", folder], check=True, timeout=2 * seconds)
        report = {"attack": run.__name__, "calls": attack.calls, "errors": attack.errors}
        print(json.dumps(report | {"seconds": round(time.monotonic() - began_s)}), flush=True)


if __name__ == "__main__":
    main(sys.argv[1], float(sys.argv[2]))
