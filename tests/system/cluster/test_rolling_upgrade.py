"""Two consecutive releases (tests/kit/real/releases.py) work together: three nodes and a mirror change release one by one,
forwards and back, while a mount of each release writes, and reads what the other one wrote. `make upgrade-test` runs it."""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import random
import subprocess
import sys
import threading
from collections.abc import Sequence
from pathlib import Path

import pytest

from jepsen.programs import Program, ProgramError
from tests.kit.real.cluster import Cluster
from tests.kit.real.releases import Releases, newest_format, releases, running
from tests.kit.waiting import wait_for

SIZES = (100, 50_000, 300, 1_500_000)  # inline, in a pack, inline, in a block of its own
KEPT = 60  # files of each mount: enough for the leader to keep and pack the listing


def contents(name: str) -> bytes:
    return random.Random(name).randbytes(SIZES[int(name.partition("-")[2]) % len(SIZES)])


class Writer(threading.Thread):
    """Writes files in a directory of its own, publishes them in a shared one, and checks the newest of the other writer."""

    def __init__(self, mount: Path) -> None:
        super().__init__(daemon=True, name=mount.name)
        self.mount, self.other = mount, self
        self.published: list[str] = []
        self.error: Exception | None = None
        self.has_ended = threading.Event()

    def run(self) -> None:
        try:
            (self.mount / self.name).mkdir()
            while not self.has_ended.wait(0.2):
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
    for one, goal in [(one, len(one.published) + steps) for one in writers]:
        wait_for(lambda one=one, goal=goal: one.error or len(one.published) >= goal, f"the mount {one.name}")
        assert one.error is None, f"on the mount {one.name}: {one.error!r}"


def replace(cluster: Cluster, name: str, release: Path) -> None:
    """Stop a node, and prepare its start with that release."""
    before = cluster.nodes[name]
    assert before.stop() == 0
    cluster.nodes[name] = Program(before.arguments, before.log, env=running(release))


def command(release: Path, cluster: Cluster, *arguments: object) -> str:
    words = [sys.executable, "-m", "keelfs", *map(str, arguments)]
    done = subprocess.run(words, env=cluster.env | running(release), capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{arguments}: {done.stdout}{done.stderr}"
    return done.stdout


def refusal(cluster: Cluster, *arguments: object) -> str:
    done = cluster.keelfs(*arguments, check=False)
    assert done.returncode, f"{arguments} was not refused: {done.stdout}{done.stderr}"
    return " ".join(done.stderr.split())


def start_mirror(source: Cluster, old: Path) -> Cluster:
    (source.home / "mirror").mkdir()
    mirror = Cluster(source.home / "mirror")
    source.keelfs("cluster", "certs", "node", "m1", "--dir", source.plan.certs, "--host", "127.0.0.1")
    place = ("--data", mirror.data(), "--name", "m1", "--listen", mirror.address, "--certs", source.plan.certs)
    command(old, source, "mirror", "create", "--source", source.address, *place)
    replace(mirror, "n1", old)
    mirror.server.start()
    return mirror


def mirror_follows(source: Cluster, mirror: Cluster) -> None:
    """A mirror compares the digest of each record, and halts if it differs."""
    with source.admin(source.leader()) as leader:
        index = leader.status(brief=True).index_applied

    def look() -> bool:
        status = json.loads(source.keelfs("mirror", "status", mirror.address, "--json", check=False).stdout or "{}")
        assert not status.get("halted"), status
        return status.get("index", 0) >= index

    wait_for(look, "the mirror", every_s=0.2)


def roll(cluster: Cluster, release: Path, writers: Sequence[Writer]) -> None:
    """Change the nodes one by one. In each mixed cluster, both releases lead."""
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
    """All nodes run the new release. A new format, if it has one, is off until now, and ends the way back."""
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
    """The new release leads afterwards, in n3."""
    replace(cluster, name, release)
    cluster.nodes[name].start()
    cluster.healthy()
    if cluster.leader() != "n3":
        cluster.keelfs("cluster", "transfer", cluster.address, "--to", "n3")


def state_format(cluster: Cluster) -> int:
    with cluster.admin(cluster.leader()) as leader:
        return leader.status().format


@pytest.mark.full
def test_two_consecutive_releases_work_together(home: Path) -> None:
    old, new = pair = releases(home / "release")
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
        for one, other in itertools.permutations(writers):
            one.other = other
            one.start()
            stack.callback(one.has_ended.set)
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
            mirror_follows(cluster, mirror)
        command(old, cluster, "fsck", cluster.url)  # it cannot read the state once that has a newer format
        finalize(cluster, pair)
        mirror_follows(cluster, mirror)
        cluster.keelfs("snapshot", "create", f"{cluster.url}/shared", "upgraded")
        advance(writers, KEPT + 5)  # mounts of both releases remove every file that the snapshot has
        kept = {path.name: path.read_bytes() for path in (home / "new/shared/.snapshots/upgraded").iterdir()}
        assert len(kept) >= 2 * KEPT
        assert kept == {name: contents(name) for name in kept}
        for one in writers:
            one.has_ended.set()
            one.join()
            assert one.error is None
        wanted = {name: contents(name) for one in writers for name in one.published[-KEPT:]}
        for one in writers:
            assert {path.name: path.read_bytes() for path in (one.mount / "shared").iterdir()} == wanted
            assert "the session has ended" not in cluster.log(one.name)
            cluster.unmount(one.name)
        for release in pair:
            command(release, cluster, "cluster", "verify", cluster.address)
        command(new, cluster, "fsck", cluster.url, "--deep")
