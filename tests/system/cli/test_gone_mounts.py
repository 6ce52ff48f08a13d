"""Nobody waits for the session of a mount that is known to be gone."""

from __future__ import annotations

import contextlib
import fcntl
import os
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from keelfs.config.mounted import MountRecord
from tests.kit.real import short_detach
from tests.kit.real.cluster import Cluster, keelfs
from tests.kit.real.held_mounts import Held, attach, children, is_locked
from tests.kit.real.pod_traits import Trait
from tests.kit.waiting import wait_for

pytestmark = pytest.mark.full


@pytest.fixture(scope="module")
def site(module_home: Path) -> Iterator[Cluster]:
    """A cluster whose sessions do not expire during a test."""
    with Cluster(module_home, options=("--session-ttl", "1h"), groups=2) as running:
        running.start()
        running.confine()
        running.mount("mnt", traits=Trait.NONE)
        yield running


@contextlib.contextmanager
def locked(path: Path) -> Iterator[None]:
    fd = os.open(path, os.O_CREAT | os.O_RDWR)
    try:
        fcntl.flock(fd, fcntl.LOCK_EX)
        os.fsync(fd)
        yield
    finally:
        with contextlib.suppress(OSError):  # the mount may be dead
            os.close(fd)


def fill_under_a_lease(directory: Path) -> None:
    directory.mkdir()
    for number in range(300):
        (directory / str(number)).touch()


@pytest.mark.parametrize("traits", [Trait.NONE, Trait.TOKEN | Trait.UNSEEN], ids=["plain", "pod"])
def test_mounting_again_frees_the_locks_and_claims_of_a_killed_mount(site: Cluster, traits: Trait) -> None:
    name = f"killed{traits.value}"
    fill_under_a_lease(directory := site.mount(name, traits=traits) / name)
    with locked(directory / "lock"):
        (directory / "last").touch()
        site.kill_mount(name)
    site.mount(name, traits=traits)
    wait_for(lambda: "the session of a dead mount has ended" in site.log(name), "the end of the session")
    assert not is_locked(directory / "lock")
    (site.mountpoint / name / "next").touch()
    site.unmount(name)


def test_mounting_again_ends_the_sessions_of_attached_volumes(site: Cluster) -> None:
    volume = attach(site)
    with locked(site.mount("joined", traits=Trait.NONE) / volume / "lock"):
        site.kill_mount("joined")
    site.mount("joined", traits=Trait.NONE)
    wait_for(lambda: not is_locked(site.mountpoint / volume / "lock"), "the lock")
    site.unmount("joined")


def test_a_lazily_unmounted_mount_keeps_its_session(site: Cluster) -> None:
    with locked(site.mount("lazy", traits=Trait.NONE) / "lazy-lock"):
        keelfs("umount", "--lazy", site.home / "lazy")
        first = site.mounts.pop("lazy")
        assert is_locked(site.mount("lazy", traits=Trait.NONE) / "lazy-lock")
    assert first.wait() == 0
    site.unmount("lazy")


def test_a_session_with_a_holder_ends_only_when_it_cannot_be_resumed(site: Cluster) -> None:
    held = Held(site, "held")
    with locked(site.mount("held", "--state-dir", held.state, traits=Trait.NONE) / "held-lock"):
        held.crash()
        assert is_locked(site.mountpoint / "held-lock")
        os.kill(held.holder, signal.SIGSTOP)
        held.kill_worker()
        wait_for(lambda: not children(held.holder), "the worker to die")
        site.kill_mount("held")
    wait_for(lambda: MountRecord(held.path).pid() is None, "the holder to die")
    site.mount("held", "--state-dir", held.state, traits=Trait.NONE)
    wait_for(lambda: not is_locked(site.mountpoint / "held-lock"), "the lock")
    held.end()


def sessions_of(site: Cluster, name: str) -> int:
    return keelfs("status", site.address, "--json").stdout.count(f"{site.home / name} (process")


def test_an_unmount_during_a_pause_of_the_servers_ends_its_session(site: Cluster) -> None:
    fill_under_a_lease(directory := site.mount("paused", traits=Trait.NONE) / "paused")
    subprocess.run(["sync", directory], check=True)
    assert sessions_of(site, "paused")
    site.freeze("n1")
    try:
        wait_for(lambda: "the connection to the metadata service is lost" in site.log("paused"), "the lease to lapse")
        subprocess.run(["umount", "--no-canonicalize", directory.parent], check=True)
        wait_for(lambda: "repeating the detach" in site.log("paused"), "the mount to close its session")
    finally:
        site.thaw("n1")
    assert site.mounts.pop("paused").wait() == 0
    assert not sessions_of(site, "paused")


def test_umount_reports_a_session_that_stays_open_and_the_next_mount_ends_it(tmp_path: Path) -> None:
    with Cluster(tmp_path, options=("--session-ttl", "1h")) as cluster:
        cluster.start()
        cluster.mount_patch = short_detach.__name__
        cluster.mount("mnt", traits=Trait.NONE)
        cluster.kill("n1")
        assert "have not confirmed the end of session" in keelfs("umount", cluster.mountpoint).stderr
        assert cluster.mounts.pop("mnt").wait() == 0
        assert "have not confirmed the end of session" in cluster.log("mnt")
        cluster.server.start()
        cluster.mount("mnt", traits=Trait.NONE)
        wait_for(lambda: sessions_of(cluster, "mnt") == 1, "the end of the first session")
