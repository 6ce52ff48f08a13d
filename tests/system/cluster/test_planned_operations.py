"""The verdict of real clusters: what a source says about its mirror, what commands it stops, and why a node is refused."""

from __future__ import annotations

import errno
import json
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest

from keelfs.metaserver.mirror.follower import Follower
from keelfs.raft.errors import Refused
from tests.kit.real.cluster import VOLUME, Cluster, keelfs
from tests.kit.real.sites import await_copy
from tests.kit.real.small_disk import small_disk
from tests.kit.waiting import wait_for

pytestmark = pytest.mark.full


def patch() -> None:
    """Make a mirror's log refuse entries as soon as its disk is full, instead of once it has used up its spare segments."""
    propose = Follower._propose  # noqa: SLF001

    async def propose_if_room(follower: Follower, *arguments: Any) -> Any:
        if shutil.disk_usage(follower._resources.config.data_dir).free < 20 << 20:  # noqa: SLF001
            raise Refused(errno.ENOSPC, "no space for the log")
        return await propose(follower, *arguments)

    Follower._propose = propose_if_room  # type: ignore[method-assign,assignment]  # noqa: SLF001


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
            if command == "promote":
                assert forced["complete"], "going against the verdict must not lose changes"
            else:  # the way back is the remedy
                keelfs("mirror", "switchover", east.address, "--yes")


def test_a_mirror_whose_log_disk_is_full_does_not_replace_a_running_source(home: Path) -> None:
    """Regression: it could not follow, which was taken for the loss of its source, and so the verdict was skipped."""
    with Cluster(home) as east, small_disk(home / "disk", 300) as disk:
        east.start()
        with east.mirror("disk/west", "--store", f"file://{home}/west-objects") as west:
            west.server.patch = "tests.system.cluster.test_planned_operations"
            west.server.start()
            await_copy(east, west)
            subprocess.run(["dd", "if=/dev/zero", f"of={disk}/other-program", "bs=1M"], capture_output=True, check=False)
            with east.admin() as source, west.admin() as mirror:
                source.set_volume(VOLUME, "{}")
                wait_for(lambda: "no space" in mirror.mirror_status().trouble, "a full log")
                for words in (["promote"], ["switchover", "--wait", "2s"]):
                    refused = keelfs("mirror", *words, west.address, "--yes", check=False)
                    assert (refused.returncode, "is full" in refused.stderr) == (1, True), refused.stderr
                    assert not source.mirror_status().replaced_by


def test_force_loses_changes_of_a_running_source_only_after_asking(home: Path) -> None:
    """Regression: it skipped the handover if the verdict had no objection, and after any failure of the handover."""
    with Cluster(home) as east:
        east.start()
        with east.mirror("west") as west:
            west.server.start()
            with west.admin() as mirror:
                (home / "no-directory").touch()
                mirror.set_mirror_store(f"file://{home}/no-directory/objects", [])  # so the first copy never ends
                refused = keelfs("mirror", "promote", west.address, "--yes", "--force", check=False)
                assert "only if you confirm" in refused.stderr
                mirror.set_mirror_store("", [])
            assert json.loads(keelfs("mirror", "promote", west.address, "--yes", "--force", "--json").stdout)["complete"]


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
        cluster.keelfs("cluster", "transfer", cluster.address)
        assert cluster.leader() == sound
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
