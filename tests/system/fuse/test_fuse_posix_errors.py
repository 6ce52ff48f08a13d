"""The errnos of system calls, and their effects on the tree, compared between a mount and a local file system.

Every call is made with every shape of path, as root, the owner, a group member and another user. POSIX lists a call's errors
but leaves their precedence open. Programs rely on that of Linux, so the local file system is the reference. Where POSIX
requires one errno, the tables state it too.
"""

from __future__ import annotations

import errno
import os
import shutil
import stat
import subprocess
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.system.fuse.posix_cases import (
    MEMBER,
    OTHER,
    OWNER,
    ROOT,
    Actor,
    Case,
    Entry,
    Outcome,
    differences,
    observe,
    outcome_of,
)

pytestmark = pytest.mark.full

ACTORS = (ROOT, OWNER, MEMBER, OTHER)
NAME = "n" * 255


def open_and_close(path: str, flags: int) -> str:
    """Open and close a path. The descriptor's flags are not checked, because the kernel manages them."""
    os.close(os.open(path, flags | os.O_NONBLOCK, 0o640))
    return "opened"


def with_descriptor(path: str, flags: int, call: Callable[[int], object]) -> object:
    fd = os.open(path, flags | os.O_NONBLOCK)
    try:
        return call(fd)
    finally:
        os.close(fd)


NOW = (1_700_000_000_000_000_001, 1_700_000_000_000_000_002)

