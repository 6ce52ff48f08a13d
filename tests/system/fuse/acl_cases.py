"""The table of ACL test cases. Each runs in a fresh directory, both on a mount and on a local file system.

A case is a name and an action. test_fuse_acl.py compares what the action returns, and then the files that it left behind.
Actions use the xattr system calls directly, so that no tool affects the result.
"""

from __future__ import annotations

import contextlib
import errno
import os
import socket
import stat
import struct
from collections.abc import Callable, Iterator
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any, NamedTuple

from tests.kit.acl_text import ACCESS, DEFAULT, to_bytes
from tests.kit.real.users import ALICE, BOB, CAROL, User, as_user, become


class Case(NamedTuple):
    name: str
    act: Callable[[Path], Any]


#: ACLs that the kernel accepts: minimal ones, named users and groups, narrow, wide and empty masks, and unusual ones.
ACLS = {
    "minimal": "u::rw-,g::r--,o::---",
    "minimal-wide": "u::rwx,g::rwx,o::rwx",
    "minimal-none": "u::---,g::---,o::---",
    "mask-only": "u::rw-,g::rw-,m::r--,o::r--",
    "mask-wider": "u::rw-,g::r--,m::rwx,o::---",
    "mask-empty": "u::rw-,g::rwx,m::---,o::r--",
    "user": "u::rw-,u:4101:rwx,g::r--,m::rwx,o::---",
    "user-refused": "u::rwx,u:4101:---,g::rwx,m::rwx,o::rwx",
    "user-masked": "u::rwx,u:4101:rwx,g::r--,m::r--,o::---",
    "user-mask-empty": "u::rwx,u:4101:rwx,g::---,m::---,o::r--",
    "users": "u::rw-,u:4101:r--,u:4102:-w-,u:9999:rwx,g::---,m::rwx,o::---",
    "users-unsorted": "u::rw-,u:9999:rwx,u:4102:-w-,u:4101:r--,g::---,m::rwx,o::---",
    "user-twice": "u::rw-,u:4101:---,u:4101:rwx,g::---,m::rwx,o::---",
    "user-is-owner": "u::r--,u:0:rwx,g::---,m::rwx,o::---",
    "group": "u::rw-,g::---,g:4202:rw-,m::rw-,o::---",
    "group-refused": "u::rw-,g::rwx,g:4202:---,m::rwx,o::rwx",
    "group-masked": "u::rw-,g::rwx,g:4202:rwx,m::--x,o::r--",
    "groups": "u::rw-,g::---,g:4202:r--,g:4203:-w-,m::rwx,o::---",
    "groups-no-one-has-all": "u::rwx,g::--x,g:4202:r--,g:4203:-w-,m::rwx,o::rwx",
    "group-is-owner": "u::rw-,g::r--,g:0:rwx,m::rwx,o::---",
    "both": "u::rwx,u:4101:r-x,u:4102:---,g::r-x,g:4202:rwx,g:4203:--x,m::r-x,o::--x",
    "exec-only": "u::--x,u:4101:--x,g::--x,m::--x,o::--x",
    "everybody": "u::rwx,u:4101:rwx,g::rwx,g:4202:rwx,m::rwx,o::rwx",
}
SAMPLE_ACLS = ("minimal", "mask-only", "mask-empty", "user", "user-masked", "groups", "both", "everybody")
#: The modes with which files and directories are created below a default ACL.
MODES = (0o600, 0o644, 0o750, 0o777)
UMASKS = (0o022, 0o077)


def entries(*parts: tuple[int, int, int], version: int = 2) -> bytes:
    return struct.pack("<I", version) + b"".join(struct.pack("<HHI", *part) for part in parts)


