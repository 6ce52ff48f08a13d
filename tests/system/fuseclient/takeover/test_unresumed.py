"""Attached volumes that a successor cannot resume, temporarily or permanently."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import itertools
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import AsyncMock, MagicMock
from urllib.parse import urlsplit

import pytest

from keelfs.base.errors import FsError
from keelfs.base.exit_codes import ExitCode
from keelfs.client.junctions.routing import Junctions
from keelfs.client.junctions.volumes import AttachedVolumes
from keelfs.fuseclient.kernel.negotiation import DriverOptions
from keelfs.fuseclient.takeover.records import RECORDS_FILE, open_records
from keelfs.fuseclient.takeover.tree import RecordedTree
from keelfs.fuseclient.takeover.volume import RecordedVolume
from keelfs.objects.ownership import record_key
from tests.kit.outcomes import errno_of
from tests.kit.real.cluster import Cluster, frozen
from tests.kit.real.held_mounts import Held, Mortal, attach, is_locked, mounted
from tests.kit.waiting import DEADLINE_S, wait_for


@pytest.fixture
def encrypted(two_groups: Cluster, tmp_path: Path) -> Iterator[tuple[Held, Path]]:
    """A mount of an encrypted volume, and the path of a junction to a volume with a different key."""
    keys = [tmp_path / name for name in ("outer", "inner")]
    for key in keys:
        two_groups.keelfs("volume", "key", "create", key)
    outer = attach(two_groups, "", "--key-file", keys[0])
    inner = attach(two_groups, outer, "--key-file", keys[1])
    mount = Held(two_groups, outer)
    (key_file := mount.path.with_suffix(".key")).write_bytes(b"".join(map(Path.read_bytes, keys)))
    key_file.chmod(0o600)
    with mounted(mount, "--key-file", key_file, url=f"{two_groups.url}/{outer}"):
        yield mount, mount.path / inner


@contextlib.contextmanager
def without_inner_key(mount: Held) -> Iterator[None]:
    key_file = mount.path.with_suffix(".key")
    keys = key_file.read_bytes()
    key_file.write_bytes(keys[: len(keys) // 2])
    try:
        mount.crash()
        yield
    finally:
        key_file.write_bytes(keys)


@pytest.mark.full
@pytest.mark.parametrize("dies_again", [False, True])
@pytest.mark.rotating(2)
def test_closing_files_of_an_unresumed_volume_does_not_block_other_reads(
    encrypted: tuple[Held, Path], dies_again: bool
) -> None:
    """An unanswered RELEASE counts against the kernel's limit for background requests, as reads do."""
    mount, inner = encrypted
    (mount.path / "beside").write_bytes(bytes(1 << 20))
    (inner / "f").touch()
    fds = [os.open(inner / "f", os.O_RDONLY) for _ in range(DriverOptions().max_background + 1)]
    fcntl.flock(fds[0], fcntl.LOCK_EX)
    with without_inner_key(mount):
        for fd in fds:
            errno_of(os.close, fd)
        subprocess.run(["cat", mount.path / "beside"], stdout=subprocess.DEVNULL, check=True, timeout=DEADLINE_S)
        if dies_again:
            mount.crash()
    wait_for(lambda: errno_of(is_locked, inner / "f") == 0 and not is_locked(inner / "f"), "the release", every_s=0.2)


@pytest.mark.full
def test_a_program_with_an_open_file_can_exit_while_the_volume_is_unreachable(two_groups: Cluster) -> None:
    name = attach(two_groups)
    script = "import os, sys; os.open(sys.argv[1], os.O_CREAT | os.O_RDWR); print(flush=True); sys.stdin.read()"
    with mounted(mount := Held(two_groups, name)):
        command = [sys.executable, "-c", script, str(mount.path / name / "f")]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as program:
            assert program.stdout is not None
            program.stdout.readline()
            with frozen(two_groups.group_pid("n1", 2)):
                mount.crash()
                program.communicate(timeout=DEADLINE_S)
        assert (mount.path / name / "f").exists()