#: Calls whose path must exist.
EXISTING: dict[str, Callable[[str], object]] = {
    "open for reading": lambda p: open_and_close(p, os.O_RDONLY),
    "open for writing": lambda p: open_and_close(p, os.O_WRONLY),
    "open and truncate": lambda p: open_and_close(p, os.O_RDWR | os.O_TRUNC),
    "open to append": lambda p: open_and_close(p, os.O_WRONLY | os.O_APPEND),
    "open a directory": lambda p: open_and_close(p, os.O_RDONLY | os.O_DIRECTORY),
    "open without following": lambda p: open_and_close(p, os.O_RDONLY | os.O_NOFOLLOW),
    "open as a place": lambda p: open_and_close(p, os.O_PATH),
    "list": lambda p: sorted(os.listdir(p)),
    "chdir": os.chdir,
    "stat": lambda p: stat.filemode(os.stat(p).st_mode),
    "lstat": lambda p: stat.filemode(os.lstat(p).st_mode),
    "readlink": os.readlink,
    "access for existence": lambda p: os.access(p, os.F_OK),
    "unlink": os.unlink,
    "rmdir": os.rmdir,
    "chmod": lambda p: os.chmod(p, 0o6711),
    "chown to the same": lambda p: os.chown(p, -1, -1),
    "chown to another user": lambda p: os.chown(p, OTHER.uid, -1),
    "chown to the owner": lambda p: os.chown(p, OWNER.uid, OWNER.gid),
    "chown to a group of the member": lambda p: os.chown(p, -1, 3003),
    "lchown to another group": lambda p: os.lchown(p, -1, OTHER.gid),
    "truncate": lambda p: os.truncate(p, 2),
    "truncate to more": lambda p: os.truncate(p, 5000),
    "ftruncate": lambda p: with_descriptor(p, os.O_WRONLY, lambda fd: os.ftruncate(fd, 1)),
    "ftruncate a descriptor for reading": lambda p: with_descriptor(p, os.O_RDONLY, lambda fd: os.ftruncate(fd, 1)),
    "write": lambda p: (
        with_descriptor(p, os.O_WRONLY, lambda fd: os.pwrite(fd, b"x", 1)) if stat.S_ISREG(os.stat(p).st_mode) else 0
    ),
    "futimens": lambda p: with_descriptor(p, os.O_RDONLY, lambda fd: os.utime(fd, ns=NOW)),
    "fchmod": lambda p: with_descriptor(p, os.O_RDONLY, lambda fd: os.fchmod(fd, 0o2755)),
    "fchown": lambda p: with_descriptor(p, os.O_RDONLY, lambda fd: os.fchown(fd, -1, 3001)),
    "utimensat with times": lambda p: os.utime(p, ns=NOW),
    "utimensat with now": os.utime,
    "utimensat of a link": lambda p: os.utime(p, ns=NOW, follow_symlinks=False),
    "link it": lambda p: os.link(p, "new", follow_symlinks=False),
    "link what it leads to": lambda p: os.link(p, "new", follow_symlinks=True),
    "rename it": lambda p: os.rename(p, "new"),
    "rename it onto a file": lambda p: os.rename(p, "old file"),
    "rename it onto a directory": lambda p: os.rename(p, "old directory"),
    "setxattr": lambda p: os.setxattr(p, "user.x", b"value"),
    "getxattr": lambda p: os.getxattr(p, "user.absent"),
    "listxattr": lambda p: os.listxattr(p),
    "removexattr": lambda p: os.removexattr(p, "user.absent"),
    "statvfs": lambda p: os.statvfs(p).f_namemax,
    "list all below": lambda p: sorted(sorted(names + folders) for _, folders, names in os.walk(p)),
}
#: Calls that create their path.
CREATING: dict[str, Callable[[str], object]] = {
    "create": lambda p: open_and_close(p, os.O_CREAT | os.O_WRONLY),
    "create and truncate": lambda p: open_and_close(p, os.O_CREAT | os.O_RDWR | os.O_TRUNC),
    "create for reading": lambda p: open_and_close(p, os.O_CREAT | os.O_RDONLY),
    "create exclusively": lambda p: open_and_close(p, os.O_CREAT | os.O_EXCL | os.O_WRONLY),
    "create without following": lambda p: open_and_close(p, os.O_CREAT | os.O_NOFOLLOW | os.O_WRONLY),
    "create a directory by open": lambda p: open_and_close(p, os.O_CREAT | os.O_DIRECTORY | os.O_RDONLY),
    "mkdir": lambda p: os.mkdir(p, 0o2777),
    "mkfifo": lambda p: os.mkfifo(p, 0o666),
    "mknod of a file": lambda p: os.mknod(p, stat.S_IFREG | 0o4755),
    "mknod of a socket": lambda p: os.mknod(p, stat.S_IFSOCK | 0o600),
    "mknod of a device": lambda p: os.mknod(p, stat.S_IFCHR | 0o600, os.makedev(1, 3)),
    "symlink": lambda p: os.symlink("target", p),
    "symlink to nothing": lambda p: os.symlink("", p),
    "symlink to too much": lambda p: os.symlink("t" * 4096, p),
    "link": lambda p: os.link("old file", p),
    "link of nothing": lambda p: os.link("nowhere", p),
    "link of a directory": lambda p: os.link("old directory", p),
    "rename of a file": lambda p: os.rename("old file", p),
    "rename of a directory": lambda p: os.rename("old directory", p),
    "rename of a link": lambda p: os.rename("old link", p),
    "rename of nothing": lambda p: os.rename("nowhere", p),
}
ACCESS: dict[str, Callable[[str], object]] = {
    f"access {bits}{' by effective ids' if effective else ''}": lambda p, b=bits, e=effective: os.access(p, b, effective_ids=e)
    for bits in range(1, 8)
    for effective in (False, True)
}
CALLS = {**EXISTING, **CREATING, **ACCESS}
#: Calls that change nothing, whatever their result.
NON_MODIFYING = frozenset(ACCESS) | {
    *(
        "open for reading",
        "open for writing",
        "open to append",
        "open a directory",
        "open without following",
        "open as a place",
    ),
    *("list", "chdir", "stat", "lstat", "readlink", "access for existence", "getxattr", "listxattr", "removexattr"),
    *("statvfs", "list all below", "ftruncate a descriptor for reading", "symlink to nothing", "symlink to too much"),
    *("link of nothing", "rename of nothing"),
}

#: The entries that calls with two paths use as their other path.
EXTRA_ENTRIES = (Entry("old file"), Entry("old directory", "d", 0o755), Entry("old link", "l", text="old file"))


class Shape(NamedTuple):
    """A path, and the tree in which it is resolved.

    `required_errno` is the errno that POSIX and path_resolution(7) require for every caller and call, or 0.
    """

    path: str
    tree: tuple[Entry, ...] = ()
    required_errno: int = 0
    actors: tuple[Actor, ...] = (OTHER,)


#: These calls check another argument before they resolve the path.
FAIL_BEFORE_LOOKUP = (
    "symlink to nothing",
    "symlink to too much",
    "link of nothing",
    "rename of nothing",
    "create a directory by open",
)

FILE = (Entry("f"),)
FOLDER = (Entry("d", "d", 0o755),)
FULL = (Entry("d", "d", 0o755), Entry("d/f"))