USER_OBJ, GROUP_OBJ, OTHER = (1, 6, 0xFFFFFFFF), (4, 4, 0xFFFFFFFF), (0x20, 4, 0xFFFFFFFF)
#: Raw xattr values: malformed ones, invalid ACLs, and unusual but valid ACLs.
BYTES = {
    "empty": b"",
    "header-cut": b"\2\0\0",
    "no-entries": b"\2\0\0\0",
    "version-1": entries(USER_OBJ, GROUP_OBJ, OTHER, version=1),
    "version-3": entries(USER_OBJ, GROUP_OBJ, OTHER, version=3),
    "version-1-empty": entries(version=1),
    "entry-cut": entries(USER_OBJ, GROUP_OBJ, OTHER)[:-1],
    "entry-and-a-byte": entries(USER_OBJ, GROUP_OBJ, OTHER) + b"\0",
    "other-order": entries(GROUP_OBJ, USER_OBJ, OTHER),
    "other-first": entries(OTHER, USER_OBJ, GROUP_OBJ),
    "no-user": entries(GROUP_OBJ, OTHER),
    "no-group": entries(USER_OBJ, OTHER),
    "no-other": entries(USER_OBJ, GROUP_OBJ),
    "user-obj-twice": entries(USER_OBJ, USER_OBJ, GROUP_OBJ, OTHER),
    "group-obj-twice": entries(USER_OBJ, GROUP_OBJ, GROUP_OBJ, OTHER),
    "other-twice": entries(USER_OBJ, GROUP_OBJ, OTHER, OTHER),
    "mask-twice": entries(USER_OBJ, GROUP_OBJ, (0x10, 4, 0), (0x10, 4, 0), OTHER),
    "user-without-mask": entries(USER_OBJ, (2, 4, 4101), GROUP_OBJ, OTHER),
    "group-without-mask": entries(USER_OBJ, GROUP_OBJ, (8, 4, 4202), OTHER),
    "user-behind-group": entries(USER_OBJ, GROUP_OBJ, (2, 4, 4101), (0x10, 4, 0), OTHER),
    "mask-before-group": entries(USER_OBJ, (0x10, 4, 0), GROUP_OBJ, OTHER),
    "tag-0": entries((0, 4, 0), USER_OBJ, GROUP_OBJ, OTHER),
    "tag-64": entries(USER_OBJ, GROUP_OBJ, OTHER, (0x40, 4, 0)),
    "perm-8": entries((1, 8, 0xFFFFFFFF), GROUP_OBJ, OTHER),
    "perm-ffff": entries(USER_OBJ, GROUP_OBJ, (0x20, 0xFFFF, 0xFFFFFFFF)),
    "nobody-named": entries(USER_OBJ, (2, 4, 0xFFFFFFFF), GROUP_OBJ, (0x10, 4, 0), OTHER),
    "ids-where-none-count": entries((1, 6, 77), (2, 4, 4101), (4, 4, 78), (0x10, 4, 79), (0x20, 4, 80)),
    "a-hundred-users": entries(USER_OBJ, *((2, 4, 5000 + number) for number in range(100)), GROUP_OBJ, (0x10, 4, 0), OTHER),
}


def make(path: Path, mode: int = 0o644, *, directory: bool = False) -> Path:
    if directory:
        path.mkdir()
    else:
        path.write_bytes(b"data")
    path.chmod(mode)
    return path


def supports_acls(folder: Path) -> bool:
    """Return whether the file system of a local directory supports ACLs. If not, there is nothing to compare with."""
    try:
        os.setxattr(folder, DEFAULT, to_bytes(ACLS["minimal"]))
    except OSError as error:
        if error.errno != errno.EOPNOTSUPP:
            raise
        return False
    os.removexattr(folder, DEFAULT)
    return True


def set_acl(path: Path, text: str, name: str = ACCESS) -> None:
    os.setxattr(path, name, to_bytes(text), follow_symlinks=False)


def ask_as(user: User) -> None:
    """Switch a new process to `user` before it calls `rights`.

    This wrapper makes the process import this module first, while it may still read the checkout.
    """
    become(user)


