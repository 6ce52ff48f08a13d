"""Takeovers of a mount that crosses junctions (invariant T7). The attached volumes are in a second Raft group."""

from __future__ import annotations

import ctypes
import errno
import fcntl
import itertools
import mmap
import os
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import pytest

from keelfs.fuseclient.takeover import kinds
from keelfs.fuseclient.takeover.records import RECORDS_FILE
from keelfs.fuseclient.takeover.slots import DamagedRecords, SlotRecord, Slots
from keelfs.protos.lease_times import CACHED_S
from tests.kit.budget import Budget
from tests.kit.outcomes import errno_of
from tests.kit.real import low_limits
from tests.kit.real.cluster import Cluster, frozen
from tests.kit.real.held_mounts import Held, Mortal, attach, is_locked, mounted
from tests.kit.waiting import let_pass, wait_for
from tests.pairs import slow_mount
from tests.system.fuseclient.takeover.kill_points import CASES, PACKED, Case, batch, die_at_steps, refused_batch
from tests.system.fuseclient.takeover.programs import work_while_killed

pytestmark = pytest.mark.full

LIBC = ctypes.CDLL(None)  # Python's mmap keeps a descriptor open, and closing that would block
LIBC.mmap.restype = ctypes.c_void_p

_numbers = itertools.count()


def require_clean(cluster: Cluster, volume: str) -> None:
    cluster.keelfs("fsck", "--deep", cluster.url_of(volume))


def load_records(mount: Held) -> list[SlotRecord] | None:
    """Return the mount's takeover records, or None if the worker changed them while they were read."""
    with suppress(DamagedRecords), closing(Slots(mount.state / RECORDS_FILE)) as slots:
        return slots.load()
    return None


def has_handles(mount: Held) -> bool:
    return (records := load_records(mount)) is None or any(record.kind == kinds.HANDLE for record in records)


@pytest.fixture
def held(two_groups: Cluster) -> Iterator[Held]:
    with mounted(mount := Held(two_groups, f"held{next(_numbers)}"), "--buffer-size", "32MiB"):
        yield mount


def test_open_files_listings_and_locks_below_nested_junctions_survive_a_takeover(held: Held) -> None:
    cluster = held.cluster
    outer = attach(cluster)
    inner = Path(outer, attach(cluster, outer))
    here, there, names = held.path / inner, cluster.mountpoint / inner, {f"{number:0200}" for number in range(300)}
    (here / "d").mkdir()
    for name in names:
        (here / "d" / name).touch()
    with ExitStack() as stack:
        files = [stack.enter_context((folder / "f").open("w+b", buffering=0)) for folder in (held.path, here.parent, here)]
        listing = stack.enter_context(os.scandir(here / "d"))
        stack.callback(os.close, directory := os.open(here / "d", os.O_PATH))
        listed = [next(listing).name]
        fcntl.flock(files[-1], fcntl.LOCK_EX)
        for data in (b"one", b"two"):
            for file in files:
                file.write(data)
            held.crash()
        assert os.stat("..", dir_fd=directory).st_ino == here.stat().st_ino
        os.mkdir("new", dir_fd=directory)
        assert {*listed, *(entry.name for entry in listing)} - {"new"} == names
        assert is_locked(there / "f")
    assert [(folder / "f").read_bytes() for folder in (cluster.mountpoint, there.parent, there)] == [b"onetwo"] * 3
    wait_for(lambda: not is_locked(there / "f"), "the release")


def test_a_user_crosses_a_junction_while_its_volume_is_taken_over(held: Held) -> None:
    """Regression: the kernel used the mode of the junction's placeholder, and returned EACCES.

    It had ignored the real attributes, because an invalidation overtook them.
    """
    cluster, name = held.cluster, attach(held.cluster)
    (file := held.path / name / "f").write_text("open to all")
    with ExitStack() as stack:
        with frozen(cluster.group_pid("n1", 2)):
            held.crash()
            let_pass(CACHED_S, "the kernel must look the junction up again")
            reader = stack.enter_context(subprocess.Popen(["cat", file], user=65534, stdout=subprocess.PIPE))
            wait_for(lambda: "fuse_do_getattr" in Path(f"/proc/{reader.pid}/stack").read_text(), "the reader to wait")
        assert reader.communicate()[0] == b"open to all"


