"""Wiped, rolled-back and corrupted disks under real nodes, while a client works.

Each disk is either repaired or refused with a reason. The cluster stays available, and no acknowledged change is lost.
docs/reference/commands.md has the exit codes.

The tests share a cluster. Each damages n3, and repairs it at the end.
"""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from keelfs.admin.node import node_directory
from keelfs.admin.node.health import judge
from keelfs.admin.node.problems import Level
from keelfs.raft.log.disk import RealDisk
from keelfs.raft.log.identity import load_identity
from keelfs.raft.log.record import LogEntry, encode_batch
from keelfs.raft.log.recovery import recover
from tests.kit.real.cluster import Cluster
from tests.kit.servers.disk_images import clone_disk
from tests.kit.waiting import wait_for
from tests.system.cluster import cluster_bench as bench
from tests.system.cluster.cluster_bench import Log, Worker, refused_start, replace

pytestmark = [pytest.mark.full, pytest.mark.timeout(600)]

#: Retains so little of the log that a stopped node soon needs a state image.
SMALL = ("--log-segment", str(256 << 10), "--log-retain", "0", "--verify-interval", "0s")


@pytest.fixture(scope="module")
def running(module_home: Path) -> Iterator[Cluster]:
    with Cluster(module_home, 3, SMALL) as cluster:
        cluster.start()
        yield cluster


@pytest.fixture
def damaged(running: Cluster) -> Cluster:
    """The shared cluster, healthy and with a leader other than n3, which the test will damage."""
    view = running.view()
    if view is None or judge(view).level is not Level.OK:  # an earlier test has failed
        running.stop()
        running.start_nodes(("n1", "n2"))
        replace(running, "n3")
    with running.admin() as client:
        if client.members().leader == "n3":
            client.transfer("n1")
    return running


def flip(path: Path, offset: int) -> None:
    """Flip one bit of the byte at `offset`."""
    with path.open("r+b") as file:
        file.seek(offset)
        (byte,) = file.read(1)
        file.seek(offset)
        file.write(bytes([byte ^ 0x10]))


# -- wiped and rolled-back disks ---------------------------------------------------------------------------------------------


def test_a_wiped_node_is_refused_until_it_is_removed_and_added(damaged: Cluster) -> None:
    """The node has a member's name but not its disk. If it voted, entries that the old disk had acknowledged could be lost."""
    cluster, data = damaged, damaged.data("n3")
    with Worker(cluster, "wiped") as worker:
        cluster.nodes["n3"].stop()
        cluster_id = load_identity(RealDisk(), str(data)).cluster_id  # type: ignore[union-attr]  # it has one
        shutil.rmtree(data)
        node_directory.join(data, cluster.plan.settings(cluster.place("n3")), cluster_id)
        log = Log(cluster, "n3")
        cluster.nodes["n3"].start()
        log.wait_for_text(
            r"the disk of n3 is not the one that was a member: remove the node from the cluster, and add it again"
        )
        worker.wait_for_progress()
        view = cluster.view()
        assert view is not None
        (n3,) = [node for node in view.nodes if node.name == "n3"]
        assert not n3.reachable
        assert n3.node_id != n3.incarnation  # `keelfs status` reports this mismatch
        replace(cluster, "n3")


@pytest.mark.parametrize("starts", [1, 2], ids=["started as often", "started less often"])
def test_a_node_restarted_from_an_old_copy_of_its_disk_is_refused(damaged: Cluster, starts: int) -> None:
    cluster, data = damaged, damaged.data("n3")
    image = cluster.home / "image"
    with Worker(cluster, f"image{starts}-") as worker:
        cluster.nodes["n3"].stop()
        clone_disk(data, image)
        for _ in range(starts):
            log = Log(cluster, "n3")
            cluster.nodes["n3"].start()
            log.wait_for_text("connected to node n1")
            log.wait_for_text("connected to node n2")
            worker.wait_for_progress()
            cluster.nodes["n3"].stop()
        shutil.rmtree(data)
        image.rename(data)
        log = Log(cluster, "n3")
        cluster.nodes["n3"].start()
        reason = "another copy of it was started as often" if starts == 1 else r"it counts \d+ starts, and \d+ were seen"
        log.wait_for_text(f"the disk of n3 is an old copy: {reason}.*Bring the newest disk back, or remove the node")
        worker.wait_for_progress()
        replace(cluster, "n3")


# -- the log -----------------------------------------------------------------------------------------------------------------


def records(cluster: Cluster, name: str) -> list[tuple[Path, int, int]]:
    """Return (file, start, end) for each record in the log of a stopped node."""
    disk, data = RealDisk(), cluster.data(name)
    identity = load_identity(disk, str(data))
    assert identity is not None
    recovery = recover(disk, str(data / "wal"), identity.owner)
    locations = []
    for segment in recovery.segments:
        starts = [*segment.offsets, segment.end]
        locations += [(Path(segment.path), starts[i], starts[i + 1]) for i in range(len(segment.offsets))]
        segment.close(disk)
    return locations


