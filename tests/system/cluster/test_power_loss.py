"""One machine of a cluster loses power, and no closed file is lost (invariant L14). Each node and mount is its own machine."""

from __future__ import annotations

import contextlib
import errno
import itertools
import json
import os
import random
import signal
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from keelfs.metaserver.lease.held_changes import HOLD_S
from tests.kit.needs import require
from tests.kit.outcomes import errno_of
from tests.kit.real.cluster import Cluster
from tests.kit.real.held_mounts import Held, children, mounted
from tests.kit.real.network_lab import CLIENT, Lab, NetworkCluster
from tests.kit.stores.gate import Gate
from tests.kit.stores.object_servers import Bucket
from tests.kit.waiting import let_pass, wait_for

pytestmark = pytest.mark.full

SIZES = (0, 100, 5000, 30_000, 64 << 10, 100_000)
_NUMBERS = itertools.count()


def contents(number):
    return random.Random(number).randbytes(SIZES[number % len(SIZES)])


def write_parts(directory, numbers, size_max=SIZES[-1]):
    """Write files as a job does, without fsync. Return what each must contain."""
    parts = {f"part{number}": contents(number)[:size_max] for number in numbers}
    for name, data in parts.items():
        (directory / f"{name}.tmp").write_bytes(data)
        (directory / f"{name}.tmp").rename(directory / name)
    return parts


def files_in(directory):
    return {path.name: path.read_bytes() for path in directory.iterdir()}


def new_mount(cluster, *options, machine=""):
    name = f"mount{next(_NUMBERS)}"
    return name, cluster.mount(name, "-o", "async", *options, machine=machine or name)


def leased_directory(cluster, top):
    """Return a new directory that the mount at `top` holds. A new leader grants no lease at first."""

    def attempt():
        (directory := top / f"job{next(_NUMBERS)}").mkdir()
        return cluster.holder(directory) and directory

    return wait_for(attempt, "a lease", every_s=0.5)


@pytest.fixture(scope="module")
def site(module_home: Path, moto: int) -> Iterator[tuple[Cluster, Gate, Path]]:
    """Three nodes, the gate in front of their store, and a mount that survives."""
    require("fuse")
    with (
        Gate(moto).running() as gate,
        contextlib.closing(Bucket(moto, gate.port)) as bucket,
        Cluster(module_home, 3, store=bucket.url, env=bucket.env) as cluster,
    ):
        cluster.separate_machines()
        for node in cluster.nodes.values():
            node.env.update(bucket.env)  # for the backups
        cluster.start("--durability", "async")
        yield cluster, gate, new_mount(cluster)[1]
        cluster.keelfs("fsck", cluster.url)


@pytest.mark.parametrize("is_proxied", [False, True], ids=["direct", "through a proxy"])
def test_closed_files_survive_their_mount(site, is_proxied):
    cluster, _, survivor = site
    follower = next(name for name in cluster.nodes if name != cluster.leader())
    name, top = new_mount(cluster, "--prefer-node", cluster.place(follower if is_proxied else cluster.leader()).listen)
    wait_for(lambda: cluster.proxy_of(name) == (follower if is_proxied else ""), "the mount's route")
    parts = write_parts(directory := leased_directory(cluster, top), range(60))
    parts |= write_parts(directory, range(60, 300), 30_000)
    cluster.kill_mount(name)
    (survivor / directory.name / "_SUCCESS").touch()
    (survivor / directory.name).rename(published := survivor / f"{directory.name}.done")
    assert files_in(published) == parts | {"_SUCCESS": b""}
    assert any(name in session["client"] for session in cluster.status()["sessions"]), "nobody has waited for its expiry"


def test_closed_files_survive_a_machine_with_their_mount_and_its_proxy(site):
    cluster, _, survivor = site
    follower = next(name for name in cluster.nodes if name != cluster.leader())
    name, top = new_mount(cluster, "--prefer-node", cluster.place(follower).listen, machine=follower)
    parts = write_parts(directory := leased_directory(cluster, top), range(200), 30_000)
    cluster.kill(follower)
    cluster.kill_mount(name)
    assert files_in(survivor / directory.name) == parts
    cluster.nodes[follower].start()
    cluster.healthy()


def test_closed_files_survive_a_machine_with_their_mount_and_the_leader(site):
    cluster, _, survivor = site
    name, top = new_mount(cluster, machine=(leader := cluster.leader()))
    (directory := top / "beside the leader").mkdir()
    parts = write_parts(directory, range(40), 30_000)
    assert cluster.holder(directory) is None
    cluster.kill(leader)
    cluster.kill_mount(name)
    assert files_in(survivor / directory.name) == parts
    cluster.nodes[leader].start()
    cluster.healthy()


def test_nobody_waits_for_a_mount_whose_machine_dies_just_after_its_node_has_become_the_leader(site):
    cluster, _, survivor = site
    follower = next(name for name in cluster.nodes if name != cluster.leader())
    name, top = new_mount(cluster, machine=follower)
    parts = write_parts(directory := leased_directory(cluster, top), range(40), 30_000)
    cluster.keelfs("cluster", "transfer", cluster.address, "--to", follower)
    cluster.kill(follower)
    cluster.kill_mount(name)
    (survivor / directory.name / "_SUCCESS").touch()
    (survivor / directory.name).rename(published := survivor / f"{directory.name}.done")
    assert files_in(published) == parts | {"_SUCCESS": b""}
    cluster.nodes[follower].start()
    cluster.healthy()


