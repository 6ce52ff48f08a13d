"""The verdict of real clusters: what a source says about its mirror, what commands it stops, and why a node is refused."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.kit.real.cluster import Cluster, keelfs
from tests.kit.real.sites import await_copy
from tests.kit.waiting import wait_for

pytestmark = pytest.mark.full


def break_disk(data: Path) -> None:
    """Make a node's test writes fail from now on."""
    probe = data / "state" / "probe"
    (link := data / "probe-link").symlink_to(data)
    link.replace(probe)


def await_finding(cluster: Cluster, text: str, address: str = "") -> str:
    def find() -> str:
        output = cluster.keelfs("status", "--check", address or cluster.address, check=False).stdout
        return next((line for line in output.splitlines() if text in line), "")

    return wait_for(find, f"a finding with {text!r}", every_s=1)


@pytest.mark.parametrize("command", ["switchover", "promote"])
def test_a_sick_mirror_shows_at_its_source_and_takes_over_only_with_force(home: Path, command: str) -> None:
    """Regression: the command succeeded and caused an outage, while the source's status was ok."""
    with Cluster(home) as east:
        east.start()
        with east.mirror("west", "--store", f"file://{home}/west/objects") as west:
            west.server.start()
            await_copy(east, west)
            break_disk(west.data())
            assert "the mirror" in await_finding(east, "cannot be written")
            refused = keelfs("mirror", command, west.address, "--yes", check=False)
            assert (refused.returncode, "cannot be written" in refused.stderr) == (1, True)
            with east.admin() as client:
                assert not client.mirror_status().replaced_by
            forced = json.loads(keelfs("mirror", command, west.address, "--yes", "--force", "--json").stdout)
            assert forced.get("complete", True), "going against the verdict must not lose changes"
            if command == "switchover":  # the way back is the remedy
                keelfs("mirror", "switchover", east.address, "--yes")


def test_commands_avoid_a_sick_node_and_status_says_why_a_node_is_refused(home: Path) -> None:
    with Cluster(home, 3) as cluster:
        cluster.start()
        leader = cluster.leader()
        sick, sound = sorted(cluster.nodes.keys() - {leader})
        [book] = cluster.data(sick).rglob("peers")
        old_book = book.read_bytes()
        break_disk(cluster.data(sick))
        await_finding(cluster, "cannot be written")
        for words in (("transfer", "--to", sick), ("remove", sound)):
            assert f"the disk of {sick}" in cluster.keelfs("cluster", *words, cluster.address, check=False).stderr
        assert f"node {sick} leads" not in cluster.keelfs("cluster", "transfer", cluster.address).stderr
        cluster.kill(sick)
        (cluster.data(sick) / "state" / "probe").unlink()
        cluster.start_nodes([sick])
        cluster.healthy()
        cluster.kill(sick)
        book.write_bytes(old_book)  # like an old copy of its disk
        cluster.start_nodes([sick])
        assert "network" not in await_finding(cluster, f"the disk of {sick} is an old copy")
        cluster.keelfs("cluster", "remove", sick, cluster.address)
        assert "takes no part in the cluster" in await_finding(cluster, f"{sick} is not a member")
