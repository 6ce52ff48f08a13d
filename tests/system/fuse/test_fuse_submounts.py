"""Submounts on paths of a volume stay mounted for as long as those paths exist (fuseclient/kernel/dentries.py).

The kernel silently detaches a submount when it drops the cached name, and programs then write into the volume underneath.
"""

from __future__ import annotations

import contextlib
import errno
import os
import signal
import subprocess
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest

from keelfs.core.inode import acl
from keelfs.protos.lease_times import CACHED_S, TRUSTED_S
from tests.kit.outcomes import errno_of
from tests.kit.real import low_limits
from tests.kit.real.cluster import DURABILITY, Cluster, keelfs
from tests.kit.real.held_mounts import Held, mounted
from tests.kit.real.team import Team
from tests.kit.real.users import User, refusal_to
from tests.kit.real.wait_channels import wait_channel
from tests.kit.waiting import let_pass, wait_for

pytestmark = pytest.mark.full

#: Runs in the directory, in a mount namespace of its own, until its input ends.
SCRIPT = """
mount -t tmpfs none deep/scratch && echo kept > deep/scratch/file
mount --bind deep/scratch/file secret
mkdir -p deep/scratch/low/d deep/scratch/merged
mount -t overlay none -o "lowerdir=$PWD/deep/scratch/low,upperdir=$PWD/up,workdir=$PWD/work" deep/scratch/merged
echo ready; read
"""


