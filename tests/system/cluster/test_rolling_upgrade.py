"""Two consecutive releases (tests/kit/real/releases.py) work together. `make upgrade-test` runs this test.

Three nodes and a mirror are upgraded and downgraded one by one, while a mount of each release writes files and reads those of
the other. Another test upgrades 0.5.0 exactly as docs/operations/upgrade.md says.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import random
import subprocess
import sys
import threading
from collections.abc import Callable, Sequence
from pathlib import Path

import pytest

from jepsen.programs import Program, ProgramError
from tests.kit.real.cluster import Cluster
from tests.kit.real.release_sites import Site
from tests.kit.real.releases import FIRST, ROOT, Releases, newest_format, releases, running, unpack
from tests.kit.real.sites import without_stores
from tests.kit.waiting import wait_for

SIZES = (100, 50_000, 300, 1_500_000)  # inline, in a pack, inline, in a block of its own
KEPT = 60  # live files per mount: enough for the leader to cache and pack the listing


def contents(name: str) -> bytes:
    return random.Random(name).randbytes(SIZES[int(name.partition("-")[2]) % len(SIZES)])


class Writer(threading.Thread):
    """Writes files in its own directory, renames them into a shared one, and verifies the other writer's newest file."""

    def __init__(self, mount: Path) -> None:
        super().__init__(daemon=True, name=mount.name)
        self.mount, self.other = mount, self
        self.published: list[str] = []
        self.error: Exception | None = None
        self.stop_requested = threading.Event()

    def run(self) -> None:
        try:
            (self.mount / self.name).mkdir()
            while not self.stop_requested.wait(0.2):
                self._step(f"{self.name}-{len(self.published)}")
        except Exception as error:
            self.error = error

    def _step(self, name: str) -> None:
        draft, shared = self.mount / self.name / name, self.mount / "shared"
        draft.write_bytes(contents(name))
        os.setxattr(draft, "user.name", name.encode())
        draft.rename(shared / name)
        self.published.append(name)
        if len(self.published) > KEPT:
            (shared / self.published[-KEPT - 1]).unlink()
        for newest in self.other.published[-1:]:
            assert newest in os.listdir(shared)
            assert (shared / newest).read_bytes() == contents(newest)
            assert os.getxattr(shared / newest, "user.name") == newest.encode()


def advance(writers: Sequence[Writer], steps: int) -> None:
    """Wait until each writer has published `steps` more files, and assert that none has failed."""
    for writer, goal in [(writer, len(writer.published) + steps) for writer in writers]:
        wait_for(lambda writer=writer, goal=goal: writer.error or len(writer.published) >= goal, f"the mount {writer.name}")
        assert writer.error is None, f"on the mount {writer.name}: {writer.error!r}"


def replace(cluster: Cluster, name: str, release: Path) -> None:
    """Stop a node, and configure it to use `release` at its next start."""
    old_process = cluster.nodes[name]
    assert old_process.stop() == 0
    cluster.nodes[name] = Program(old_process.arguments, old_process.log, env=running(release))


def command(release: Path, cluster: Cluster, *arguments: object) -> str:
    words = [sys.executable, "-m", "keelfs", *map(str, arguments)]
    process = subprocess.run(words, env=cluster.env | running(release), capture_output=True, text=True, check=False)
    assert process.returncode == 0, f"{arguments}: {process.stdout}{process.stderr}"
    return process.stdout


def refusal(cluster: Cluster, *arguments: object) -> str:
    process = cluster.keelfs(*arguments, check=False)
    assert process.returncode, f"{arguments} was not refused: {process.stdout}{process.stderr}"
    return " ".join(process.stderr.split())


def start_mirror(source: Cluster, old: Path) -> Cluster:
    (source.home / "mirror").mkdir()
    mirror = Cluster(source.home / "mirror")
    source.keelfs("cluster", "certs", "node", "m1", "--dir", source.plan.certs, "--host", "127.0.0.1")
    node_options = ("--data", mirror.data(), "--name", "m1", "--listen", mirror.address, "--certs", source.plan.certs)
    command(old, source, "mirror", "create", "--source", source.address, *node_options)
    replace(mirror, "n1", old)
    mirror.server.start()
    return mirror


def wait_for_mirror(source: Cluster, mirror: Cluster) -> None:
    """Wait until the mirror has caught up. It halts if the digest of any record differs, which fails the test."""
    with source.admin(source.leader()) as leader:
        index = leader.status(brief=True).index_applied

    def has_caught_up() -> bool:
        status = json.loads(source.keelfs("mirror", "status", mirror.address, "--json", check=False).stdout or "{}")
        assert not status.get("halted"), status
        return status.get("index", 0) >= index

    wait_for(has_caught_up, "the mirror", every_s=0.2)


