"""The real programs of 0.5.0 and from before 0.4.0 write data, which reaches this release as docs/operations/upgrade.md says.

test_upgrade_from_withdrawn.py does that for 0.4.0, and tests/formats has the stored examples.
"""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest

from keelfs.admin.node.node_directory import state_index
from tests.formats.old_programs import OldProgram
from tests.kit.real.cluster import Cluster
from tests.kit.real.release_sites import Site
from tests.kit.real.releases import FIRST, ROOT, unpack
from tests.system.cluster.old_data import bytes_in, fill, last_change, tree

pytestmark = [pytest.mark.full, pytest.mark.needs("fuse"), pytest.mark.timeout(600)]

#: The last commit before 0.4.0.
BEFORE_WITHDRAWN = "ff004d90d"


def program(commit: str, home: Path) -> Path:
    (directory := home / commit).mkdir()
    unpack(commit, directory)
    return directory


def trees(root: Path) -> list[dict[str, object]]:
    return [tree(path) for path in (root, root / "project/.snapshots/first", root / ".trash")]


def check_settings(cluster: Cluster, url: str) -> None:
    assert str(1 << 30) in cluster.keelfs("quota", "list", url, "--json").stdout
    assert "laptop" in cluster.keelfs("grant", "list", cluster.address).stdout


def test_an_old_cluster_of_three_nodes_is_converted_and_mounted(home: Path) -> None:
    old, nodes, root = OldProgram(str(program(BEFORE_WITHDRAWN, home))), home / "old", home / "old-mount"
    old("up", "-d", "--nodes", 3, nodes, root)
    try:
        fill(root)
        old("quota", "set", root / "project", "--bytes", "1GiB")
        old("snapshot", "create", root / "project", "first")
        old("grant", "add", "laptop", root / "project")
        (root / "project/large").write_bytes(b"newer than the snapshot")
        before = trees(root)
        old("umount", root)
    finally:
        old("down", nodes)
    untouched = {name: bytes_in(nodes / name) for name in ("n1", "n2", "n3")}
    leader = max(untouched, key=lambda name: state_index(nodes / name))

    (home / "new").mkdir()
    with Site(home / "new", 3) as site:
        site.release, url = ROOT, site.url_of("main")
        assert "keelfs cluster init" in site.run("cluster", "convert", nodes / leader, "--data", site.data()).stderr
        site.create_nodes()
        site.run("volume", "claim", url)
        site.run("fsck", url, "--deep")
        site.run("backup", "setup", site.address, "--store", f"file://{nodes}/objects")
        site.run("cluster", "finalize", site.address)
        check_settings(site, url)
        with site.mounted("main") as root:
            assert trees(root) == before
            site.nodes[site.leader()].kill()
            (root / "project/later").write_bytes(later := os.urandom(300_000))
            site.run("trash", "restore", root / "project", "removed")
        site.start_nodes([name for name, node in site.nodes.items() if not node.runs])
        with site.mounted("main") as root:
            assert (root / "project/later").read_bytes() == later
            assert (root / "project/removed").read_bytes() == b"in the trash" * 1000
        site.await_health()
        site.run("cluster", "verify", site.address)
        site.run("backup", "verify", site.address)
    assert {name: bytes_in(nodes / name) for name in untouched} == untouched


def test_a_killed_server_a_backup_and_a_dump_of_the_first_release_open_without_it(home: Path) -> None:
    for name in ("restored", "loaded"):
        (home / name).mkdir()
    with Site(home) as site, Site(home / "restored") as restored, Site(home / "loaded") as loaded:
        site.create(program(FIRST, home))
        site.run("grant", "add", "laptop", f"{site.url}")
        with site.mounted() as root:
            fill(root)
            site.run("quota", "set", root / "project", "--bytes", "1GiB")
            site.run("snapshot", "create", root / "project", "first")
            (root / "project/large").write_bytes(b"newer than the snapshot")
            before = trees(root)
        site.run("volume", "dump", site.url, home / "dump")
        site.run("backup", "run", site.url)
        for attempt in range(30):  # a checkpoint may happen to include the last change
            site.run("grant", "add", last_grant := f"last{attempt}", site.url)
            site.server.kill()
            if last_change(site.data()) > state_index(site.data()):
                break
            site.server.start()
        else:
            pytest.fail("the state was never behind its log")
        shutil.copytree(home / "objects", home / "old objects")  # without anything that the new release writes

        for new in (site, restored, loaded):
            new.install(ROOT)
        site.server.start()
        assert last_grant in site.run("grant", "list", site.address).stdout
        check_settings(site, site.url)
        with site.mounted() as root:
            assert trees(root) == before
        site.stop()
        shutil.rmtree(home / "objects")
        (home / "old objects").rename(home / "objects")

        loaded.server.start()
        loaded.run("volume", "load", home / "dump", loaded.url)
        assert str(1 << 30) in loaded.run("quota", "list", loaded.url, "--json").stdout
        with loaded.mounted() as root:
            assert tree(root) == before[0]

        site.run("backup", "restore", site.store, "--data", restored.data())
        restored.server.start()
        check_settings(restored, restored.url)
        with restored.mounted() as root:
            assert trees(root) == before