def rights(paths: list[Path]) -> list[str]:
    """Return this process's rights on each path, as "what access(2) reports/what open(2) allows"."""
    path_rights = []
    for path in paths:
        reported = "".join(letter for letter, bit in (("r", 4), ("w", 2), ("x", 1)) if os.access(path, bit))
        opened = ""
        kind = path.lstat().st_mode if os.access(path.parent, os.X_OK) else 0
        if stat.S_ISREG(kind):
            for letter, flags in (("r", os.O_RDONLY), ("w", os.O_WRONLY), ("+", os.O_RDWR)):
                with contextlib.suppress(PermissionError):
                    os.close(os.open(path, flags))
                    opened += letter
        path_rights.append(f"{reported}/{opened}")
    return path_rights


# --- the actions -------------------------------------------------------------------------------------------------------


def _set(text: str, here: Path, *, directory: bool) -> None:
    set_acl(make(here / "x", directory=directory), text)


def _set_bytes(value: bytes, name: str, here: Path, *, directory: bool) -> None:
    os.setxattr(make(here / "x", directory=directory), name, value)


def _chmod(text: str, mode: int, here: Path) -> None:
    set_acl(make(here / "x"), text)
    (here / "x").chmod(mode)


def _create(kind: str, mode: int, umask: int, text: str, here: Path) -> None:
    parent = make(here / "d", 0o777, directory=True)
    set_acl(parent, text, DEFAULT)
    old_umask = os.umask(umask)
    try:
        CREATORS[kind](parent / "new", mode)
    finally:
        os.umask(old_umask)


def _socket(path: Path, mode: int) -> None:
    with socket.socket(socket.AF_UNIX) as sock:
        folder = os.open(path.parent, os.O_PATH | os.O_DIRECTORY)
        try:
            sock.bind(f"/proc/self/fd/{folder}/{path.name}")  # the full path could exceed the length limit for sockets
        finally:
            os.close(folder)


CREATORS: dict[str, Callable[[Path, int], Any]] = {
    "open": lambda path, mode: os.close(os.open(path, os.O_CREAT | os.O_WRONLY, mode)),
    "mkdir": lambda path, mode: path.mkdir(mode),
    "fifo": lambda path, mode: os.mkfifo(path, mode),
    "device": lambda path, mode: os.mknod(path, mode | stat.S_IFCHR, os.makedev(1, 3)),
    "mknod": lambda path, mode: os.mknod(path, mode | stat.S_IFREG),
    "symlink": lambda path, mode: path.symlink_to("target"),
    "socket": _socket,
}


def _deep(here: Path) -> None:
    parent = make(here / "d", 0o755, directory=True)
    set_acl(parent, ACLS["both"], DEFAULT)
    (parent / "a/b/c").mkdir(parents=True)
    (parent / "a/b/c/f").write_bytes(b"x")
    set_acl(parent / "a/b", ACLS["user"], DEFAULT)
    (parent / "a/b/g").write_bytes(b"x")
    os.removexattr(parent / "a", DEFAULT)
    (parent / "a/h").write_bytes(b"x")


def _remove(name: str, method: str, here: Path) -> None:
    path = make(here / "x", directory=True)
    set_acl(path, ACLS["both"])
    set_acl(path, ACLS["user"], DEFAULT)
    if method == "remove":
        os.removexattr(path, name)
    else:
        os.setxattr(path, name, b"" if method == "empty" else b"\2\0\0\0")


def _remove_absent(name: str, here: Path, *, directory: bool) -> None:
    os.removexattr(make(here / "x", directory=directory), name)


def _flags(flags: int, here: Path, *, there: bool) -> None:
    path = make(here / "x")
    if there:
        set_acl(path, ACLS["user"])
    os.setxattr(path, ACCESS, to_bytes(ACLS["both"]), flags)


def _symlink(name: str, here: Path) -> None:
    (here / "x").symlink_to("nowhere")
    os.setxattr(here / "x", name, to_bytes(ACLS["user"]), follow_symlinks=False)


def _default_on_file(text: str, here: Path) -> None:
    set_acl(make(here / "x"), text, DEFAULT)