PATHS: dict[str, Shape] = {
    "nothing": Shape("new"),
    "empty": Shape("", required_errno=errno.ENOENT),
    "below nothing": Shape("no/x", required_errno=errno.ENOENT),
    "below a file": Shape("f/x", FILE, errno.ENOTDIR),
    "below a FIFO": Shape("p/x", (Entry("p", "p"),), errno.ENOTDIR),
    "below a dangling link": Shape("l/x", (Entry("l", "l", text="no"),), errno.ENOENT),
    "below a link to a file": Shape("l/x", (*FILE, Entry("l", "l", text="f")), errno.ENOTDIR),
    "a link to itself": Shape("l", (Entry("l", "l", text="l"),)),
    "below a link to itself": Shape("l/x", (Entry("l", "l", text="l"),), errno.ELOOP),
    "below links to each other": Shape("l/x", (Entry("l", "l", text="m"), Entry("m", "l", text="l")), errno.ELOOP),
    "a name of 255 bytes": Shape(NAME, (Entry(NAME),)),
    "a new name of 255 bytes": Shape(NAME),
    "a name of 256 bytes": Shape(f"{NAME}n", required_errno=errno.ENAMETOOLONG),
    "below a name of 256 bytes": Shape(f"{NAME}n/x", required_errno=errno.ENAMETOOLONG),
    "a name of 256 bytes below nothing": Shape(f"no/{NAME}n", required_errno=errno.ENOENT),
    "a path of 4095 bytes": Shape("./" * 2047 + "f", FILE),
    "a new path of 4095 bytes": Shape("./" * 2046 + "new"),
    "a path of 4096 bytes": Shape("./" * 2047 + "ff", FILE, errno.ENAMETOOLONG),
    "a file": Shape("f", FILE, actors=(OWNER, OTHER)),
    "a file and a slash": Shape("f/", FILE),
    "a file and a dot": Shape("f/.", FILE, errno.ENOTDIR),
    "nothing and a slash": Shape("new/"),
    "an empty directory": Shape("d", FOLDER, actors=(OWNER, OTHER)),
    "a directory and a slash": Shape("d/", FOLDER),
    "a directory and a dot": Shape("d/.", FOLDER),
    "a directory and two dots": Shape("d/..", FOLDER),
    "a full directory": Shape("d", FULL, actors=(OWNER, OTHER)),
    "a dot": Shape("."),
    "two dots": Shape("d/../d", FOLDER),
    "a link to a file": Shape("l", (*FILE, Entry("l", "l", text="f")), actors=(OWNER, OTHER)),
    "a link to a directory": Shape("l", (*FOLDER, Entry("l", "l", text="d"))),
    "a link to a directory and a slash": Shape("l/", (*FOLDER, Entry("l", "l", text="d"))),
    "a link to a full directory and a slash": Shape("l/", (*FULL, Entry("l", "l", text="d"))),
    "a link to a file and a slash": Shape("l/", (*FILE, Entry("l", "l", text="f"))),
    "a dangling link": Shape("l", (Entry("l", "l", text="new"),)),
    "a dangling link and a slash": Shape("l/", (Entry("l", "l", text="new"),)),
    "a FIFO": Shape("p", (Entry("p", "p"),), actors=(OWNER, OTHER)),
    "a socket": Shape("s", (Entry("s", "s"),), actors=(OWNER, OTHER)),
    "one of several names": Shape("f", (Entry("f"), Entry("g"))),
}


#: The calls whose results depend on a mode or an owner.
FILE_RIGHTS = [*(name for name in EXISTING if name not in ("rmdir", "chdir", "readlink", "statvfs")), *ACCESS]
FOLDER_RIGHTS = ("list", "chdir", "stat", "rmdir", "rename it", "access 7", "setxattr", "list all below")
ENTRY_RIGHTS = ("stat", "unlink", "rename it", "chmod", "open for reading", "create", "link it", "rename of a file")
NEW_RIGHTS = ("stat", "create", "mkdir", "mknod of a socket", "symlink", "link", "rename of a file", "rename of a directory")
STICKY_FILE = ("unlink", "rename it", "rename of a file", "link it", "create", "open and truncate")
STICKY_FOLDER = ("rmdir", "rename it", "rename of a directory")
FILE_MODES = (0o000, 0o400, 0o200, 0o100, 0o070, 0o007, 0o666, 0o6755, 0o6644, 0o6777)
FOLDER_MODES = (0o000, 0o700, 0o300, 0o500, 0o600, 0o050, 0o005, 0o003, 0o777, 0o2777)