def test_an_unreachable_volume_delays_only_its_own_calls_after_a_takeover(held: Held) -> None:
    cluster, name = held.cluster, attach(held.cluster)
    written_fd, locked_fd = (os.open(held.path / name / file_name, os.O_CREAT | os.O_RDWR) for file_name in "ab")
    os.write(written_fd, PACKED)
    fcntl.flock(locked_fd, fcntl.LOCK_EX)
    with ThreadPoolExecutor() as threads:
        with frozen(cluster.group_pid("n1", 2)):
            held.crash()
            waiting = [threads.submit(os.write, written_fd, b"more"), threads.submit(os.close, locked_fd)]
            for _ in range(2):
                (held.path / "beside").write_bytes(bytes(40 << 20))  # more than the records hold
                held.crash()
            assert not waiting[0].done()
        for future in waiting:
            future.result()
    os.close(written_fd)
    assert (cluster.mountpoint / name / "a").read_bytes() == PACKED + b"more"
    wait_for(lambda: not is_locked(cluster.mountpoint / name / "b"), "the release")


@pytest.mark.parametrize("dies_again", [False, True])
def test_unmapping_a_file_of_an_unreachable_volume_eventually_releases_its_lock(held: Held, dies_again: bool) -> None:
    """The kernel sends only a RELEASE for the file, and never resends it."""
    cluster, name = held.cluster, attach(held.cluster)
    (held.path / name / "f").write_bytes(PACKED)
    with (held.path / name / "f").open("rb") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        address = LIBC.mmap(None, 1, mmap.PROT_READ, mmap.MAP_PRIVATE, file.fileno(), 0)
    with frozen(cluster.group_pid("n1", 2)):
        held.crash()
        assert LIBC.munmap(ctypes.c_void_p(address), 1) == 0
        wait_for(lambda: not has_handles(held), "the RELEASE")
        if dies_again:
            held.crash()
    wait_for(lambda: not is_locked(cluster.mountpoint / name / "f"), "the release")