def _use_acl_as(user: User, owner: User, name: str, action: str, here: Path) -> Any:
    """As `user`, set, remove or get an ACL of a directory that belongs to `owner`."""
    path = make(here / "x", 0o770, directory=True)
    set_acl(path, ACLS["user"])
    set_acl(path, ACLS["user"], DEFAULT)
    os.chown(path, owner.uid, owner.gid)
    acts: dict[str, Callable[[], Any]] = {
        "set": lambda: set_acl(path, ACLS["groups"], name),
        "remove": lambda: os.removexattr(path, name),
        "get": lambda: os.getxattr(path, name).hex(),
    }
    return as_user(user, acts[action])


def _setgid(user: User | None, text: str, name: str, here: Path, *, directory: bool) -> Any:
    """Set an ACL on a setgid inode. An access ACL clears that bit if the caller is not in the inode's group."""
    path = make(here / "x", directory=directory)
    os.chown(path, BOB.uid, 4999 if user is BOB else BOB.gid)
    path.chmod(0o2775)
    act = partial(set_acl, path, text, name)
    return act() if user is None else as_user(user, act)


def _create_in_setgid_directory(kind: str, here: Path) -> Any:
    parent = make(here / "d", 0o777, directory=True)
    os.chown(parent, 0, BOB.gid)
    parent.chmod(0o2777)
    set_acl(parent, ACLS["both"], DEFAULT)
    return as_user(CAROL, lambda: CREATORS[kind](parent / "new", 0o2775))


def _chown(here: Path) -> None:
    set_acl(make(here / "x"), ACLS["both"])
    os.chown(here / "x", ALICE.uid, 4202)


def _rename(here: Path) -> None:
    set_acl(make(here / "x"), ACLS["both"])
    other = make(here / "d", directory=True)
    set_acl(other, ACLS["groups"], DEFAULT)
    (here / "x").rename(other / "y")


def _rename_directory(here: Path) -> None:
    set_acl(make(here / "d", directory=True), ACLS["both"], DEFAULT)
    (here / "d").rename(here / "e")
    (here / "e/f").write_bytes(b"x")


def _replace(here: Path) -> None:
    set_acl(make(here / "x"), ACLS["both"])
    make(here / "y")
    (here / "y").rename(here / "x")


def _link(here: Path) -> None:
    set_acl(make(here / "x"), ACLS["both"])
    os.link(here / "x", here / "y")
    set_acl(here / "y", ACLS["user"])
    (here / "x").unlink()


def _write(here: Path) -> Any:
    """Write as a user other than the owner, which clears the setuid bit but keeps the ACL."""
    path = make(here / "x", 0o4777)
    set_acl(path, ACLS["everybody"])
    path.chmod(0o4775)

    def write() -> None:
        with open(path, "r+b") as file:
            file.write(b"new")

    return as_user(ALICE, write)


def _truncate(here: Path) -> None:
    set_acl(make(here / "x"), ACLS["both"])
    os.truncate(here / "x", 1)


def _open_existing(text: str, user: User, flags: int, here: Path) -> Any:
    """Open an existing file with O_CREAT, which must behave like any other open."""
    set_acl(make(here / "x"), text)
    here.chmod(0o777)
    return as_user(user, lambda: os.close(os.open(here / "x", os.O_CREAT | flags, 0o600)))


def _in_directory(text: str, user: User, here: Path) -> Any:
    """As `user`, try several operations in a directory with an ACL, and return their results or errnos."""
    parent = make(here / "d", 0o700, directory=True)
    make(parent / "old", 0o666)
    set_acl(parent, text)

    def attempt(act: Callable[[], Any]) -> Any:
        try:
            return act()
        except OSError as error:
            return error.errno

    return as_user(
        user,
        lambda: [
            attempt(lambda: sorted(os.listdir(parent))),
            attempt(lambda: (parent / "old").read_bytes().decode()),
            attempt(lambda: (parent / "new").touch()),
            attempt(lambda: (parent / "sub").mkdir()),
            attempt(lambda: os.rename(parent / "old", parent / "older")),
            attempt(lambda: (parent / "older").unlink()),
        ],
    )


