"""The servers return to an older state under a mount whose worker does not know all inodes that the kernel holds."""

from __future__ import annotations

import contextlib
import errno
import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from keelfs.base.exit_codes import ExitCode
from keelfs.fuseclient.takeover import kinds
from keelfs.fuseclient.takeover.records import RECORDS_FILE
from keelfs.fuseclient.takeover.slots import Slots
from tests.kit.outcomes import errno_of
from tests.kit.real.cluster import Cluster
from tests.kit.real.held_mounts import Held, mounted
from tests.kit.servers.disk_images import clone_disk
from tests.kit.waiting import wait_for

pytestmark = pytest.mark.full


@pytest.fixture
def mount(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Held]:
    """A mount with the files "survivor" and "lost". The state in "older" has only the first."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    (tmp_path / "cluster").mkdir()
    with Cluster(tmp_path / "cluster") as cluster:
        cluster.start()
        with mounted(held := Held(cluster, "held")):
            store(held.path / "survivor", b"old")
            cluster.stop()
            clone_disk(cluster.data(), cluster.home / "older")
            cluster.start_nodes()
            store(held.path / "lost", b"lost")
            yield held


def store(path: Path, data: bytes) -> None:
    with path.open("wb", buffering=0) as file:
        file.write(data)
        os.fsync(file.fileno())


def go_back(cluster: Cluster) -> None:
    cluster.kill("n1")
    shutil.rmtree(cluster.data())
    clone_disk(cluster.home / "older", cluster.data())
    cluster.start_nodes()


def test_programs_get_estale_and_written_data_is_set_aside(mount: Held, tmp_path: Path) -> None:
    reader = os.open(mount.path / "lost", os.O_RDONLY)
    with mount.pause():
        (mount.state / RECORDS_FILE).unlink()
    assert (mount.path / "lost").read_bytes() == b"lost"
    writer = os.open(mount.path / "survivor", os.O_WRONLY | os.O_APPEND)
    os.write(writer, b"unsaved")
    go_back(mount.cluster)
    wait_for(lambda: any(path.read_bytes().endswith(b"unsaved") for path in tmp_path.glob("state/**/survivor*")), "the copy")
    for _ in range(2):
        os.posix_fadvise(reader, 0, 0, os.POSIX_FADV_DONTNEED)  # Linux may still have the lost file's own pages
        assert errno_of(os.pread, reader, 4, 0) == errno.ESTALE
        assert errno_of(Path(f"/proc/self/fd/{reader}").read_bytes) == errno.ESTALE
        assert errno_of((mount.path / "survivor").read_bytes) == errno.ESTALE
        assert errno_of((mount.path / "new").touch) == errno.ESTALE
        mount.crash()
    for fd in (reader, writer):
        errno_of(os.close, fd)
    mount.exit_code = ExitCode.PARTIAL  # it lists the file that was set aside
    assert (mount.cluster.mount("again") / "survivor").read_bytes() == b"old"


def test_a_successor_that_refuses_programs_stores_what_was_written_after_the_rollback(mount: Held) -> None:
    lost = os.open(mount.path / "lost", os.O_PATH)
    go_back(mount.cluster)
    wait_for(lambda: not (mount.path / "lost").exists(), "the rollback")
    (mount.path / "directory").mkdir()
    (mount.path / "directory" / "closed").write_bytes(b"closed")
    writer = os.open(mount.path / "survivor", os.O_WRONLY | os.O_APPEND)
    os.write(writer, b"unsaved")
    with mount.pause(), contextlib.closing(Slots(mount.state / RECORDS_FILE)) as slots:
        [mark] = [record for record in slots.load() if record.kind == kinds.ALL_HELD]
        slots.drop(mark.slot)
    assert errno_of(Path(f"/proc/self/fd/{lost}").read_bytes) == errno.ESTALE
    os.fsync(writer)
    for fd in (lost, writer):
        os.close(fd)
    again = mount.cluster.mount("again")
    assert [(again / name).read_bytes() for name in ("survivor", "directory/closed")] == [b"oldunsaved", b"closed"]
