"""Mounts with the option `idmap`, for containers that see them through ID-mapped mounts, and for users of the host."""

from __future__ import annotations

import os
import stat
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from keelfs.base.errors import ClientError
from keelfs.client.blocks.cache_settings import CacheSettings
from keelfs.client.commands.attributes import ChannelCall
from keelfs.client.files.permission import is_lent_root
from keelfs.client.operations import UNKNOWN_ID, Caller
from keelfs.client.session.terms import Terms
from keelfs.client.volume_url import VolumeUrl
from keelfs.fuseclient import mount as fuse_mount
from keelfs.fuseclient.kernel.idmap import identify
from keelfs.fuseclient.kernel.protocol import Opcode
from tests.kit.csi.node_scene import capability, staging
from tests.kit.real.cluster import Cluster
from tests.kit.real.held_mounts import Held, mounted
from tests.kit.real.namespaces import NEW_USER, ROOT, contained, in_new_namespaces, running_pod
from tests.kit.real.users import ALICE, BOB, User, as_user, outcome

pytestmark = pytest.mark.needs("fuse-idmap")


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
    with running_pod() as pid:
        yield pid


def access_of(path: Path) -> tuple[int, int, int]:
    status = path.stat()
    return status.st_uid, status.st_gid, stat.S_IMODE(status.st_mode)


@pytest.mark.full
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
        os.write(start_fd, b"\n")
        os.read(done_fd, 1)
        return outcome(lambda: os.fchmod(fd, 0o4777))

    script = f"read _; chown {new_uid} '{here}/f'"
    with subprocess.Popen(["sh", "-c", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as chown_process:
        assert chown_process.stdin is not None
        assert chown_process.stdout is not None
        start_fd, done_fd = chown_process.stdin.fileno(), chown_process.stdout.fileno()
        assert contained(pod, there, user, attempt) == "EPERM"
    assert access_of(here / "f") == (new_uid, user.gid, 0o600)


@pytest.mark.full
def test_root_in_a_user_namespace_is_not_treated_as_real_root(pod: int, here: Path, there: Path) -> None:
    (here / "f").touch()
    os.setxattr(here / "f", "trusted.secret", b"")
    assert os.listxattr(there / "f") == ["trusted.secret"]
    assert contained(pod, there, ROOT, lambda: os.listxattr("f")) == []
    assert as_user(ALICE, in_new_namespaces(NEW_USER, lambda: os.listxattr(there / "f"))) == []
    assert identify(Opcode.IOCTL, Caller(UNKNOWN_ID, UNKNOWN_ID, pod)).uid == UNKNOWN_ID
    assert identify(Opcode.SETATTR, Caller(UNKNOWN_ID, UNKNOWN_ID, 0)).uid == UNKNOWN_ID
    assert as_user(ALICE, lambda: is_lent_root(identify(Opcode.CREATE, Caller(0, 0, os.getpid())))) is False


@pytest.mark.full
def test_the_csi_driver_publishes_a_volume_that_can_be_id_mapped(cluster: Cluster, home: Path, pod: int) -> None:
    with staging(cluster, home) as scene:
        target = scene.use(volume_capability=capability(mount_flags=["idmap"]))
        target.chmod(0o777)
        assert contained(pod, target, ALICE, Path("f").touch) is None
        assert contained(pod, target, ALICE, lambda: os.chmod("f", 0o600)) is None
        assert access_of(target / "f") == (ALICE.uid, ALICE.gid, 0o600)
        scene.leave()


def test_idmap_is_refused_for_a_rootless_mount(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fuse_mount, "outer_user", lambda: (ALICE.uid, ALICE.gid))
    url, cache = VolumeUrl.parse("keel://host/main"), CacheSettings((tmp_path,), 0)
    config = fuse_mount.MountConfig(url=url, cache=cache, mountpoint=tmp_path, options=("idmap",))
    with pytest.raises(ClientError, match="user namespace"):
        fuse_mount._check_idmap(config, config.mount_options(), Terms())  # noqa: SLF001


def test_idmap_is_refused_together_with_squash(cluster: Cluster, tmp_path: Path) -> None:
    refusal = cluster.keelfs("mount", cluster.url, tmp_path, "-o", "idmap", "--squash", "root", check=False)
    assert "idmap does not work with" in refusal.stderr


@pytest.mark.full
def test_user_commands_cannot_reach_the_mount_through_an_id_map(pod: int, there: Path) -> None:
    name = ChannelCall("0" * 32, "open").encode()
    for joins in (True, False):
        assert contained(pod, there, ALICE, lambda: os.getxattr("/", name).decode(), joins=joins) == "ESRCH"
    assert as_user(ALICE, lambda: os.getxattr(there, name).decode()) == ""
