"""Random calls by several users give the same results and errors through the API and through a mount.

Each call is made in two identical trees, in one through the API and in the other through the mount. The trees swap these roles
at random, so each side must also see the other's changes immediately.
"""

from __future__ import annotations

import errno
import os
import random
import stat
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Final

import pytest

import keelfs
from keelfs.api.xattrs import acl_name, acl_value
from tests.kit.budget import Budget
from tests.kit.real.file_calls import rename
from tests.kit.real.users import USERS, User, as_user

ROOT: Final = User(0, 0)
NOREPLACE: Final = 1
LONG: Final = "x" * 256  # not used in renames: if the other path is bad too, the kernel reports its error
MODES: Final = (0o777, 0o777, 0o755, 0o770, 0o666, 0o711, 0o744, 0o600, 0o000, 0o1777, 0o2775, 0o6777)
XATTRS: Final = ("user.a", "user.a", "trusted.a", "other.a")
ACLS: Final = ("u::rwx,u:4102:rwx,g::-,o::-", "u::rwx,g::rx,g:4202:-,o::rwx", "u::rw,u:4101:rwx,g::r,m::r,o::x", "")


class Mounted:
    """An adapter that implements the methods of a volume object with system calls on a mount."""

    def __init__(self, top: Path) -> None:
        self._top = f"{top}/"

    def __getattr__(self, name: str) -> Callable[..., Any]:
        function = open if name == "open" else getattr(os, name)
        return lambda path, *arguments, **options: function(self._top + path, *arguments, **options)

    def rename(self, path: str, path2: str, *, replace: bool) -> None:
        rename(self._top + path, self._top + path2, 0 if replace else NOREPLACE)  # type: ignore[arg-type]

    def link(self, path: str, path2: str) -> None:
        os.link(self._top + path, self._top + path2, follow_symlinks=False)

    def symlink(self, target: str, path: str) -> None:
        os.symlink(target, self._top + path)

    def setacl(self, path: str, text: str, *, default: bool) -> None:
        os.setxattr(self._top + path, acl_name(default), acl_value(text))


def comparable_stat(info: os.stat_result) -> tuple[object, ...]:
    size = 0 if stat.S_ISDIR(info.st_mode) else info.st_size
    return oct(info.st_mode), info.st_uid, info.st_gid, info.st_nlink, size, info.st_mtime == 1000.5


def exercise_file(side: Any, path: str, mode: str, data: bytes, offset: int) -> object:
    """Open, seek, write and read a file as far as `mode` allows, and return the results.

    The data must be small enough to stay inline, because the client's threads cannot write to the store as another user.
    """
    with side.open(path, mode) as file:
        results = [file.tell(), file.seek(offset)]
        if file.writable():
            file.write(data)
            file.flush()
            if offset == 7:
                file.truncate(20)
        if file.readable():
            results += [file.seek(0), file.read()]
        return results


def random_path(rng: random.Random) -> str:
    names = rng.choices(("a", "b", "c", "d", ".", "..", LONG), (30, 30, 20, 10, 2, 2, 0.3), k=rng.choice((1, 1, 1, 2, 2, 3)))
    return "/".join(names) + ("/" if rng.random() < 0.06 else "")


def random_call(rng: random.Random) -> tuple[str, Callable[[Any], object]]:
    path, path2, mode, flag = random_path(rng), random_path(rng), rng.choice(MODES), rng.random() < 0.5
    open_mode = rng.choice(("rb", "wb", "xb", "ab", "r+b", "w+b", "a+b"))
    data = rng.randbytes(9)
    offset = rng.choice((0, 7, 30))
    attribute, text, user = rng.choice(XATTRS), rng.choice(ACLS), rng.choice(USERS)
    calls: dict[str, Callable[[Any], object]] = {
        "open": lambda side: exercise_file(side, path, open_mode, data, offset),
        "write": lambda side: exercise_file(side, path, "wb", data, offset),
        "read": lambda side: exercise_file(side, path, "rb", data, offset),
        "mkdir": lambda side: side.mkdir(path),
        "mkdir with a mode": lambda side: side.mkdir(path, mode),
        "rmdir": lambda side: side.rmdir(path),
        "remove": lambda side: side.remove(path),
        "rename": lambda side: side.rename(path.replace(LONG, "e"), path2.replace(LONG, "e"), replace=flag),
        "link": lambda side: side.link(path, path2),
        "symlink": lambda side: side.symlink(path2, path),
        "readlink": lambda side: side.readlink(path),
        "stat": lambda side: comparable_stat(side.stat(path, follow_symlinks=flag)),
        "listdir": lambda side: sorted(side.listdir(path)),
        "chmod": lambda side: side.chmod(path, mode),
        "chown": lambda side: side.chown(path, user.uid if flag else -1, user.gid, follow_symlinks=bool(offset)),
        "utime": lambda side: side.utime(path, (5.25, 1000.5) if flag else None),
        "truncate": lambda side: side.truncate(path, offset + 100),
        "setxattr": lambda side: side.setxattr(path, attribute, data, offset % 3, follow_symlinks=flag),
        "getxattr": lambda side: side.getxattr(path, attribute, follow_symlinks=flag),
        "listxattr": lambda side: sorted(side.listxattr(path)),
        "removexattr": lambda side: side.removexattr(path, attribute),
        "setacl": lambda side: side.setacl(path, text, default=flag),
    }
    name = rng.choice(list(calls))
    return f"{name} {path[:20]} {path2[:20]} {mode:o} {flag} {open_mode} {offset} {attribute[:9]} {text}", calls[name]