def test_a_flipped_bit_among_acknowledged_entries_keeps_the_node_down(damaged: Cluster) -> None:
    cluster = damaged
    with Worker(cluster, "wal") as worker:
        worker.wait_for_progress(60)
        cluster.kill("n3")
        locations = records(cluster, "n3")
        assert len(locations) > 40
        path, start, end = locations[-30]
        flip(path, (start + end) // 2)
        output = refused_start(cluster, "n3")
        assert f"{path}: offset {start}: the record of entry" in output
        assert "is damaged although it was acknowledged" in output
        worker.wait_for_progress()
        replace(cluster, "n3")


def test_a_torn_end_of_the_log_is_cut_and_the_node_catches_up(damaged: Cluster) -> None:
    """Imitates a power loss in the middle of a write, whose entry was never acknowledged."""
    cluster = damaged
    with Worker(cluster, "torn") as worker:
        cluster.kill("n3")
        path, _, end = records(cluster, "n3")[-1]
        disk = RealDisk()
        identity = load_identity(disk, str(cluster.data("n3")))
        assert identity is not None
        (segment,) = [s for s in recover(disk, str(path.parent), identity.owner).segments if Path(s.path) == path]
        entry = LogEntry(segment.index_last + 1, segment.term_last, b"never acknowledged" * 100)
        data, _ = encode_batch(segment.tag, [entry], segment.index_last)
        with path.open("r+b") as file:
            file.seek(end)
            file.write(data)
        flip(path, end + len(data) // 2)
        cluster.nodes["n3"].start()
        worker.wait_for_progress()


def test_a_node_refuses_to_start_if_its_log_ends_before_its_state(damaged: Cluster) -> None:
    """A damaged last record looks like a torn write, so it is truncated. But then the log ends before the state.

    If the state has not reached that entry, the other nodes know that it was acknowledged: see
    tests/unit/raft/peer/test_peer_book.py.
    """
    cluster = damaged
    bench.checkpoint(cluster, "n3")
    cluster.nodes["n3"].stop()
    path, start, end = records(cluster, "n3")[-1]
    flip(path, (start + end) // 2)
    output = refused_start(cluster, "n3")
    assert re.search(r"the state holds entries up to \d+, the log ends with \d+ although it was synced first", output), output
    replace(cluster, "n3")
    cluster.same_state()


# -- images ---------------------------------------------------------------------------------------------------------------


def need_an_image(cluster: Cluster, name: str) -> None:
    """While n3 is stopped, write more than the other nodes' logs retain, so that n3 will need a state image."""
    bench.run(bench.add_bulk(cluster, name.encode(), 256, os.urandom(60 << 10)))
    last = bench.index_of(cluster, cluster.leader())
    for other in ("n1", "n2"):
        wait_for(lambda other=other: bench.index_of(cluster, other) >= last, f"{other} has caught up")  # type: ignore[misc]
        bench.checkpoint(cluster, other)


def freeze_during_image_transfer(cluster: Cluster) -> Path:
    """Let n3 run until it has received a part of a state image, leave it frozen, and return the partial file."""
    folder = cluster.data("n3") / "images"
    parts: list[Path] = []

    def step() -> bool:
        cluster.freeze("n3")
        if folder.exists() and has_partial_image():
            return True
        cluster.thaw("n3")
        return False

    def has_partial_image() -> bool:
        with os.scandir(folder) as entries:
            parts[:] = [Path(entry.path) for entry in entries if entry.name.endswith(".part")]
        return bool(parts) and parts[0].stat().st_size >= 3 << 20

    wait_for(step, "a part of a state image")
    return parts[0]


def test_a_corrupt_partial_state_image_is_detected_and_fetched_again(damaged: Cluster) -> None:
    cluster = damaged
    cluster.nodes["n3"].stop()
    with Worker(cluster, "part") as worker:
        need_an_image(cluster, "bulk")
        log = Log(cluster, "n3")
        cluster.nodes["n3"].start()
        part = freeze_during_image_transfer(cluster)
        flip(part, 1 << 20)
        cluster.kill("n3")
        assert part.exists()
        cluster.nodes["n3"].start()
        log.wait_for_text(r"a state image was not installed: .*the chunk is damaged at byte")
        worker.wait_for_progress()
        cluster.healthy()


def test_a_state_image_corrupted_on_the_leaders_disk_is_recreated(damaged: Cluster) -> None:
    cluster = damaged
    cluster.nodes["n3"].stop()
    with Worker(cluster, "bad state image") as worker:
        need_an_image(cluster, "bulk at the leader")
        leader = cluster.leader()
        log, follower = Log(cluster, leader), Log(cluster, "n3")
        cluster.nodes["n3"].start()
        freeze_during_image_transfer(cluster)
        (image,) = (cluster.data(leader) / "images").glob("*.image")
        flip(image, image.stat().st_size - (1 << 20))
        cluster.thaw("n3")
        follower.wait_for_text("a state image was not installed")
        log.wait_for_text("a state image on the disk is damaged; another one is created: .*the chunk is damaged at byte")
        worker.wait_for_progress()
        cluster.healthy()


# -- the state ---------------------------------------------------------------------------------------------------------------


def change_a_value(cluster: Cluster) -> None:
    """Stop n3 and corrupt one value in its database, leaving the structure of the page valid."""
    secret = os.urandom(20).hex().encode()
    bench.run(bench.add_bulk(cluster, b"with a value " + secret[:8], 1, secret))
    last = bench.index_of(cluster, cluster.leader())
    wait_for(lambda: bench.index_of(cluster, "n3") >= last, "n3 has caught up")
    bench.checkpoint(cluster, "n3")
    cluster.nodes["n3"].stop()
    path = cluster.data("n3") / "state" / "data.mdb"
    offset = path.read_bytes().find(secret)
    assert offset > 0
    while offset >= 0:  # free pages may contain copies of the value
        flip(path, offset)
        offset = path.read_bytes().find(secret)


def test_cluster_verify_names_the_node_with_a_silently_corrupted_value(damaged: Cluster) -> None:
    cluster = damaged
    with Worker(cluster, "value") as worker:
        change_a_value(cluster)
        cluster.nodes["n3"].start()
        cluster.healthy()
        process = cluster.keelfs("cluster", "verify", cluster.url, check=False)
        assert process.returncode == 1, process.stdout + process.stderr
        assert "the state of n3 differs; remove each such node from the cluster, and add it again" in " ".join(
            process.stdout.split()
        )
        worker.wait_for_progress()
        replace(cluster, "n3")


def test_periodic_verification_permanently_stops_a_corrupted_node(damaged: Cluster) -> None:
    cluster = damaged
    before = {name: process.arguments for name, process in cluster.nodes.items()}
    with Worker(cluster, "self") as worker:
        for name in ("n1", "n2"):  # they keep their logs, because a state image would repair n3
            cluster.nodes[name].stop()
            cluster.nodes[name].arguments = [*before[name], "--verify-interval", "1s", "--log-retain", str(1 << 30)]
            cluster.nodes[name].start()
            worker.wait_for_progress()
        change_a_value(cluster)
        log = Log(cluster, "n3")
        leader = Log(cluster, cluster.leader())
        leader.wait_for_text("the nodes hold the same state")  # only n1 and n2, because n3 is down
        cluster.nodes["n3"].start()
        assert cluster.nodes["n3"].wait() == 5
        log.wait_for_text("this node must not continue: a majority has another state than this node at entry")
        assert "Traceback" not in log.text
        output = refused_start(cluster, "n3")
        assert "The data on this disk is wrong; remove this node from the cluster, and add it again" in output
        worker.wait_for_progress()
        for name in ("n1", "n2"):
            cluster.nodes[name].arguments = before[name]
        replace(cluster, "n3")


# -- the small files -----------------------------------------------------------------------------------------------------------


def missing(path: Path) -> None:
    path.unlink()


def cut(path: Path) -> None:
    os.truncate(path, path.stat().st_size // 2)


def empty(path: Path) -> None:
    os.truncate(path, 0)


def flipped(path: Path) -> None:
    flip(path, path.stat().st_size // 2)


REFUSALS = [
    ("hard_state", (missing, cut, empty, flipped), "the term and the vote cannot be read|hard_state: the file is missing"),
    ("base", (cut, empty, flipped), "base: the cluster's members cannot be read"),
    ("base", (missing,), "base with the members of the cluster is missing"),
    ("peers", (cut, empty, flipped), "peers: cannot be read .* counts this node's starts"),
    ("identity.json", (cut, empty, flipped), "identity"),
    ("identity.json", (missing,), "identity.json with the ID of this node is missing"),
]


def test_a_node_with_a_damaged_control_file_refuses_to_start_and_names_it(damaged: Cluster) -> None:
    cluster, data = damaged, damaged.data("n3")
    with Worker(cluster, "files") as worker:
        cluster.nodes["n3"].stop()
        for file, corruptions, expected in REFUSALS:
            original = (data / file).read_bytes()
            for corrupt in corruptions:
                corrupt(data / file)
                output = refused_start(cluster, "n3")
                assert str(data) in output, (file, corrupt.__name__, output)
                assert re.search(expected, output), (file, corrupt.__name__, output)
                (data / file).write_bytes(original)
                (data / file).chmod(0o600)
        worker.wait_for_progress()
        cluster.nodes["n3"].start()  # the refused starts have changed nothing
        cluster.healthy()


def test_a_node_that_lost_its_start_counter_is_refused_as_an_old_copy(damaged: Cluster) -> None:
    cluster = damaged
    cluster.nodes["n3"].stop()
    (cluster.data("n3") / "peers").unlink()
    log = Log(cluster, "n3")
    cluster.nodes["n3"].start()
    log.wait_for_text(r"the disk of n3 is an old copy: it counts 1 starts, and \d+ were seen")
    replace(cluster, "n3")
