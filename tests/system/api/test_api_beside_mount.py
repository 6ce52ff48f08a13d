"""Random calls by several users give the same results and errors through the API and through a mount.

Each call is made in two equal trees: in one through the API, in the other through the mount. Which is which changes all the
time, so each side must also see the other's changes at once.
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
LONG: Final = "x" * 256  # not in renames: if the other path has an error too, the kernel reports that one
MODES: Final = (0o777, 0o777, 0o755, 0o770, 0o666, 0o711, 0o744, 0o600, 0o000, 0o1777, 0o2775, 0o6777)
XATTRS: Final = ("user.a", "user.a", "trusted.a", "other.a")
ACLS: Final = ("u::rwx,u:4102:rwx,g::-,o::-", "u::rwx,g::rx,g:4202:-,o::rwx", "u::rw,u:4101:rwx,g::r,m::r,o::x", "")


class Mounted:
    """The methods of a volume object, through a mount."""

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


def about(found: os.stat_result) -> tuple[object, ...]:
    size = 0 if stat.S_ISDIR(found.st_mode) else found.st_size
    return oct(found.st_mode), found.st_uid, found.st_gid, found.st_nlink, size, found.st_mtime == 1000.5


def use(side: Any, path: str, mode: str, data: bytes, offset: int) -> object:
    """The data stays inline: the client's threads could not write to the store as another user."""
    with side.open(path, mode) as file:
        said = [file.tell(), file.seek(offset)]
        if file.writable():
            file.write(data)
            file.flush()
            if offset == 7:
                file.truncate(20)
        if file.readable():
            said += [file.seek(0), file.read()]
        return said


def random_path(rng: random.Random) -> str:
    names = rng.choices(("a", "b", "c", "d", ".", "..", LONG), (30, 30, 20, 10, 2, 2, 0.3), k=rng.choice((1, 1, 1, 2, 2, 3)))
    return "/".join(names) + ("/" if rng.random() < 0.06 else "")


def random_call(rng: random.Random) -> tuple[str, Callable[[Any], object]]:
    path, path2, mode, flag = random_path(rng), random_path(rng), rng.choice(MODES), rng.random() < 0.5
    how, data, offset = rng.choice(("rb", "wb", "xb", "ab", "r+b", "w+b", "a+b")), rng.randbytes(9), rng.choice((0, 7, 30))
    attribute, text, user = rng.choice(XATTRS), rng.choice(ACLS), rng.choice(USERS)
    calls: dict[str, Callable[[Any], object]] = {
        "open": lambda side: use(side, path, how, data, offset),
        "write": lambda side: use(side, path, "wb", data, offset),
        "read": lambda side: use(side, path, "rb", data, offset),
        "mkdir": lambda side: side.mkdir(path),
        "mkdir with a mode": lambda side: side.mkdir(path, mode),
        "rmdir": lambda side: side.rmdir(path),
        "remove": lambda side: side.remove(path),
        "rename": lambda side: side.rename(path.replace(LONG, "e"), path2.replace(LONG, "e"), replace=flag),
        "link": lambda side: side.link(path, path2),
        "symlink": lambda side: side.symlink(path2, path),
        "readlink": lambda side: side.readlink(path),
        "stat": lambda side: about(side.stat(path, follow_symlinks=flag)),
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
    return f"{name} {path[:20]} {path2[:20]} {mode:o} {flag} {how} {offset} {attribute[:9]} {text}", calls[name]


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
    found: dict[str, object] = {}
    for folder, directories, files in os.walk(top):
        for path in (os.path.join(folder, name) for name in directories + files):
            info = os.lstat(path)
            attributes = {
                name: os.getxattr(path, name, follow_symlinks=False) for name in os.listxattr(path, follow_symlinks=False)
            }
            data = use(Mounted(top), os.path.relpath(path, top), "rb", b"", 0) if stat.S_ISREG(info.st_mode) else None
            found[os.path.relpath(path, top)] = about(info), attributes, data
    return found


def compare(url: str, here: Path, seed: int, steps: int, users: tuple[User, ...], leases: bool) -> tuple[list[str], list[str]]:
    """Return the differences, and the errors that occurred."""
    rng, tops, errors = random.Random(seed), (here / "0", here / "1"), set()
    for top in tops:
        top.mkdir()
        top.chmod(0o777)
    with keelfs.Volume(f"{url}/0", leases=leases) as one, keelfs.Volume(f"{url}/1", leases=leases) as other:
        for step in range(steps):
            (name, call), user, which = random_call(rng), rng.choice(users), rng.randrange(2)
            os.umask(rng.choice((0, 0, 0o022, 0o077)))
            got = outcome(call, (one, other)[which], user)
            if got != "EXDEV" and got != (wanted := outcome(call, Mounted(tops[1 - which]), user)):
                return [f"step {step}, uid {user.uid}: {name}: {got!r}, not {wanted!r}", str(tree(tops[0]))], []
            errors |= {got} if isinstance(got, str) and got.startswith("E") else set()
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
def test_random_calls(url: str, here: Path, users: tuple[User, ...], leases: bool, budget: Budget) -> None:
    missing = {"ENOENT", "EEXIST", "EACCES" if len(users) > 1 else "ENOTDIR"}
    for _ in range(10):  # a single round may not meet each of these errors
        for seed in budget.seeds():
            (top := here / str(seed)).mkdir()
            differences, errors = as_user(ROOT, partial(compare, f"{url}/{seed}", top, seed, 500, users, leases))
            assert not differences, "\n".join(differences)
            missing -= set(errors)
        if not missing:
            break
    assert not missing, "no call has failed with these errors"