def outcome(call: Callable[[Any], object], side: object, user: User) -> object:
    os.setgroups(user.groups)
    os.setegid(user.gid)
    os.seteuid(user.uid)
    try:
        return call(side)
    except OSError as error:
        return errno.errorcode[error.errno or 0]
    finally:
        os.seteuid(0)


def tree(top: Path) -> dict[str, object]:
    entries: dict[str, object] = {}
    for folder, directories, files in os.walk(top):
        for path in (os.path.join(folder, name) for name in directories + files):
            info = os.lstat(path)
            attributes = {
                name: os.getxattr(path, name, follow_symlinks=False) for name in os.listxattr(path, follow_symlinks=False)
            }
            data = exercise_file(Mounted(top), os.path.relpath(path, top), "rb", b"", 0) if stat.S_ISREG(info.st_mode) else None
            entries[os.path.relpath(path, top)] = comparable_stat(info), attributes, data
    return entries


def compare(url: str, here: Path, seed: int, steps: int, users: tuple[User, ...], leases: bool) -> tuple[list[str], list[str]]:
    """Run `steps` random calls on both sides. Return a description of the first difference, and the errno names seen."""
    rng, tops, errors = random.Random(seed), (here / "0", here / "1"), set()
    for top in tops:
        top.mkdir()
        top.chmod(0o777)
    with keelfs.Volume(f"{url}/0", leases=leases) as first, keelfs.Volume(f"{url}/1", leases=leases) as second:
        for step in range(steps):
            name, call = random_call(rng)
            user = rng.choice(users)
            api_tree = rng.randrange(2)
            os.umask(rng.choice((0, 0, 0o022, 0o077)))
            actual = outcome(call, (first, second)[api_tree], user)
            if actual != "EXDEV" and actual != (expected := outcome(call, Mounted(tops[1 - api_tree]), user)):
                return [f"step {step}, uid {user.uid}: {name}: {actual!r}, not {expected!r}", str(tree(tops[0]))], []
            errors |= {actual} if isinstance(actual, str) and actual.startswith("E") else set()
            if step % 50 == 49 and tree(tops[0]) != tree(tops[1]):
                return [f"step {step}, uid {user.uid}: {name}: the trees differ", *(str(tree(top)) for top in tops)], []
    return [], sorted(errors)


@pytest.mark.full
@pytest.mark.parametrize(
    ("users", "leases"),
    [
        pytest.param((ROOT,), False, id="root"),
        pytest.param((ROOT, *USERS), False, id="users"),
        pytest.param((ROOT, *USERS), True, id="leases"),
    ],
)
@pytest.mark.budget(full_s=6)
def test_random_calls_give_the_same_results_through_the_api_and_a_mount(
    url: str, here: Path, users: tuple[User, ...], leases: bool, budget: Budget
) -> None:
    missing = {"ENOENT", "EEXIST", "EACCES" if len(users) > 1 else "ENOTDIR"}
    for _ in range(10):  # a single round might not produce all of these errors
        for seed in budget.seeds():
            (top := here / str(seed)).mkdir()
            differences, errors = as_user(ROOT, partial(compare, f"{url}/{seed}", top, seed, 500, users, leases))
            assert not differences, "\n".join(differences)
            missing -= set(errors)
        if not missing:
            break
    assert not missing, "no call has failed with these errors"
