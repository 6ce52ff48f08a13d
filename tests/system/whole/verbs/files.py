"""The file operations of programs, as root and as a plain user."""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import os
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from tests.kit import acl_text, syscalls
from tests.kit.real import bursts, listings
from tests.kit.waiting import wait_for
from tests.system.whole.model import AREAS, OpenFile, Place, area_of
from tests.system.whole.plan import Kind, verb
from tests.system.whole.step import NAMES, ROOT, SIZES, USER, Skip, Step
from tests.system.whole.tree import SET_TIMES_END_NS, difference
from tests.system.whole.world import HELD, MOUNTS, World

_MODES: Final = (0o777, 0o777, 0o755, 0o666, 0o644, 0o600, 0o070)
_XATTRS: Final = ("user.one", "user.two", "trusted.three")
_OPEN_FILES_MAX: Final = 4  # on each mount
_TRASHED_MAX: Final = 4
_PUNCH_HOLE: Final = 3  # with FALLOC_FL_KEEP_SIZE
_LIBC: Final = ctypes.CDLL(None, use_errno=True)


@contextlib.contextmanager
def opened(path: Path, flags: int) -> Iterator[int]:
    fd = os.open(path, flags | os.O_NOFOLLOW, 0o666)
    try:
        yield fd
    finally:
        os.close(fd)


def write(path: Path, data: bytes, offset: int = 0, flags: int = 0) -> int:
    with opened(path, os.O_WRONLY | flags) as fd:
        return os.pwrite(fd, data, offset)


def replace(path: Path, data: bytes) -> int:
    return write(path, data, 0, os.O_CREAT | os.O_TRUNC)


def utime(path: Path, time_ns: int) -> None:
    os.utime(path, ns=(time_ns, time_ns), follow_symlinks=False)


def unpack(path: Path, data: bytes, time_ns: int) -> None:
    """Write a file and set its times, as tar does."""
    with opened(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC) as fd:
        os.write(fd, data)
        os.utime(fd, ns=(time_ns, time_ns))


def _time(step: Step) -> int:
    return step.rng.randrange(SET_TIMES_END_NS)