@pytest.mark.leases
def test_an_unmount_right_after_a_takeover_stores_the_changes(
    two_groups: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    name, gate = attach(two_groups), tmp_path / "gate"
    monkeypatch.setattr(two_groups, "mount_patch", slow_mount.__name__)
    with mounted(mount := Held(two_groups, "ending")):
        (here := mount.path / name / "d").mkdir()
        for number in range(20):
            (here / str(number)).write_text("before")
        assert two_groups.holder(here / "19")
        gate.touch()
        (here / "f").write_bytes(slow_mount.held_by(gate))
        with frozen(two_groups.group_pid("n1", 2)):
            mount.crash()
            gate.unlink()
            subprocess.run(["umount", mount.path], check=True, timeout=60)
        assert two_groups.mounts.pop(mount.name).wait() == 0
        assert (two_groups.mountpoint / name / "d/f").read_bytes() == slow_mount.held_by(gate)
        two_groups.mount(mount.name, "--state-dir", mount.state)


def test_a_takeover_handles_volumes_destroyed_or_detached_during_the_pause(held: Held) -> None:
    cluster = held.cluster
    destroyed, detached = attach(cluster), attach(cluster)
    destroyed_fd, detached_fd = (os.open(held.path / name / "f", os.O_CREAT | os.O_RDWR) for name in (destroyed, detached))
    for fd in (destroyed_fd, detached_fd):
        os.fsync(fd)
        os.write(fd, PACKED)
    with held.pause():
        cluster.keelfs("volume", "destroy", cluster.url_of(destroyed), "--force", "--yes")
        cluster.keelfs("volume", "detach", f"{cluster.url}/{detached}")
    assert errno_of(os.fsync, destroyed_fd)
    errno_of(os.close, destroyed_fd)
    os.close(detached_fd)
    wait_for(lambda: not os.listdir(held.path / detached), "the detach")
    cluster.keelfs("volume", "attach", detached, f"{cluster.url}/again")
    wait_for(lambda: errno_of(os.stat, held.path / "again/f") == 0, "the attach")
    held.crash()
    assert (held.path / "again/f").read_bytes() == PACKED


def test_a_mount_whose_url_crosses_a_junction_is_taken_over_after_a_detach(two_groups: Cluster) -> None:
    name = attach(two_groups)
    with mounted(mount := Held(two_groups, "through"), url=f"{two_groups.url}/{name}"):
        with (mount.path / "f").open("wb", buffering=0) as file:
            file.write(PACKED)
            two_groups.keelfs("volume", "detach", f"{two_groups.url}/{name}")
            mount.crash()
        assert (mount.path / "f").read_bytes() == PACKED


def test_lost_takeover_records_cause_eio_in_attached_volumes(two_groups: Cluster) -> None:
    name = attach(two_groups)
    with mounted(mount := Held(two_groups, "damaged")):
        fd = os.open(mount.path / name / "f", os.O_CREAT | os.O_RDWR)
        os.fsync(fd)
        with mount.pause():
            (mount.state / RECORDS_FILE).unlink()
        assert errno_of(os.write, fd, b"x")
        wait_for(lambda: errno_of(os.stat, mount.path / name / "f") == 0, "the junction")
        for path in (mount.path / name, mount.path):
            directory = os.open(path, os.O_RDONLY)
            assert [errno_of(os.fsync, directory) for _ in range(2)] == [errno.EIO, 0]
            os.close(directory)
        assert errno_of(os.write, fd, b"x") == errno.EIO
        errno_of(os.close, fd)


@pytest.fixture
def open_max(two_groups: Cluster, monkeypatch: pytest.MonkeyPatch) -> int:
    """Lower the limit on open volumes for the mounts that start after this fixture."""
    monkeypatch.setattr(two_groups, "mount_patch", low_limits.__name__)
    return low_limits.OPEN_VOLUMES_MAX


def test_the_sessions_of_idle_volumes_are_removed_from_the_takeover_records(open_max: int, held: Held) -> None:
    names = [attach(held.cluster) for _ in range(open_max + 3)]
    for turn in range(2):
        for name in names:
            (held.path / name / str(turn)).write_bytes(PACKED)
        held.crash()
    assert all((held.path / name / turn).read_bytes() == PACKED for name in names for turn in "01")
    with held.cluster.admin() as client:
        status = client.of_group(2).status
        wait_for(
            lambda: sum(session.volume in names for session in status().sessions) <= open_max, "idle sessions", every_s=0.5
        )
    kept = kinds.CLOSED, kinds.POSITION, kinds.HELD  # the kernel still holds their files
    wait_for(
        lambda: 0 < len({record.section for record in load_records(held) or () if record.kind not in kept}) <= open_max + 1,
        "their sessions' records to end",
    )


@pytest.fixture(scope="module", params=["async", "sync"])
def mortal(two_groups: Cluster, request: pytest.FixtureRequest) -> Iterator[tuple[Mortal, str]]:
    name = attach(two_groups)
    with mounted(mount := Mortal(two_groups, request.param), "-o", request.param):
        yield mount, name
    require_clean(two_groups, name)


@pytest.mark.parametrize("case", [*CASES, batch, refused_batch], ids=lambda case: case.__name__)
@pytest.mark.rotating(7)
def test_calls_below_a_junction_survive_two_worker_crashes_at_every_step(mortal: tuple[Mortal, str], case: Case) -> None:
    die_at_steps(mortal[0], case, itertools.count(1), twice=True, below=mortal[1])


@pytest.mark.parametrize("first_step", range(1, 5))
@pytest.mark.rotating(4)
def test_the_first_junction_crossing_survives_a_worker_crash_at_every_step(two_groups: Cluster, first_step: int) -> None:
    name = attach(two_groups)
    for step in itertools.count(first_step, 4):
        with mounted(mount := Mortal(two_groups, f"first{step}")):
            mount.wait_until_serving()
            mount.die_after(step)
            (mount.path / name / str(step)).mkdir()
            has_died = mount.cancel_deaths()
        assert (two_groups.mountpoint / name / str(step)).is_dir()
        if not has_died:
            assert step > 10
            return


@pytest.mark.budget(full_s=10)
def test_programs_run_below_a_junction_while_workers_are_killed_and_the_volume_moves(held: Held, budget: Budget) -> None:
    cluster, name = held.cluster, attach(held.cluster)

    def move() -> None:
        with held.pause():
            cluster.keelfs("volume", "move", cluster.url_of(name), "--group", 1)

    work_while_killed(held, budget, move, below=name)
    require_clean(cluster, name)