def roll(cluster: Cluster, release: Path, writers: Sequence[Writer]) -> None:
    """Switch the nodes to `release` one by one. While the releases are mixed, a node of each gets to lead."""
    for name in cluster.nodes:
        replace(cluster, name, release)
        advance(writers, 2)
        cluster.nodes[name].start()
        for leader in dict.fromkeys((name, "n3")):
            cluster.healthy()
            if cluster.leader() != leader:
                cluster.keelfs("cluster", "transfer", cluster.address, "--to", leader)
            advance(writers, len(SIZES))
        cluster.same_state()


def finalize(cluster: Cluster, pair: Releases) -> None:
    """Finalize the upgrade of a cluster whose nodes all run the new release.

    If that release has a new format, check that the format is disabled before finalizing, and prevents a downgrade afterwards.
    """
    before, after = map(newest_format, pair)
    assert before < after or not pair.is_synthetic
    hold = ("snapshot", "hold", f"{cluster.url}/shared", "early", "test")
    cluster.keelfs("snapshot", "create", f"{cluster.url}/shared", "early")
    if pair.is_synthetic:
        assert "keelfs cluster finalize" in refusal(cluster, *hold)
    if before < after:
        restart(cluster, "n1", pair.old)
        assert "install the same release on all nodes" in refusal(cluster, "cluster", "finalize", cluster.address)
        restart(cluster, "n1", pair.new)
    assert state_format(cluster) == before
    command(pair.new, cluster, "cluster", "finalize", cluster.address)
    assert state_format(cluster) == after
    cluster.keelfs(*hold)
    if before < after:
        cluster.same_state()
        replace(cluster, "n1", pair.old)
        with pytest.raises(ProgramError, match=f"the state has format {after}, and this release supports"):
            cluster.nodes["n1"].start()
        cluster.nodes["n1"].env |= running(pair.new)
        cluster.nodes["n1"].start()
        cluster.healthy()


def restart(cluster: Cluster, name: str, release: Path) -> None:
    """Restart a node with `release`, and make n3, which runs the new release, the leader."""
    replace(cluster, name, release)
    cluster.nodes[name].start()
    cluster.healthy()
    if cluster.leader() != "n3":
        cluster.keelfs("cluster", "transfer", cluster.address, "--to", "n3")


def state_format(cluster: Cluster) -> int:
    with cluster.admin(cluster.leader()) as leader:
        return leader.status().format


def from_first(directory: Path) -> Releases:
    directory.mkdir()
    unpack(FIRST, directory)
    return Releases(directory, ROOT)


@pytest.mark.full
@pytest.mark.timeout(900)
@pytest.mark.parametrize("write_releases", [releases, from_first])
def test_two_consecutive_releases_work_together(home: Path, write_releases: Callable[[Path], Releases]) -> None:
    old, new = pair = write_releases(home / "release")
    with Cluster(home, 3) as cluster, contextlib.ExitStack() as stack:
        for name in cluster.nodes:
            replace(cluster, name, old)
        cluster.found()
        command(old, cluster, "format", cluster.url, "--store", cluster.store)
        mirror = stack.enter_context(start_mirror(cluster, old))
        for name, release in (("old", old), ("new", new)):
            (home / name).mkdir()
            words = ["mount", cluster.url, home / name, "--cache-dir", home / f"{name}.cache"]
            cluster.mounts[name] = Program(words, home / f"{name}.log", env=cluster.env | running(release))
            cluster.mounts[name].start()
        (home / "old/shared").mkdir()
        writers = [Writer(home / name) for name in cluster.mounts]
        for writer, other in itertools.permutations(writers):
            writer.other = other
            writer.start()
            stack.callback(writer.stop_requested.set)
        advance(writers, 10)
        for step, release in (
            ("mirror", new),
            ("nodes", new),
            ("mirror", old),
            ("nodes", old),
            ("mirror", new),
            ("nodes", new),
        ):
            if step == "nodes":
                roll(cluster, release, writers)
            else:
                replace(mirror, "n1", release)
                mirror.server.start()
            wait_for_mirror(cluster, mirror)
        command(old, cluster, "fsck", cluster.url)  # the old release cannot read the state after its format is raised
        finalize(cluster, pair)
        wait_for_mirror(cluster, mirror)
        cluster.keelfs("snapshot", "create", f"{cluster.url}/shared", "upgraded")
        advance(writers, KEPT + 5)  # mounts of both releases remove every file that the snapshot has
        snapshot_files = {path.name: path.read_bytes() for path in (home / "new/shared/.snapshots/upgraded").iterdir()}
        assert len(snapshot_files) >= 2 * KEPT
        assert snapshot_files == {name: contents(name) for name in snapshot_files}
        for writer in writers:
            writer.stop_requested.set()
            writer.join()
            assert writer.error is None
        expected = {name: contents(name) for writer in writers for name in writer.published[-KEPT:]}
        for writer in writers:
            assert {path.name: path.read_bytes() for path in (writer.mount / "shared").iterdir()} == expected
            assert "the session has ended" not in cluster.log(writer.name)
            cluster.unmount(writer.name)
        for release in pair:
            command(release, cluster, "cluster", "verify", cluster.address)
        command(new, cluster, "fsck", cluster.url, "--deep")


