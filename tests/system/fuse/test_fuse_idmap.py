"""Mounts with the option `idmap`, for containers that see them through ID-mapped mounts, and for users of the host."""

from __future__ import annotations

import ctypes
import os
import stat
import struct
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from keelfs.client.commands.attributes import ChannelCall
from keelfs.client.files.permission import is_lent_root
from keelfs.client.operations import UNKNOWN_ID, Caller
from keelfs.fuseclient.kernel.idmap import identify
from keelfs.fuseclient.kernel.negotiation import linux_version
from keelfs.fuseclient.kernel.protocol import Opcode
from tests.kit.csi.node_scene import capability, staging
from tests.kit.real.cluster import Cluster
from tests.kit.real.held_mounts import Held, mounted
from tests.kit.real.users import ALICE, BOB, User, as_user, become, outcome
from tests.system.fuse.namespaces import NEW_USER, apart, forked

pytestmark = pytest.mark.skipif(linux_version(os.uname().release) < (6, 12), reason="FUSE has ID maps since Linux 6.12")

ROOT = User(0, 0)
_OPEN_TREE, _MOVE_MOUNT, _MOUNT_SETATTR = 428, 429, 442
_AT_FDCWD, _AT_EMPTY_PATH, _CLONE, _FROM_FD, _IDMAP, _NEW_MOUNTS, _ALL_PRIVATE = -100, 0x1000, 1, 4, 0x100000, 0x20000, 0x44000
_libc = ctypes.CDLL(None, use_errno=True)


@pytest.fixture(scope="module")
def held(cluster: Cluster) -> Iterator[Held]:
    with mounted(mount := Held(cluster, "idmap"), "-o", "idmap"):
        yield mount


@pytest.fixture
def there(held: Held, here: Path) -> Path:
    here.chmod(0o777)
    return held.path / here.name


