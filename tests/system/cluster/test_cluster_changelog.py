"""Changelog readers of a three-node cluster miss no change of a mount, whichever node they read from."""

from __future__ import annotations

import io
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from keelfs.admin.dump import dump_file
from keelfs.rpc.admin_client import AdminClient
from keelfs.rpc.changes import BEGINNING, Changes
from tests.kit.real.cluster import VOLUME, Cluster

pytestmark = pytest.mark.full

FILES = 120


@pytest.fixture(scope="module")
def cluster(module_home: Path) -> Iterator[Cluster]:
    with Cluster(module_home, 3) as running:
        running.start_mounted()
        yield running
        running.unmount("mnt")


def test_a_followers_changelog_and_dump_include_a_mounts_latest_changes(cluster: Cluster) -> None:
    leader = cluster.leader()
    (top := cluster.mountpoint / "top").mkdir()
    with cluster.admin(next(name for name in cluster.nodes if name != leader)) as client:
        for number in range(5):  # repeated, because the journal may arrive in time by chance
            start = client.changelog_stat().cursor
            (top / f"logged{number}").mkdir()
            changes = Changes(client, volume=VOLUME, after=start, once=True)
            assert b"/top/logged%d" % number in [change.path for change in changes]
            (top / f"dumped{number}").mkdir()
            frames = dump_file.verified_frames(io.BytesIO(b"".join(client.dump(VOLUME, b""))), "the dump")
            assert any(b"dumped%d" % number in frame.message for frame in frames)


def test_a_changelog_reader_survives_the_loss_of_nodes(cluster: Cluster) -> None:
    """The reader receives every change once and in order, while leaders are killed and nodes return."""
    mount = cluster.mountpoint
    client = AdminClient(cluster.plan.admin_addresses, tls=cluster.plan.client_tls)
    created_paths: list[bytes | None] = []

    def follow() -> None:
        with Changes(client, volume=VOLUME, after=BEGINNING, done=True) as changes:
            for change in changes:
                if change.op == "create":
                    created_paths.append(change.path)
                    if len(created_paths) == FILES:
                        return

    reader = threading.Thread(target=follow)
    reader.start()
    for number in range(FILES):
        (mount / f"f{number}").touch()
        if number % 40 == 20:  # the reader starts at the first node, so that one is killed first
            victim = next(node.name for node in cluster.plan.nodes) if number == 20 else cluster.leader()
            cluster.kill(victim)
            cluster.nodes[victim].start()
            cluster.healthy()
    reader.join(120)
    assert created_paths == [b"/f%d" % number for number in range(FILES)]