async def test_a_recorded_loss_survives_failed_attempts_to_open_its_volume(tmp_path: Path) -> None:
    """Opening fails if the volume's session has ended, for example because its grant was revoked."""
    records = open_records(tmp_path, continues=False)
    with contextlib.closing(records.slots):
        records.add("v").changes.note_loss()
        tree = RecordedTree(records, RecordedVolume(records.top, continues=True), is_proven=True)
        for _ in range(2):
            await tree.of_volume("v").close()
            assert tree.of_volume("v").records.changes.loss_slot is not None


@pytest.mark.parametrize("call", ["syncfs", "fsyncdir"])
async def test_syncing_a_mount_fails_while_takeover_records_hold_unsaved_writes(tmp_path: Path, call: str) -> None:
    """This test uses no real mount, because Linux 7.3 and older do not send syncfs."""
    records = open_records(tmp_path, continues=False)
    with contextlib.closing(records.slots):
        records.add("v").writes.file(7).wrote(0, memoryview(b"unsaved"), 0, append=False, kill_priv=False)
        top = MagicMock(**{"operations.syncfs": AsyncMock(), "files.cache.held.holds.return_value": False})
        junctions = Junctions(
            AttachedVolumes(
                top,
                AsyncMock(side_effect=FsError(errno.ENOKEY, "no key")),
                RecordedTree(records, RecordedVolume(records.top, continues=True), is_proven=True),
            )
        )
        junctions.register_inode(7, "v")
        with pytest.raises(FsError, match="no key"):
            await (junctions.syncfs() if call == "syncfs" else junctions.fsyncdir(junctions.root, 1))


@pytest.mark.full
@pytest.mark.parametrize("first_step", range(1, 4))
@pytest.mark.rotating(3)
def test_a_crash_in_the_first_junction_crossing_does_not_skip_the_store_owner_check(
    two_groups: Cluster, first_step: int
) -> None:
    name, other = attach(two_groups), attach(two_groups)
    own_record, foreign_record = (
        next(Path(urlsplit(f"{two_groups.store}{volume}").path).rglob(Path(record_key("v")).name)) for volume in (name, other)
    )
    own_record.write_bytes(foreign_record.read_bytes())
    for step in itertools.count(first_step, 3):
        with mounted(mount := Mortal(two_groups, f"{name}-{step}")):
            mount.wait_until_serving()
            mount.die_after(step)
            refusal = errno_of(os.mkdir, mount.path / name / "d")
            has_died = mount.cancel_deaths()
        assert own_record.read_bytes() == foreign_record.read_bytes(), "something has taken ownership of the store"
        assert refusal, f"after a death at step {step}"
        if not has_died:
            return


@pytest.mark.full
def test_unsaved_writes_to_an_attached_volume_survive_a_takeover_without_the_volume_key(encrypted: tuple[Held, Path]) -> None:
    mount, inner = encrypted
    with (inner / "f").open("wb", buffering=0) as file:
        file.write(b"secret" * 999)
        with without_inner_key(mount):
            assert b"secret" not in (mount.state / RECORDS_FILE).read_bytes()
            assert errno_of(file.write, b"refused") == errno.ENOKEY
        wait_for(lambda: errno_of(os.fsync, file.fileno()) == 0, "the key", every_s=0.2)
    assert (inner / "f").read_bytes() == b"secret" * 999


@pytest.mark.full
def test_an_unmount_reports_the_unsaved_changes_of_an_unresumed_volume(encrypted: tuple[Held, Path]) -> None:
    mount, inner = encrypted
    fd = os.open(inner / "f", os.O_CREAT | os.O_WRONLY)
    os.write(fd, b"unsaved")
    with without_inner_key(mount):
        assert errno_of(os.close, fd) == errno.ENOKEY
        subprocess.run(["umount", mount.path], check=True, timeout=60)
        assert mount.cluster.mounts.pop(mount.name).wait() == ExitCode.PARTIAL
    mount.cluster.mount(mount.name, "--state-dir", mount.state)  # for the fixture
