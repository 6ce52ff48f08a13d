"""Side effects of successful system calls: timestamps, link counts, set-id bits, and the group of new files.

POSIX specifies which of these each call updates, for the file and for its directory. The tables below restate that, and a local
file system must agree. For timestamps, only whether they changed is compared.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.system.fuse.posix_cases import MEMBER, OTHER, OWNER, ROOT, Actor, Case, Entry, differences, observe

pytestmark = pytest.mark.full

NOW = (1_700_000_000_000_000_001, 1_700_000_000_000_000_002)


def write_file(data: bytes, offset: int = 0, flags: int = 0) -> None:
    fd = os.open("d/f", os.O_WRONLY | flags)
    os.pwrite(fd, data, offset)
    os.close(fd)


def open_and_close(path: str, flags: int, mode: int = 0o666) -> None:
    os.close(os.open(path, flags, mode))


def read_metadata() -> None:
    os.stat("d/f")
    os.access("d/f", os.R_OK)
    os.statvfs("d")


def read_contents() -> None:
    with open("d/f", "rb") as file:
        file.read()
    os.listdir("d")
    os.readlink("d/l")


class Marks(NamedTuple):
    """A call in TREE, and the timestamps that it updates: m is mtime, and c is ctime.

    The fields `d`, `f`, `e` and `other` stand for the paths d, d/f, d/e and e.
    """

    call: Callable[[], object]
    d: str = ""
    f: str = ""
    e: str = ""
    other: str = ""


#: d holds the file f, the directory e and the link l; e is another directory, with the file g.
TREE = (
    *(Entry("d", "d", 0o755), Entry("d/f"), Entry("d/e", "d", 0o755), Entry("d/l", "l", text="f")),
    *(Entry("e", "d", 0o755), Entry("e/g"), Entry("e/h", "d", 0o755)),
)
GONE = "gone"
MARKS: dict[str, Marks] = {
    "looking": Marks(read_contents),
    "stat and access": Marks(read_metadata),
    "open of what exists": Marks(lambda: open_and_close("d/f", os.O_RDWR | os.O_CREAT)),
    "open and truncate": Marks(lambda: open_and_close("d/f", os.O_WRONLY | os.O_TRUNC), f="mc"),
    "create": Marks(lambda: open_and_close("d/new", os.O_CREAT | os.O_WRONLY), d="mc"),
    "create that is refused": Marks(lambda: open_and_close("d/f", os.O_CREAT | os.O_EXCL)),
    "mkdir": Marks(lambda: os.mkdir("d/new"), d="mc"),
    "mkfifo": Marks(lambda: os.mkfifo("d/new"), d="mc"),
    "mknod": Marks(lambda: os.mknod("d/new", stat.S_IFSOCK | 0o600), d="mc"),
    "symlink": Marks(lambda: os.symlink("f", "d/new"), d="mc"),
    "link": Marks(lambda: os.link("d/f", "e/new"), f="c", other="mc"),
    "unlink": Marks(lambda: os.unlink("d/f"), d="mc", f=GONE),
    "unlink of a link": Marks(lambda: os.unlink("d/l"), d="mc"),
    "rmdir": Marks(lambda: os.rmdir("d/e"), d="mc", e=GONE),
    "rmdir that is refused": Marks(lambda: os.rmdir("e")),
    "write": Marks(lambda: write_file(b"abc"), f="mc"),
    "write of nothing": Marks(lambda: write_file(b"")),
    "append": Marks(lambda: write_file(b"abc", flags=os.O_APPEND), f="mc"),
    "truncate to less": Marks(lambda: os.truncate("d/f", 1), f="mc"),
    "truncate to more": Marks(lambda: os.truncate("d/f", 100), f="mc"),
    "truncate to the same": Marks(lambda: os.truncate("d/f", 4), f="mc"),
    "chmod": Marks(lambda: os.chmod("d/f", 0o600), f="c"),
    "chmod to the same": Marks(lambda: os.chmod("d/f", 0o644), f="c"),
    "chmod of a directory": Marks(lambda: os.chmod("d/e", 0o700), e="c"),
    "chown": Marks(lambda: os.chown("d/f", OTHER.uid, OTHER.gid), f="c"),
    "chown to the same": Marks(lambda: os.chown("d/f", OWNER.uid, OWNER.gid), f="c"),
    "chown to nobody new": Marks(lambda: os.chown("d/f", -1, -1), f="c"),
    "chown of a directory to nobody new": Marks(lambda: os.chown("d/e", -1, -1), e="c"),
    "utimensat": Marks(lambda: os.utime("d/f", ns=NOW), f="mc"),
    "utimensat of a directory": Marks(lambda: os.utime("d/e"), e="mc"),
    "setxattr": Marks(lambda: os.setxattr("d/f", "user.x", b"1"), f="c"),
    "rename within a directory": Marks(lambda: os.rename("d/f", "d/new"), d="mc", f=GONE),
    "rename onto a file": Marks(lambda: os.rename("e/g", "d/f"), d="mc", f="another inode", other="mc"),
    "rename of a directory to another": Marks(lambda: os.rename("d/e", "e/new"), d="mc", e=GONE, other="mc"),
    "rename onto a directory": Marks(lambda: os.rename("e/h", "d/e"), d="mc", e="another inode", other="mc"),
    "rename to itself": Marks(lambda: os.rename("d/f", "d/f")),
}
WORDS = {"m": "mtime", "c": "ctime"}


def compare_effects(here: Path, home: Path, cases: list[Case]) -> list[dict[str, tuple[str, ...]]]:
    """Run the cases on the mount and locally, assert that both agree, and return the effects on each path."""
    home.chmod(0o755)
    new = ("new", "d/new", "e/new")
    ours, local = observe(here / "cases", cases, new=new), observe(home / "cases", cases, new=new)
    mismatches = differences(cases, ours, local)
    assert not mismatches, "\n".join(mismatches)
    return [{path: tuple(words) for path, *words in outcome.effects} for outcome in ours]


def test_each_call_updates_the_timestamps_that_posix_specifies(here: Path, home: Path) -> None:
    cases = [Case(name, ROOT, TREE, {name: marks.call}) for name, marks in MARKS.items()]
    for (name, marks), effects in zip(MARKS.items(), compare_effects(here, home, cases), strict=True):
        for path, expected in (("d", marks.d), ("d/f", marks.f), ("d/e", marks.e), ("e", marks.other)):
            words = (expected,) if expected in (GONE, "another inode") else tuple(WORDS[letter] for letter in expected)
            updated = tuple(word for word in effects[path] if word in ("mtime", "ctime", GONE, "another inode"))
            assert updated == words, f"{name}: {path}"


#: For each way to lose setuid and setgid: the call, the caller, and a map from the mode before to the mode after.
SET_IDS: dict[str, tuple[Callable[[], object], Actor, dict[int, int]]] = {
    "write": (lambda: write_file(b"x"), OWNER, {0o6777: 0o777, 0o4755: 0o755, 0o2755: 0o755, 0o6744: 0o2744, 0o4644: 0o644}),
    "write by a stranger": (lambda: write_file(b"x"), OTHER, {0o6777: 0o777, 0o4666: 0o666}),
    "write by root": (lambda: write_file(b"x"), ROOT, {0o6777: 0o6777, 0o2755: 0o2755}),
    "append": (lambda: write_file(b"x", flags=os.O_APPEND), OWNER, {0o6777: 0o777}),
    "write and sync": (lambda: write_file(b"x", flags=os.O_SYNC), OWNER, {0o6777: 0o777}),
    "truncate": (lambda: os.truncate("d/f", 1), OWNER, {0o6777: 0o777, 0o4755: 0o755}),
    "truncate by root": (lambda: os.truncate("d/f", 1), ROOT, {0o6777: 0o6777}),
    "open and truncate": (lambda: open_and_close("d/f", os.O_WRONLY | os.O_TRUNC), OWNER, {0o6777: 0o777}),
    "chown to nobody new": (lambda: os.chown("d/f", -1, -1), OWNER, {0o6755: 0o755, 0o4644: 0o644}),
    "chown to the own group": (lambda: os.chown("d/f", -1, OWNER.gid), OWNER, {0o6755: 0o755, 0o2755: 0o755}),
    "chown by root": (lambda: os.chown("d/f", OTHER.uid, OTHER.gid), ROOT, {0o6755: 0o755, 0o6644: 0o2644}),
    "chmod": (lambda: os.chmod("d/f", 0o6755), OWNER, {0o644: 0o6755}),
}


@pytest.mark.parametrize("name", SET_IDS)
def test_set_id_bits_are_cleared_as_posix_specifies(here: Path, home: Path, name: str) -> None:
    call, actor, modes = SET_IDS[name]
    trees = [(Entry("d", "d", 0o777), Entry("d/f", "f", mode)) for mode in modes]
    cases = [Case(f"{name}, mode {mode:o}", actor, entries, {name: call}) for mode, entries in zip(modes, trees, strict=True)]
    for (before, after), effects in zip(modes.items(), compare_effects(here, home, cases), strict=True):
        assert effects["d/f"][0] == stat.filemode(stat.S_IFREG | after), f"{name} of mode {before:o}"


#: Each call that creates an inode, and whether it creates a directory. In a setgid directory, a new inode inherits the group,
#: and a new directory also inherits the setgid bit.
CREATING_CALLS: dict[str, tuple[Callable[[], object], bool]] = {
    "open": (lambda: open_and_close("d/new", os.O_CREAT | os.O_WRONLY, 0o2775), False),
    "mkdir": (lambda: os.mkdir("d/new", 0o775), True),
    "mkfifo": (lambda: os.mkfifo("d/new", 0o664), False),
    "mknod": (lambda: os.mknod("d/new", stat.S_IFREG | 0o6770), False),
    "symlink": (lambda: os.symlink("x", "d/new"), False),
}


def test_a_new_file_has_the_group_of_its_creator_or_of_a_setgid_directory(here: Path, home: Path) -> None:
    combinations = [
        (name, actor, mode) for name in CREATING_CALLS for actor in (ROOT, OWNER, MEMBER, OTHER) for mode in (0o777, 0o2777)
    ]
    cases = [
        Case(f"{name} in mode {mode:o}", actor, (Entry("d", "d", mode, OWNER, 3003),), {name: CREATING_CALLS[name][0]})
        for name, actor, mode in combinations
    ]
    for (name, actor, mode), effects in zip(combinations, compare_effects(here, home, cases), strict=True):
        filemode, _, owner, *_ = effects["d/new"]
        assert owner == f"of {actor.uid}:{3003 if mode & stat.S_ISGID else actor.gid}", f"{name} as {actor.name}"
        if CREATING_CALLS[name][1]:
            assert (filemode[6] in "sS") == bool(mode & stat.S_ISGID), f"{name} as {actor.name}"


def test_each_call_updates_the_link_counts_of_directories_and_files(here: Path, home: Path) -> None:
    tree = (*TREE, Entry("d/e/x", "d", 0o755))
    expected_links: dict[str, tuple[Callable[[], object], dict[str, int]]] = {
        "nothing": (lambda: None, {".": 4, "d": 3, "d/e": 3, "d/f": 1}),
        "mkdir": (lambda: os.mkdir("d/new"), {"d": 4, "d/new": 2}),
        "rmdir": (lambda: os.rmdir("d/e/x"), {"d": 3, "d/e": 2}),
        "moved": (lambda: os.rename("d/e", "new"), {".": 5, "d": 2, "new": 3}),
        "replaced": (lambda: os.rename("d/e", "e/h"), {"d": 2, "e": 3, "e/h": 3}),
        "link": (lambda: os.link("d/f", "new"), {"d/f": 2, "new": 2, ".": 4}),
        "link and unlink": (lambda: (os.link("d/f", "new"), os.unlink("d/f")), {"new": 1}),
        "link of a symbolic link": (lambda: os.link("d/l", "new", follow_symlinks=False), {"d/l": 2, "new": 2}),
        "rename between two names": (lambda: (os.link("d/f", "new"), os.rename("d/f", "new")), {"d/f": 2, "new": 2}),
        "file over one of two names": (lambda: (os.link("d/f", "new"), os.rename("e/g", "new")), {"d/f": 1, "new": 1}),
    }
    cases = [Case(name, ROOT, tree, {name: call}) for name, (call, _) in expected_links.items()]
    for (name, (_, links)), effects in zip(expected_links.items(), compare_effects(here, home, cases), strict=True):
        assert {path: effects[path][1] for path in links} == {path: f"links {count}" for path, count in links.items()}, name


def test_a_no_op_chown_by_another_user_keeps_the_set_id_bits(here: Path, home: Path) -> None:
    """In FUSE, chown(path, -1, -1) looks like the request that the kernel sends before a write.

    So the mount cannot refuse it as ext4 does, and ignores it instead.
    """
    tree = (Entry("f", "f", 0o6755),)
    case = Case("chown to nobody new", OTHER, tree, {"chown": partial(os.chown, "f", -1, -1)})
    (ours,) = observe(here / "cases", [case])
    home.chmod(0o755)
    (local,) = observe(home / "cases", [case])
    assert local.results == {"chown": "EPERM"}
    assert {path: words for path, *words in ours.effects}["f"][0] == "-rwsr-sr-x"