def upgrade_node(site: Site, name: str) -> None:
    """The zygote starts the new server. A fork of this process would wait for it, while closing the files on the mounts."""
    assert site.nodes[name].stop() == 0
    site.nodes[name] = site.process(site.place(name))
    site.nodes[name].start()


@pytest.mark.full
@pytest.mark.timeout(900)
def test_the_first_release_upgrades_by_the_documented_steps_while_mounts_are_busy(home: Path) -> None:
    old = from_first(home / "release").old
    (installed := home / "installed").symlink_to(old)
    with Site(home, 3) as east, contextlib.ExitStack() as stack:
        east.create(old)
        west = stack.enter_context(east.create_mirror())
        west.server.start()
        east.keelfs("--version")  # starts the zygote before any file is open
        near = east.attach("near", "test", "--takeover", release=installed)
        (near / "shared").mkdir()
        far = west.attach("far", "test", "--takeover", release=installed)
        wait_for((far / "shared").exists, "the directory at the mirror")
        writers = [Writer(near), Writer(far), plain := Writer(east.attach("plain"))]
        writers[0].other, plain.other = writers[1], writers[0]  # the mirror shows the others' files only with a delay
        logs = [stack.enter_context(open(mount / f"{mount.name}.log", "ab", buffering=0)) for mount in (near, far)]
        steps: list[bytes] = []

        def keeps_working(step: str) -> None:
            """The open files have unsynced data during the next step."""
            advance([writer for writer in writers if not writer.stop_requested.is_set()], len(SIZES))
            steps.append(f"{step}\n".encode() * 1000)
            for log in logs:
                log.write(steps[-1])

        for writer in writers:
            writer.start()
            stack.callback(writer.stop_requested.set)
        east.await_health()
        keeps_working("1. check the cluster")

        upgrade_node(west, "n1")
        west.run("mirror", "wait", west.address, "--timeout", "3min", release=ROOT)
        keeps_working("2. upgrade the mirrors")

        east.release = west.release = ROOT
        for name in sorted(east.nodes, key=east.leader().__eq__):
            upgrade_node(east, name)
            east.await_health()
            keeps_working(f"3. upgrade {name}")
        east.run("cluster", "verify", east.address)

        installed.unlink()
        installed.symlink_to(ROOT)
        for site, mount in ((east, near), (west, far)):
            site.run("client", "upgrade", mount)
            keeps_working(f"4. upgrade {mount.name}")
        plain.stop_requested.set()
        plain.join()
        east.run("umount", plain.mount)
        assert east.mounts.pop("plain").wait() == 0
        east.attach("plain")

        east.run("backup", "run", east.address)
        assert state_format(east) == newest_format(old)
        east.run("cluster", "finalize", east.address)
        assert state_format(east) == newest_format(ROOT)
        keeps_working("5. finalize")
        advance(writers[:2], 20)

        for writer in writers:
            writer.stop_requested.set()
            writer.join()
            assert writer.error is None
        for log in logs:
            log.close()
        west.run("mirror", "wait", west.address, "--timeout", "3min")
        east.await_health()
        east.run("cluster", "verify", east.address)
        east.run("fsck", east.url, "--deep")
        east.run("backup", "verify", east.address)

        def check(root: Path) -> None:
            expected = {name: contents(name) for writer in writers for name in writer.published[-KEPT:]}
            assert {path.name: path.read_bytes() for path in (root / "shared").iterdir()} == expected
            assert [(root / f"{name}.log").read_bytes() for name in ("near", "far")] == [b"".join(steps)] * 2

        check(plain.mount)
        for site in (west, east):
            for name in list(site.mounts):
                assert "the session has ended" not in site.log(name)
                site.unmount(name)
        east.stop()
        with without_stores(east):
            check(west.attach("alone", "test", "--consistency", "local"))