@pytest.fixture(scope="module")
def pod() -> Iterator[int]:
    """A process whose user namespace has the IDs from 300000 on."""
    with subprocess.Popen(["unshare", "-U", "sh", "-c", "echo; cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        process.stdout.readline()
        for name in ("uid_map", "gid_map"):
            Path(f"/proc/{process.pid}/{name}").write_text("0 300000 65536")
        yield process.pid


def contained(pod: int, root: Path, user: User, act: Callable[[], Any], *, joins: bool = True) -> Any:
    """The outcome of `act` for a user of the pod, whose root directory is an ID-mapped mount of `root`. Unless it `joins`
    the user namespace of the pod, it has only that mount."""

    def inside() -> Any:
        users = os.open(f"/proc/{pod}/ns/user", os.O_RDONLY)
        assert not _libc.unshare(_NEW_MOUNTS)
        assert not _libc.mount(None, b"/", None, ctypes.c_ulong(_ALL_PRIVATE), None)
        tree, wanted = _libc.syscall(_OPEN_TREE, _AT_FDCWD, bytes(root), _CLONE), struct.pack("4Q", _IDMAP, 0, 0, users)
        assert not _libc.syscall(_MOUNT_SETATTR, tree, b"", _AT_EMPTY_PATH, wanted, ctypes.c_size_t(len(wanted)))
        assert not _libc.syscall(_MOVE_MOUNT, tree, b"", _AT_FDCWD, b"/mnt", _FROM_FD)
        assert not (joins and _libc.setns(users, NEW_USER))
        os.chroot("/mnt")
        os.chdir("/")
        become(ROOT)  # only a change from root drops the capabilities
        become(user)
        return act()

    return forked(inside)


def access_of(path: Path) -> tuple[int, int, int]:
    found = path.stat()
    return found.st_uid, found.st_gid, stat.S_IMODE(found.st_mode)


def test_users_of_a_container_own_their_files_also_after_a_takeover(pod: int, held: Held, here: Path, there: Path) -> None:
    def work() -> None:
        Path("new").write_bytes(b"text")
        os.chown("new", -1, BOB.groups[0])
        os.chmod("new", 0o6770)
        os.utime("new", (1, 1))
        os.rename("new", "f")

    assert contained(pod, there, BOB, work) is None
    assert access_of(here / "f") == (BOB.uid, BOB.groups[0], 0o6770)
    held.crash()
    assert contained(pod, there, ALICE, Path("f").read_bytes) == "EACCES"
    assert contained(pod, there, BOB, lambda: Path("f").write_bytes(b"more")) == 4
    assert access_of(here / "f") == (BOB.uid, BOB.groups[0], 0o770)
    assert contained(pod, there, ROOT, lambda: os.chown("f", ALICE.uid, ALICE.gid)) is None
    assert as_user(ALICE, lambda: (there / "f").chmod(0o600)) is None
    assert access_of(here / "f") == (ALICE.uid, ALICE.gid, 0o600)
    assert contained(pod, there, ALICE, Path("f").unlink) is None


@pytest.mark.parametrize(("user", "new_uid"), [(ALICE, BOB.uid), (ROOT, 70000)])
def test_a_former_owner_cannot_change_the_mode(pod: int, here: Path, there: Path, user: User, new_uid: int) -> None:
    def attempt() -> Any:
        fd = os.open("f", os.O_CREAT, 0o600)
        os.write(go, b"\n")
        os.read(done, 1)
        return outcome(lambda: os.fchmod(fd, 0o4777))

    script = f"read _; chown {new_uid} '{here}/f'"
    with subprocess.Popen(["sh", "-c", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as other:
        assert other.stdin is not None
        assert other.stdout is not None
        go, done = other.stdin.fileno(), other.stdout.fileno()
        assert contained(pod, there, user, attempt) == "EPERM"
    assert access_of(here / "f") == (new_uid, user.gid, 0o600)


def test_a_user_namespace_makes_nobody_root(pod: int, here: Path, there: Path) -> None:
    (here / "f").touch()
    os.setxattr(here / "f", "trusted.secret", b"")
    assert os.listxattr(there / "f") == ["trusted.secret"]
    assert contained(pod, there, ROOT, lambda: os.listxattr("f")) == []
    assert as_user(ALICE, apart(NEW_USER, lambda: os.listxattr(there / "f"))) == []
    assert identify(Opcode.IOCTL, Caller(UNKNOWN_ID, UNKNOWN_ID, pod)).uid == UNKNOWN_ID
    assert identify(Opcode.SETATTR, Caller(UNKNOWN_ID, UNKNOWN_ID, 0)).uid == UNKNOWN_ID
    assert as_user(ALICE, lambda: is_lent_root(identify(Opcode.CREATE, Caller(0, 0, os.getpid())))) is False


@pytest.mark.soak
def test_the_csi_driver_publishes_a_volume_that_can_be_mapped(cluster: Cluster, home: Path, pod: int) -> None:
    with staging(cluster, home) as scene:
        target = scene.use(volume_capability=capability(mount_flags=["idmap"]))
        target.chmod(0o777)
        assert contained(pod, target, ALICE, Path("f").touch) is None
        assert contained(pod, target, ALICE, lambda: os.chmod("f", 0o600)) is None
        assert access_of(target / "f") == (ALICE.uid, ALICE.gid, 0o600)
        scene.leave()


def test_squashing_is_refused(cluster: Cluster, tmp_path: Path) -> None:
    done = cluster.keelfs("mount", cluster.url, tmp_path, "-o", "idmap", "--squash", "root", check=False)
    assert "idmap does not work with" in done.stderr


def test_commands_do_not_get_past_an_id_map(pod: int, there: Path) -> None:
    name = ChannelCall("0" * 32, "open").encode()
    for joins in (True, False):
        assert contained(pod, there, ALICE, lambda: os.getxattr("/", name).decode(), joins=joins) == "ESRCH"
    assert as_user(ALICE, lambda: os.getxattr(there, name).decode()) == ""