def _sticky(user: User, here: Path) -> Any:
    parent = make(here / "d", 0o1770, directory=True)
    make(parent / "old")
    set_acl(parent, ACLS["everybody"])
    return as_user(user, lambda: (parent / "old").unlink())


# --- the table --------------------------------------------------------------------------------------------------------


def _cases() -> Iterator[Case]:
    for name, text in ACLS.items():
        yield Case(f"set file {name}", partial(_set, text, directory=False))
        yield Case(f"set directory {name}", partial(_set, text, directory=True))
        yield Case(f"set default {name}", partial(_set_bytes, to_bytes(text), DEFAULT, directory=True))
    for name, value in BYTES.items():
        yield Case(f"bytes access {name}", partial(_set_bytes, value, ACCESS, directory=False))
        yield Case(f"bytes default {name}", partial(_set_bytes, value, DEFAULT, directory=True))
    for name, mode in product(SAMPLE_ACLS, (0o000, 0o640, 0o604, 0o777, 0o7531)):
        yield Case(f"chmod {name} {mode:o}", partial(_chmod, ACLS[name], mode))
    for name, kind, mode, umask in product(SAMPLE_ACLS, ("open", "mkdir"), MODES, UMASKS):
        yield Case(f"birth {name} {kind} {mode:o} {umask:o}", partial(_create, kind, mode, umask, ACLS[name]))
    for name, kind in product(("mask-only", "both"), ("fifo", "device", "mknod", "symlink", "socket")):
        yield Case(f"birth {name} {kind}", partial(_create, kind, 0o666, 0o077, ACLS[name]))
    yield Case("deep", _deep)
    yield from _removals()
    yield from _cases_by_user()
    for act in (_chown, _rename, _rename_directory, _replace, _link, _write, _truncate):
        yield Case(act.__name__.strip("_").replace("_", " "), act)


def _removals() -> Iterator[Case]:
    for name, method in product((ACCESS, DEFAULT), ("remove", "empty", "no-entries")):
        yield Case(f"{method} {name}", partial(_remove, name, method))
    for name, directory in product((ACCESS, DEFAULT), (False, True)):
        yield Case(f"remove absent {name} {directory}", partial(_remove_absent, name, directory=directory))
    for flags, there in product((os.XATTR_CREATE, os.XATTR_REPLACE), (False, True)):
        yield Case(f"flags {flags} {there}", partial(_flags, flags, there=there))
    for name in (ACCESS, DEFAULT):
        yield Case(f"symlink {name}", partial(_symlink, name))
    yield Case("default on a file", partial(_default_on_file, ACLS["user"]))
    yield Case("empty default on a file", partial(_default_on_file, "-"))


def _cases_by_user() -> Iterator[Case]:
    for user, name, action in product((ALICE, BOB), (ACCESS, DEFAULT), ("set", "remove", "get")):
        yield Case(f"by {user.uid} {action} {name}", partial(_use_acl_as, user, BOB, name, action))
    for user, directory, name in product((None, BOB, CAROL), (False, True), ("minimal-wide", "everybody")):
        caller = user.uid if user else "root"
        yield Case(f"setgid {caller} {directory} {name}", partial(_setgid, user, ACLS[name], ACCESS, directory=directory))
    yield Case("setgid default", partial(_setgid, BOB, ACLS["both"], DEFAULT, directory=True))
    for kind in ("open", "mkdir", "mknod"):
        yield Case(f"setgid birth {kind}", partial(_create_in_setgid_directory, kind))
    for name, user, flags in product(("user", "groups", "user-mask-empty"), (ALICE, BOB, CAROL), (os.O_RDONLY, os.O_WRONLY)):
        yield Case(f"open existing {name} {user.uid} {flags}", partial(_open_existing, ACLS[name], user, flags))
    for name, user in product(("user", "user-masked", "groups", "both", "everybody"), (ALICE, BOB, CAROL)):
        yield Case(f"in directory {name} {user.uid}", partial(_in_directory, ACLS[name], user))
    for user in (ALICE, BOB):
        yield Case(f"sticky {user.uid}", partial(_sticky, user))


CASES = tuple(_cases())
