"""Privileges are capabilities in the mount's user namespace, whatever a process claims (keelfs/client/files/permission.py).

The kernel checks most calls. But before Linux 5.13, it passes the ioctls for inode flags on unchecked. Without the mount's own
check, an ordinary user could then make root's files immutable.
"""

from __future__ import annotations

import fcntl
import os
import stat
import struct
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

import pytest

from tests.kit.real.cluster import Cluster
from tests.kit.real.inode_flags import APPEND, IMMUTABLE, NODUMP, get_flags, set_flags
from tests.kit.real.namespaces import NEW_USER, forked, in_new_namespaces
from tests.kit.real.users import BOB, as_user

pytestmark = pytest.mark.full

SETFLAGS: Final = 0x40086602
SETFLAGS_32: Final = 0x40046602  # no kernel checks this number if a 64-bit program uses it
NEW_PID: Final = 0x20000000

SET_IMMUTABLE: Final = """
import fcntl, os, struct, sys
fcntl.ioctl(os.open(sys.argv[1], os.O_RDONLY), int(sys.argv[2]), struct.pack("<Q", 0x10))
"""


def flag_setter(path: Path, flags: int, number: int = SETFLAGS) -> Callable[[], Any]:
    def call() -> None:
        fd = os.open(path, os.O_RDONLY)
        try:
            fcntl.ioctl(fd, number, struct.pack("<Q", flags))
        finally:
            os.close(fd)

    return call


@pytest.fixture
def owned(here: Path) -> Iterator[dict[str, Path]]:
    """A file of root's and one of BOB's, in a directory that everybody may read."""
    here.chmod(0o755)
    files = {"root's": here / "root", "bob's": here / "bob"}
    for path in files.values():
        path.write_bytes(b"contents")
    os.chown(files["bob's"], BOB.uid, BOB.gid)
    yield files
    for path in files.values():
        set_flags(path, 0)


@pytest.mark.parametrize("namespaces", [0, NEW_USER, NEW_USER | NEW_PID], ids=["none", "user", "user-and-pid"])
def test_a_user_namespace_grants_no_privilege_to_set_inode_flags(
    cluster: Cluster, owned: dict[str, Path], namespaces: int
) -> None:
    def refusal(path: Path, flags: int, number: int = SETFLAGS) -> object:
        call = flag_setter(path, flags, number)
        return as_user(BOB, in_new_namespaces(namespaces, call) if namespaces else call)

    for path in (cluster.mountpoint, owned["root's"]):
        assert refusal(path, IMMUTABLE) == "EPERM"
        assert refusal(path, NODUMP) == "EPERM"
        assert refusal(path, IMMUTABLE, SETFLAGS_32) == "ENOTTY"
        assert get_flags(path) == 0
    assert refusal(owned["bob's"], IMMUTABLE) == "EPERM"
    assert refusal(owned["bob's"], APPEND) == "EPERM"
    assert refusal(owned["bob's"], NODUMP) is None
    assert get_flags(owned["bob's"]) == NODUMP


def test_root_needs_cap_linux_immutable_to_make_a_file_immutable(owned: dict[str, Path]) -> None:
    path = owned["bob's"]
    drop_capability = ["setpriv", "--bounding-set", "-linux_immutable", "--inh-caps", "-linux_immutable"]
    refused = subprocess.run(
        [*drop_capability, sys.executable, "-c", SET_IMMUTABLE, path, str(SETFLAGS)],
        check=False,
        capture_output=True,
        text=True,
    )
    assert "PermissionError" in refused.stderr
    assert get_flags(path) == 0
    assert forked(in_new_namespaces(NEW_PID, flag_setter(path, IMMUTABLE))) is None  # the mount sees the caller's outer PID
    assert get_flags(path) == IMMUTABLE
    assert forked(flag_setter(path, 0)) is None
    assert forked(in_new_namespaces(NEW_USER, flag_setter(path, IMMUTABLE))) == "EPERM"
    assert get_flags(path) == 0


def test_a_user_namespace_grants_none_of_roots_other_privileges(owned: dict[str, Path]) -> None:
    root_file, bob_file = owned["root's"], owned["bob's"]
    os.setxattr(bob_file, "trusted.secret", b"1")
    calls: dict[str, Callable[[], Any]] = {
        "chown": lambda: os.chown(bob_file, BOB.uid + 1, -1),
        "mknod": lambda: os.mknod(bob_file.with_name("null"), stat.S_IFCHR | 0o666, os.makedev(1, 3)),
        "write": lambda: root_file.write_bytes(b"x"),
        "chmod": lambda: root_file.chmod(0o666),
        "utime": lambda: os.utime(root_file, ns=(1, 1)),
        "unlink": root_file.unlink,
        "setxattr": lambda: os.setxattr(bob_file, "trusted.mine", b"1"),
        "getxattr": lambda: os.getxattr(bob_file, "trusted.secret").decode(),
        "truncate": lambda: os.truncate(root_file, 0),
    }
    for name, call in calls.items():
        assert as_user(BOB, in_new_namespaces(NEW_USER, call)) in ("EPERM", "EACCES", "ENODATA", "EINVAL"), name
    assert as_user(BOB, in_new_namespaces(NEW_USER, lambda: os.listxattr(bob_file))) == []
    assert os.listxattr(bob_file) == ["trusted.secret"]


def test_root_in_a_user_namespace_may_change_files_whose_owner_is_mapped(here: Path) -> None:
    here.chmod(0o755)
    (here / "f").touch()
    os.chown(here / "f", 2001, 3001)
    script = "echo; read go; chown 2:2 f && chmod 2755 f && touch -d @5 f"
    pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(["unshare", "-U", "sh", "-c", script], cwd=here, user=2000, group=3000, **pipes) as child:
        assert child.stdout is not None
        child.stdout.readline()
        Path(f"/proc/{child.pid}/uid_map").write_text("0 2000 3")
        Path(f"/proc/{child.pid}/gid_map").write_text("0 3000 3")
    status = (here / "f").stat()
    assert (status.st_uid, status.st_gid, stat.S_IMODE(status.st_mode), status.st_mtime) == (2002, 3002, 0o2755, 5)