@contextlib.contextmanager
def submounts(top: Path) -> Iterator[Callable[[], None]]:
    """Mount a tmpfs, a bind mount on a file, and an overlayfs with its upper directory in `top`.

    Yield a function that asserts that all three still work.
    """
    for name in ("deep/scratch", "up", "work"):
        (top / name).mkdir(parents=True)
    (top / "secret").touch()
    argv = ["unshare", "--mount", "bash", "-ec", SCRIPT]
    with subprocess.Popen(argv, cwd=top, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as pod:
        assert pod.stdout.readline() == b"ready\n"
        inside = Path(f"/proc/{pod.pid}/root{top}")

        def check() -> None:
            assert [(inside / name).read_text() for name in ("deep/scratch/file", "secret")] == ["kept\n"] * 2
            (inside / "deep/scratch/merged/d/new").write_text("through the overlay")
            (inside / "deep/scratch/merged/d/new").unlink()

        check()
        yield check


def acquire_lease(cluster: Cluster, directory: Path) -> None:
    """Create files in the directory through the cluster's default mount, until that mount has the exclusive lease."""
    numbers = iter(range(100_000))

    def create_and_check() -> bool:
        for _ in range(20):
            (directory / f"new{next(numbers)}").touch()
        return DURABILITY != "async" or cluster.holder(directory) is not None

    wait_for(create_and_check, "an exclusive lease")


@pytest.mark.parametrize("options", [(), ("--entry-cache", "1h"), ("--driver", "pyfuse3")], ids=["default", "long", "pyfuse3"])
def test_submounts_survive_leases_deleted_snapshots_and_reconnects(
    cluster: Cluster, here: Path, options: tuple[str, ...]
) -> None:
    top = cluster.mount("pod", *options) / here.name
    (here / "other").mkdir()
    with submounts(top) as check:
        for directory in ("other", "deep", "."):
            os.listdir(top / directory)
            acquire_lease(cluster, here / directory)
            check()
        keelfs("snapshot", "create", here, "gone")
        os.listdir(top / ".snapshots/gone")
        keelfs("snapshot", "delete", here, "gone")
        check()
        cluster.server.kill()
        cluster.server.start()
        check()
    cluster.unmount("pod")


@pytest.mark.needs("fuse-prune")
def test_submounts_survive_the_pruning_of_inodes(cluster: Cluster, here: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cluster, "mount_patch", low_limits.__name__)
    top = cluster.mount("pruned") / here.name
    with submounts(top) as check, open(top / "open", "wb") as file:
        paths = [top / f"{number}" for number in range(5 * low_limits.NODES_MAX)]
        for path in paths:
            path.write_bytes(bytes(4096))
        cached_pages = subprocess.check_output(["fincore", "--noheadings", "--output=PAGES", *paths[: low_limits.NODES_MAX]])
        assert cached_pages.split().count(b"0") > low_limits.NODES_MAX // 2
        assert os.readlink(f"/proc/self/fd/{file.fileno()}") == str(top / "open")
        check()
    cluster.unmount("pruned")


def test_submounts_survive_a_paused_mount_and_a_flood_of_changes(
    cluster: Cluster, here: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cluster, "mount_patch", low_limits.__name__)
    top = cluster.mount("paused") / here.name
    with submounts(top) as check:
        cluster.mounts["paused"].send_signal(signal.SIGSTOP)
        let_pass(2 * TRUSTED_S, "the lease on the caches lapses")
        cluster.mounts["paused"].send_signal(signal.SIGCONT)
        check()
        for number in range(1300):  # this driver queues only cached names, so there is no limit to exceed
            (here / f"{number}").touch()
            if not number % 200:
                check()
        check()
    cluster.unmount("paused")


@pytest.mark.parametrize("words", [("rmdir", "deep"), ("mv", "-T", "up", "deep")], ids=["rmdir", "rename"])
def test_submounts_survive_a_change_whose_caller_is_killed(cluster: Cluster, here: Path, words: tuple[str, ...]) -> None:
    """Regression: the caller got EINTR, so the kernel dropped the names, although the change then failed."""
    top = cluster.mount(words[0], "--entry-cache", "1h", "--attr-cache", "1h") / here.name
    with submounts(top) as check:
        for name in ("deep", "up", "."):
            os.listdir(here / name)  # ends the leases, under which the mount would answer by itself
        for name in ("deep", "up"):
            (top / name).stat()
        cluster.server.send_signal(signal.SIGSTOP)
        try:
            with subprocess.Popen(words, cwd=top) as caller:
                wait_for(lambda: "request_wait" in wait_channel(Path(f"/proc/{caller.pid}")), "the waiting call")
                let_pass(0.2, "the call may have been one that the mount answers itself")
                caller.kill()
        finally:
            cluster.server.send_signal(signal.SIGCONT)
        check()
    cluster.unmount(words[0])


def test_submounts_survive_a_takeover(cluster: Cluster, here: Path) -> None:
    held_mount = Held(cluster, "held")
    with mounted(held_mount), submounts(held_mount.path / here.name) as check:
        held_mount.crash()
        check()


@pytest.mark.parametrize("reach", ["lookup", "listing"])
@pytest.mark.parametrize("fault", ["reconnect", "takeover"])
def test_a_cached_inode_has_no_stale_acl_after_a_reconnect_or_takeover(
    cluster: Cluster, here: Path, fault: str, reach: str
) -> None:
    """Regression: the kernel kept using an inode's cached ACL when it reached the inode under a new name.

    The kernel keeps its names and inodes across these faults, so that submounts survive.
    """
    entries = [(acl.USER_OBJ, 6), (acl.USER, 4, 2000), (acl.GROUP_OBJ, 0), (acl.MASK, 4), (acl.OTHER, 0)]
    here.chmod(0o755)
    (here / "old").touch()
    os.setxattr(here / "old", acl.ACCESS, acl.encode(tuple(acl.AclEntry(*entry) for entry in entries)))
    held_mount = Held(cluster, "acl")
    with mounted(held_mount):
        top = held_mount.path / here.name
        assert os.getxattr(top / "old", acl.ACCESS)
        if fault == "takeover":
            held_mount.crash()
        else:
            cluster.server.kill()
            cluster.server.start()
        os.statvfs(top)
        os.removexattr(here / "old", acl.ACCESS)  # the mode stays 0640
        (here / "old").rename(here / "new")
        if reach == "listing":
            os.listdir(top)
        assert refusal_to(User(2000, 2000), (top / "new").read_bytes) == errno.EACCES
        with pytest.raises(OSError, match="No data"):
            os.getxattr(top / "new", acl.ACCESS)
        os.chown(here / "new", 2000, 2000)
        cluster.server.kill()
        cluster.server.start()
        os.listdir(top.parent)
        assert not refusal_to(User(2000, 2000), partial(os.chmod, top / "new", 0o600)), "the lookup has brought the new owner"


def test_submounts_survive_failing_lookups_while_the_grant_is_revoked(cluster: Cluster) -> None:
    team = Team(cluster, "revoked")
    top = cluster.mount("revoked", "--token-file", team.token, "--attr-cache", "1h", url=team.url)
    with submounts(top) as check:
        keelfs("grant", "revoke", team.name, team.url)
        let_pass(CACHED_S, "the names expire")
        wait_for(lambda: errno_of((top / "deep/scratch").stat) and errno_of((top / "secret").stat), "the denial")
        team.grant()
        wait_for(lambda: not errno_of((top / "old").read_text), "the access to be back")
        check()
    cluster.unmount("revoked")


def test_two_mounts_that_change_each_others_names_do_not_wait_for_each_other(cluster: Cluster, here: Path) -> None:
    """Each change holds the directory's lock in its kernel, and expiring a name needs it too. So names must not stay cached."""
    there = cluster.mount("second") / here.name

    def replace(top: Path) -> None:
        for _ in range(100):
            (top / top.parent.name).touch()
            (top / top.parent.name).rename(top / "latest")
            os.listdir(top)

    with ThreadPoolExecutor(2) as pool:
        list(pool.map(replace, (here, there)))
    assert "acknowledges too slowly" not in cluster.log("n1")
    cluster.unmount("second")


def test_submounts_survive_a_rename_to_the_former_name_of_a_moved_directory(cluster: Cluster, here: Path) -> None:
    """Regression: the invalidation of the former name waited for the rename's lock, and then hit the renamed directory."""
    for name in ("first/name", "first/new", "second"):
        (here / name).mkdir(parents=True)
    top = cluster.mount("renaming") / here.name
    with submounts(top / "first/new") as check, contextlib.ExitStack() as stack:
        first, former = (os.open(top / name, os.O_PATH) for name in ("first", "first/name"))
        stack.callback(os.close, first)
        stack.callback(os.close, former)
        (here / "first/name").rename(here / "second/name")
        (top / "second/name").stat()
        for old, new in (("new", "name"), ("name", "new")):
            os.rename(old, new, src_dir_fd=first, dst_dir_fd=first)
        check()
    cluster.unmount("renaming")