def _permissions() -> Iterator[tuple[str, Shape, Sequence[str]]]:
    """Yield a name, a shape and the calls to make, for each mode of a file and of a directory."""
    for mode in FILE_MODES:
        yield f"a file of mode {mode:o}", Shape("f", (Entry("f", mode=mode),), actors=ACTORS), FILE_RIGHTS
    for mode in FOLDER_MODES:
        folder = Entry("d", "d", mode)
        holding = (folder, Entry("d/f", mode=0o666))
        yield f"a directory of mode {mode:o}", Shape("d", holding, actors=ACTORS), FOLDER_RIGHTS
        yield f"in a directory of mode {mode:o}", Shape("d/f", holding, actors=ACTORS), ENTRY_RIGHTS
        yield f"a new name in a directory of mode {mode:o}", Shape("d/x", (folder,), actors=ACTORS), NEW_RIGHTS


def _sticky(mode: int) -> Iterator[tuple[str, Shape, Sequence[str]]]:
    """Yield a name, a shape and the calls to make, for each owner of a sticky directory and of an entry in it."""
    for owner in (OWNER, MEMBER, ROOT):
        folder = Entry("d", "d", mode, owner, OWNER.gid)
        for victim in (OWNER, MEMBER, ROOT):
            name = f"in {owner.name}'s directory of mode {mode:o}, {victim.name}'s"
            yield f"{name} file", Shape("d/f", (folder, Entry("d/f", "f", 0o666, victim)), actors=ACTORS), STICKY_FILE
            yield (
                f"{name} directory",
                Shape("d/e", (folder, Entry("d/e", "d", 0o777, victim)), actors=ACTORS),
                STICKY_FOLDER,
            )


def cases_of(calls: Iterable[str], label: str, shape: Shape) -> Iterator[Case]:
    """Yield the cases for `calls` on one shape of path, for each of its actors.

    Calls that change nothing, because they only read or must fail, share one case. Every other call gets its own.
    """
    bound_calls: dict[str, Callable[[], object]] = {name: partial(CALLS[name], shape.path) for name in calls}
    harmless = {name: call for name, call in bound_calls.items() if name in NON_MODIFYING or shape.required_errno}
    for actor in shape.actors:
        if harmless:
            yield Case(label, actor, (*(EXTRA_ENTRIES if shape.required_errno else ()), *shape.tree), harmless)
        for name in bound_calls.keys() - harmless.keys():
            if name == "chown to the same" and actor not in (ROOT, OWNER):
                continue  # POSIX allows a no-op, which it is here because FUSE cannot distinguish it from a write
            extra = EXTRA_ENTRIES if " of " in name or "onto" in name or name == "link" else ()
            yield Case(label, actor, (*extra, *shape.tree), {name: bound_calls[name]})


def compare_outcomes(here: Path, home: Path, cases: list[Case], through: tuple[Path, Path] | None = None) -> list[Outcome]:
    """Run the cases on the mount and locally, assert that the outcomes are equal, and return them."""
    new = ("new", "d/x", "d/new", NAME)
    home.chmod(0o755)
    aliases = through or (None, None)
    ours = observe(here / "cases", cases, new=new, through=aliases[0])
    local = observe(home / "cases", cases, new=new, through=aliases[1])
    mismatches = differences(cases, ours, local)
    assert not mismatches, f"{len(mismatches)} differences in {len(cases)} cases:\n" + "\n".join(mismatches[:60])
    return ours


def result_for_errno(call: str, number: int) -> str:
    """Return a call's result when it meets the errno `number`. os.access and os.walk do not raise."""
    return "False" if call.startswith("access") else "[]" if call == "list all below" else errno.errorcode[number]


def test_every_call_on_every_shape_of_path_matches_a_local_file_system(here: Path, home: Path) -> None:
    cases = [case for label, shape in PATHS.items() for case in cases_of((*EXISTING, *CREATING), label, shape)]
    outcomes = compare_outcomes(here, home, cases)
    for case, outcome in zip(cases, outcomes, strict=True):
        required_errno = PATHS[case.name].required_errno
        for call, result in outcome.results.items():
            if required_errno and call not in FAIL_BEFORE_LOOKUP:
                assert result == result_for_errno(call, required_errno), f"{call}: {case.name}"


@pytest.mark.parametrize("part", range(4))
def test_permission_bits_are_enforced_as_on_a_local_file_system(here: Path, home: Path, part: int) -> None:
    shapes = list(_permissions())[part::4]
    compare_outcomes(here, home, [case for label, shape, calls in shapes for case in cases_of(calls, label, shape)])