def test_closed_files_survive_the_leader(site):
    cluster, _, survivor = site
    name, top = new_mount(cluster)
    directory, leader = leased_directory(cluster, top), cluster.leader()
    parts = write_parts(directory, range(200), 30_000)
    cluster.kill(leader)
    parts |= write_parts(directory, range(200, 220))
    assert files_in(survivor / directory.name) == parts
    cluster.unmount(name)
    cluster.nodes[leader].start()
    cluster.healthy()


@pytest.mark.parametrize("delay_s", [2, 600], ids=["takes 2 s", "hangs"])
def test_closed_files_survive_their_mount_while_the_store(site, delay_s):
    cluster, gate, survivor = site
    name, top = new_mount(cluster)
    directory, is_over = leased_directory(cluster, top), threading.Event()
    parts = write_parts(directory, [3])  # the first file may have to wait for slice numbers
    gate.refuses = lambda call: call.command == "PUT" and "_backups" not in call.path and is_over.wait(delay_s) and False
    with ThreadPoolExecutor(1) as job:

        def write():
            for number in itertools.count(4):
                parts.update(write_parts(directory, [number], 30_000))

        writer = job.submit(write)
        wait_for(lambda: len(parts) > 20, "files that have not waited for the store")
        let_pass(3 * HOLD_S, "the leader stops waiting for the pack")
        cluster.kill_mount(name)
        assert isinstance(writer.exception(), OSError)
    is_over.set()
    assert parts.items() <= files_in(survivor / directory.name).items()


def test_closed_files_survive_a_takeover_and_then_their_mount(site):
    cluster, _, survivor = site
    held = Held(cluster, "held")
    cluster.mount(held.name, "-o", "async", "--state-dir", held.state)
    parts = write_parts(directory := leased_directory(cluster, held.path), range(100), 30_000)
    held.crash()
    parts |= write_parts(directory := leased_directory(cluster, directory), range(100, 200), 30_000)
    [worker] = children(held.holder)
    os.kill(worker, signal.SIGSTOP)
    cluster.kill_mount(held.name)
    with contextlib.suppress(ProcessLookupError):
        os.kill(worker, signal.SIGKILL)
    first = survivor / directory.parent.name
    (first / directory.name).rename(second := survivor / directory.name)
    assert files_in(first) | files_in(second) == parts


def test_a_lock_directory_has_one_owner_if_its_worker_dies_before_the_early_reply(site):
    cluster, _, survivor = site
    with mounted(held := Held(cluster, "locker"), "-o", "async"), ThreadPoolExecutor(1) as pool:
        directory, leader = leased_directory(cluster, held.path), cluster.leader()
        (directory / "first").mkdir()
        cluster.freeze(leader)
        attempt = pool.submit(errno_of, os.mkdir, directory / "lock")
        let_pass(0.3, "the mount applies the change")
        assert not attempt.done()
        with held.pause():
            cluster.kill(leader)
            cluster.leader()
            cluster.evict(held.name)
            rival = errno_of(os.mkdir, survivor / directory.name / "lock")
        cluster.nodes[leader].start()
        assert (rival, bool(attempt.result())) == (0, True)
    cluster.healthy()


def test_after_the_death_of_a_mount_and_its_leader_a_rename_fails_once_and_status_names_the_directory(site):
    cluster, _, survivor = site
    name, top = new_mount(cluster)
    directory, leader = leased_directory(cluster, top), cluster.leader()
    write_parts(directory, range(200), 30_000)
    cluster.kill(leader)
    cluster.kill_mount(name)
    cluster.nodes[leader].start()
    source, target = survivor / directory.name, survivor / f"{directory.name}.done"
    assert errno_of(os.rename, source, target) == errno.EIO
    assert directory.name in json.dumps(cluster.status()["lost_changes"])
    source.rename(target)
    cluster.healthy()
    checked = cluster.keelfs("status", "--check", cluster.url, check=False)
    assert (checked.returncode, "keelfs client dismiss" in checked.stdout) == (3, True)
    for lost in cluster.status()["lost_changes"]:
        cluster.keelfs("client", "dismiss", cluster.url, str(lost["session"]))
    cluster.keelfs("status", "--check", cluster.url)


def test_a_mount_and_its_leader_on_one_side_of_a_partition_stop_soon_and_lose_nothing(home):
    require("network")
    require("fuse")
    names = ["n1", "n2", "n3"]
    with Lab(names) as lab, NetworkCluster(home, lab, names) as cluster, ThreadPoolExecutor(1) as job:
        cluster.separate_machines()
        cluster.start("--durability", "async")
        name, top = new_mount(cluster)
        directory, leader, parts, times = leased_directory(cluster, top), cluster.leader(), {}, []
        is_over = threading.Event()

        def write():
            for number in itertools.takewhile(lambda _: not is_over.is_set(), itertools.count()):
                parts.update(write_parts(directory, [number], 5000))
                times.append(time.monotonic())

        writer = job.submit(write)
        wait_for(lambda: len(times) > 20, "the first files")
        for host in (leader, CLIENT):
            lab.cut(host, [other for other in names if other != leader])
        cut_s = time.monotonic()
        let_pass(6 * HOLD_S, "the others elect a leader")
        last_s = times[-1]
        is_over.set()
        lab.heal()
        writer.result()
        assert last_s < cut_s + 2 * HOLD_S
        assert files_in(new_mount(cluster)[1] / directory.name) == parts
        cluster.unmount(name)