def _offset(step: Step, file: Place) -> int:
    """Pick an offset, usually inside the file. A write beyond its end leaves a hole."""
    return step.rng.randint(0, min((step.model.top / file).stat().st_size * 5 // 4 + 100, SIZES[-1]))


def populate(step: Step) -> None:
    """Create a directory in each area, with files of all sizes. This is the first step of each run."""
    for area in AREAS:
        step.call(os.mkdir, area / "start", user=USER)
        for name, size in zip(NAMES, SIZES, strict=False):
            step.call(unpack, area / "start" / name, step.data(size), _time(step), user=USER)


# -- data ----------------------------------------------------------------------------------------------------------------------


@verb(Kind.FILES, weight=30)
def create(step: Step) -> None:
    step.call(replace, step.name(), step.data())


@verb(Kind.FILES, weight=2)
def create_many(step: Step) -> None:
    """Create enough files to get a lease. With the larger counts, the files are stored in packs."""
    directory, size_max = step.parent(), step.pick(SIZES[1:3])
    for number in range(step.pick([8, 8, 30, 80])):
        step.call(unpack, directory / f"many{number}", step.data(step.rng.randint(1, size_max)), _time(step), user=ROOT)


@verb(Kind.FILES, weight=10)
def rewrite(step: Step) -> None:
    step.call(replace, step.file(), step.data())


@verb(Kind.FILES, weight=20)
def overwrite(step: Step) -> None:
    step.call(write, file := step.file(), step.data(), _offset(step, file), step.pick([0, 0, os.O_SYNC]))


@verb(Kind.FILES, weight=15)
def append(step: Step) -> None:
    step.call(write, step.file(), step.data(), 0, os.O_APPEND)


@verb(Kind.FILES, weight=8)
def write_after_setfl(step: Step) -> None:
    """Set or clear O_APPEND after the open, and write at the file position."""

    def call(path: Path, flags: int, data: bytes, offset: int) -> int:
        with opened(path, os.O_RDWR | flags) as fd:
            fcntl.fcntl(fd, fcntl.F_SETFL, flags ^ os.O_APPEND)
            os.lseek(fd, offset, os.SEEK_SET)
            os.write(fd, data)
            return os.lseek(fd, 0, os.SEEK_CUR)

    step.call(call, file := step.file(), step.pick([0, os.O_APPEND]), step.data(), _offset(step, file))


@verb(Kind.FILES, weight=10)
def truncate(step: Step) -> None:
    step.call(os.truncate, step.file(), step.size())


@verb(Kind.FILES, weight=6)
def allocate_or_punch(step: Step) -> None:
    def fallocate(path: Path, mode: int, offset: int, size: int) -> None:
        with opened(path, os.O_WRONLY) as fd:
            if _LIBC.fallocate(fd, mode, ctypes.c_long(offset), ctypes.c_long(size)):
                raise OSError(ctypes.get_errno(), "fallocate")
            os.utime(fd)  # file systems differ in whether a call that changes no byte sets the time

    step.call(fallocate, file := step.file(), step.pick([0, _PUNCH_HOLE, _PUNCH_HOLE]), _offset(step, file), step.size())


@verb(Kind.FILES, weight=10)
def copy_range(step: Step) -> None:
    def copy_file_range(source: Path, start: int, target: Path, offset: int, size: int) -> int:
        copied = 0
        with opened(source, os.O_RDONLY) as old, opened(target, os.O_WRONLY | os.O_CREAT) as new:
            while copied < size and (
                count := syscalls.copy_file_range(old, new, size - copied, start + copied, offset + copied)
            ):
                copied += count
        return copied

    source = step.file()
    if step.pick([True, False]):  # as cp does
        step.call(copy_file_range, source, 0, step.new_name(source), 0, SIZES[-1])
    else:
        target = step.file(source)
        step.call(copy_file_range, source, _offset(step, source), target, _offset(step, target), step.size())


@verb(Kind.FILES, weight=25)
def read(step: Step) -> None:
    step.call(Path.read_bytes, step.file())


# -- names ---------------------------------------------------------------------------------------------------------------------


@verb(Kind.FILES, weight=10)
def mkdir(step: Step) -> None:
    step.call(os.mkdir, step.name())


@verb(Kind.FILES, weight=20)
def rename(step: Step) -> None:
    move(step, old := step.entry(), step.name(old))


def move(step: Step, old: Place, new: Place, user: int | None = None) -> None:
    """Rename an entry, and record the move for the model of policies."""
    places, ages = (old, new), step.model.ages
    if step.mount == HELD or step.model.open_on(step.mount):
        # As the reference documents, a stat is needed if another mount has moved a directory that is in use here, or was in use
        # before a takeover.
        for place in places:
            if (step.model.top / place).is_dir():
                os.path.lexists(step.top / place)
    if step.call(os.rename, *places, user=user):
        (notes := ages.note(step.model.top / new)).events.add("a rename")
        if old.parent != new.parent:
            notes.moved = len(ages.eras) - 1


@verb(Kind.FILES, weight=6)
def link(step: Step) -> None:
    step.call(os.link, old := step.file(), step.name(old))


@verb(Kind.FILES, weight=4)
def symlink(step: Step) -> None:
    step.call(os.symlink, "nowhere/" * step.pick([1, 100]) + str(step.number), step.name())


@verb(Kind.FILES, weight=20)
def unlink(step: Step) -> None:
    step.call(os.unlink, step.entry())


@verb(Kind.FILES, weight=4)
def rmdir(step: Step) -> None:
    step.call(os.rmdir, step.directory())


@verb(Kind.FILES, weight=8)
def burst(step: Step) -> None:
    """Make many changes without the model's calls in between, so that the mount sends them as runs.

    They happen in a new directory, which comes with a lease.
    """

    def fill_and_churn(directory: Path, *contents: bytes) -> None:
        bursts.fill(directory, contents[0])
        for data in contents[1:]:
            bursts.churn(directory, data)

    contents = [step.data(step.rng.randint(1, step.pick(SIZES[:3]))) for _ in range(step.pick([2, 2, 5]))]
    step.call(fill_and_churn, step.new_name(), *contents)


@verb(Kind.FILES, weight=2)
def make_tree(step: Step) -> None:
    step.call(bursts.make_tree, step.parent() / f"tree{step.number}", 3)


@verb(Kind.FILES, weight=6)
def copy_over_tree(step: Step) -> None:
    """Replace the files of a tree. This earns the leases of existing directories."""
    top = step.pick(step.model.below(step.areas, lambda entry: entry.name.startswith("tree")))
    step.call(bursts.copy_over, top, step.data(step.rng.randint(1, step.pick(SIZES[:3]))))


@verb(Kind.FILES, weight=2)
def edit_while_listing(step: Step) -> None:
    """Replace files while their directory is being listed. Local file systems may repeat a name, so repeats are ignored."""

    def edit(directory: Path) -> list[str]:
        names, listed = listings.fill(directory, 6), set[str]()
        with opened(directory, os.O_RDONLY) as fd:
            for page in listings.steps(lambda: listings.next_names(fd, 128)):
                for name in sorted(set(page) - listed):
                    listings.replace(directory / name)
                listed.update(page)
        return sorted(listed.intersection(names))

    step.call(edit, step.new_name())


@verb(Kind.FILES, weight=2)
def remove_recursively(step: Step) -> None:
    step.call(shutil.rmtree, step.directory(), user=ROOT)


@verb(Kind.FILES, weight=2)
def remove_many(step: Step) -> None:
    for place in step.model.below([step.pick(AREAS)], lambda entry: entry.name.startswith("many")):
        step.call(os.unlink, place, user=ROOT)


@verb(Kind.FILES, weight=2)
def put_into_trash(step: Step) -> None:
    """Remove a file under a unique name, so that it is clear which file a restore brings back."""
    file = step.file()
    if len(step.model.trashed) >= _TRASHED_MAX or (step.model.top / file).stat().st_nlink > 1:
        raise Skip
    place = area_of(file) / f"trashed{step.number}"
    step.call(os.rename, file, place, user=ROOT)
    os.link(step.model.top / place, step.model.trash / place.name)
    step.call(os.unlink, place, user=ROOT)
    step.model.trashed.append(place)


# -- attributes ----------------------------------------------------------------------------------------------------------------


@verb(Kind.FILES, weight=8)
def chmod(step: Step) -> None:
    step.call(os.chmod, step.file_or_directory(), step.pick(_MODES))


@verb(Kind.FILES, weight=4)
def chown(step: Step) -> None:
    step.call(os.lchown, step.entry(), step.pick([ROOT, USER]), step.pick([ROOT, USER, USER + 1]))


@verb(Kind.FILES, weight=6)
def set_time(step: Step) -> None:
    step.call(utime, step.entry(), _time(step))


@verb(Kind.FILES, weight=8)
def set_xattr(step: Step) -> None:
    step.call(os.setxattr, step.file_or_directory(), step.pick(_XATTRS), step.data(step.pick([1, 40, 700])))


@verb(Kind.FILES, weight=6)
def set_acl(step: Step) -> None:
    def setfacl(path: Path, kind: str, text: str) -> None:
        os.setxattr(path, kind, acl_text.to_bytes(text))

    user, group, mask, others = (step.pick(["rwx", "rwx", "r-x", "---"]) for _ in range(4))
    text = f"u::rwx,u:{USER}:{user},g::{group},m::{mask},o::{others}"
    place, kind = step.pick([(step.file_or_directory, acl_text.ACCESS), (step.directory, acl_text.DEFAULT)])
    step.call(setfacl, place(), kind, text)


@verb(Kind.FILES, weight=3)
def remove_xattr(step: Step) -> None:
    place = step.pick(step.model.below(AREAS, lambda entry: bool(os.listxattr(entry, follow_symlinks=False))))
    step.call(os.removexattr, place, step.pick(sorted(os.listxattr(step.model.top / place))))


# -- descriptors that stay open, also when their file is renamed or removed ----------------------------------------------------


def some_open_file(step: Step) -> OpenFile:
    if not step.model.open_on(step.mount):
        keep_open(step)
    file = step.pick(step.model.open_on(step.mount))
    step.log(f"the descriptor that was opened as {file.place}")
    return file


@verb(Kind.FILES, weight=6)
def keep_open(step: Step) -> None:
    hold(step, step.file(), os.O_RDWR | step.pick([0, 0, os.O_APPEND]))


def hold(step: Step, place: Place, flags: int) -> OpenFile:
    """Open a file and keep it open. If the mount has too many open files, close the oldest."""
    step.log(f"{place} with flags {flags:#o}")
    step.world.close_files(step.model.open_on(step.mount)[: 1 - _OPEN_FILES_MAX])
    real, modelled = (os.open(top / place, flags, 0o666) for top in (step.top, step.model.top))
    step.model.open_files.append(file := OpenFile(place, step.mount, real, modelled))
    step.model.follow_open_files()
    return file


@verb(Kind.FILES, weight=10)
def read_open_file(step: Step) -> None:
    compare_open_file(step.world, some_open_file(step))


@verb(Kind.FILES, weight=15)
def write_open_file(step: Step) -> None:
    file, data, offset = some_open_file(step), step.data(), step.size()
    step.log(f"{len(data)} bytes at {offset}")
    file.is_dirty = True
    assert os.pwrite(file.real, data, offset) == os.pwrite(file.modelled, data, offset)


@verb(Kind.ALONE, weight=12)
def write_while_read_elsewhere(step: Step) -> None:
    """Write a file that the other mount has just cached, and check that its open descriptor shows the change."""
    place, [other] = step.file(), set(MOUNTS) - {step.mount}
    with opened(step.world.home / other / place, os.O_RDONLY) as real, opened(step.model.top / place, os.O_RDONLY) as modelled:
        reader = OpenFile(place, other, real, modelled)
        compare_open_file(step.world, reader)
        step.call(write, place, step.data(), _offset(step, place), step.pick([0, os.O_APPEND, os.O_TRUNC]), user=ROOT)
        compare_open_file(step.world, reader)


@verb(Kind.ALONE, weight=6)
def follow_appends(step: Step) -> None:
    """Extend and truncate a file that the other mount reads, through descriptors from before and after the appender."""
    place, [other] = step.file(), set(MOUNTS) - {step.mount}
    with contextlib.ExitStack() as stack:

        def open_both(top: Path, flags: int) -> list[int]:
            return [stack.enter_context(opened(each / place, flags)) for each in (top, step.model.top)]

        readers = [OpenFile(place, other, *open_both(step.world.home / other, os.O_RDONLY))]
        compare_open_file(step.world, readers[0])
        open_both(step.top, os.O_WRONLY | os.O_APPEND)
        readers.append(OpenFile(place, other, *open_both(step.world.home / other, os.O_RDONLY)))
        for change in ((write, place, step.data(), 0, os.O_APPEND), (os.truncate, place, step.size())):
            step.call(*change, user=ROOT)
            for reader in readers:
                compare_open_file(step.world, reader)


def compare_open_file(world: World, file: OpenFile) -> None:
    """Check that an open descriptor shows the same contents as the model.

    The guarantees have one exception: on a mount that has lost the right to cache, a descriptor shows a change late.
    """
    mismatch = _difference_of(file)
    if mismatch and not world.may_cache(file.mount):
        wait_for(lambda: not _difference_of(file), f"the end of this: {mismatch}")
    else:
        assert not mismatch, mismatch


def _difference_of(file: OpenFile) -> str:
    size = os.fstat(file.modelled).st_size
    actual, expected = (os.pread(fd, size + 1, 0) for fd in (file.real, file.modelled))
    subject = f"the descriptor of {file.place} on {file.mount}"
    if actual != expected:
        return f"{subject} {difference(actual, expected)}"
    return "" if os.fstat(file.real).st_size == size else f"{subject} has another size than {size}"