@pytest.mark.parametrize("mode", [0o1777, 0o3777], ids=oct)
def test_sticky_directories_protect_the_entries_of_other_users(here: Path, home: Path, mode: int) -> None:
    shaped_cases = [(case, shape) for label, shape, calls in _sticky(mode) for case in cases_of(calls, label, shape)]
    outcomes = compare_outcomes(here, home, [case for case, _ in shaped_cases])
    for (case, shape), outcome in zip(shaped_cases, outcomes, strict=True):
        folder, victim = shape.tree
        allowed = case.who.uid in (0, folder.owner.uid, victim.owner.uid)
        for call, result in outcome.results.items():
            if call in ("unlink", "rmdir", "rename of a file"):
                assert result == ("None" if allowed else "EPERM"), f"{call}: {case.name} as {case.who.name}"


def test_nothing_changes_through_a_read_only_mount(here: Path, home: Path) -> None:
    """EROFS comes after errors of path resolution and before permission errors, except where the target exists already."""
    tree = (
        *EXTRA_ENTRIES,
        Entry("f", mode=0o6777),
        Entry("d", "d", 0o777),
        Entry("d/f"),
        Entry("l", "l", text="f"),
        Entry("p", "p"),
    )
    paths = ("f", "d", "l", "p", "new", "d/f", "d/x", "no/x", "f/x", "f/", "new/", ".", "d/..")
    calls = (*EXISTING, *CREATING, *ACCESS)
    cases = [
        Case(f"read-only {path}", actor, tree, {name: partial(CALLS[name], path) for name in calls})
        for path in paths
        for actor in (ROOT, OTHER)
    ]
    with read_only(here / "cases", here / "ro"), read_only(home / "cases", home / "ro"):
        outcomes = compare_outcomes(here, home, cases, (here / "ro", home / "ro"))
    root_results = {case.name: outcome.results for case, outcome in zip(cases, outcomes, strict=True) if case.who is ROOT}
    changes = ("unlink", "chmod", "chown to another user", "truncate", "utimensat with now", "rename it", "open for writing")
    assert {call: root_results["read-only f"][call] for call in changes} == dict.fromkeys(changes, "EROFS")
    assert {root_results["read-only new"][call] for call in ("create", "mkdir", "mkfifo", "symlink", "link")} == {"EROFS"}


@contextmanager
def read_only(folder: Path, mountpoint: Path) -> Iterator[None]:
    """Create `folder`, and bind-mount it read-only at `mountpoint`."""
    folder.mkdir()
    folder.chmod(0o755)
    mountpoint.mkdir()
    subprocess.run(["mount", "--bind", folder, mountpoint], check=True)
    try:
        subprocess.run(["mount", "-o", "remount,bind,ro", mountpoint], check=True)
        yield
    finally:
        subprocess.run(["umount", "-l", mountpoint], check=True)


def test_a_running_program_cannot_be_written_to(here: Path, home: Path) -> None:
    """Nor can a file that is open for writing be executed. Both fail with ETXTBSY, as on the local file system."""

    def outcomes_in(folder: Path) -> dict[str, str]:
        program = folder / "program"
        shutil.copy(shutil.which("sleep") or "", program)
        with subprocess.Popen([program, "600"]) as running:
            while_it_runs = {
                name: outcome_of(partial(CALLS[name], str(program)))
                for name in (
                    "open for writing",
                    "open and truncate",
                    "truncate",
                    "open for reading",
                    "chmod",
                    "utimensat with now",
                )
            }
            running.kill()
        program.chmod(0o755)
        with open(program, "r+b"):
            while_written = outcome_of(lambda: subprocess.run([program, "0"]).returncode)
        after = outcome_of(lambda: subprocess.run([program, "0"]).returncode)
        return {**while_it_runs, "run while open for writing": while_written, "run": after}

    ours, local = outcomes_in(here), outcomes_in(home)
    assert ours == local
    assert ours["open for writing"] == ours["truncate"] == ours["run while open for writing"] == "ETXTBSY"
    assert ours["run"] == "0"


def test_rename_and_link_across_file_systems_fail_with_exdev(here: Path, home: Path) -> None:
    """This holds in both directions."""
    (here / "ours").touch()
    (home / "local").touch()
    for call in (os.rename, os.link):
        assert outcome_of(partial(call, here / "ours", home / "new")) == "EXDEV"
        assert outcome_of(partial(call, home / "local", here / "new")) == "EXDEV"
