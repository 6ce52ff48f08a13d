"""A hostile tenant on an ordinary mount shares three nodes with an innocent tenant. The attacks grow with the time budget."""

from __future__ import annotations

import itertools
import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.kit.budget import Budget
from tests.kit.real.cluster import Cluster
from tests.kit.waiting import let_pass
from tests.system.volume.hostile_tenant import ATTACKS

pytestmark = [pytest.mark.needs("fuse"), pytest.mark.full]

#: The documented errors for exceeding a limit. EIO would mean that the tenant's data was lost.
REFUSALS = {"ENAMETOOLONG", "EMLINK", "ENOSPC", "EDQUOT", "E2BIG", "ENOLCK", "EFBIG"}


def mount_tenant(cluster: Cluster, name: str) -> Path:
    """Mount a tenant's directory like a Kubernetes claim: with its own quota, and a token signed by a shared identity."""
    url, token = f"{cluster.url}/claims/{name}", cluster.home / f"{name}.token"
    signer = ["--tls-cert", cluster.plan.certs / "csi.crt", "--tls-key", cluster.plan.certs / "csi.key"]
    cluster.keelfs("quota", "set", url, "--bytes", "20GiB", "--inodes", 1_000_000)
    token.write_text(cluster.keelfs("token", "create", url, "--label", name, *signer).stdout)
    return cluster.mount(name, "--token-file", token, *(["-o", "dirsync"] if name == "innocent" else []), url=url)


def term(cluster: Cluster) -> int:
    with cluster.admin(cluster.leader()) as leader:
        return leader.members().term


@pytest.mark.budget(full_s=45)
@pytest.mark.timeout(1800)  # the deepest trees are built completely, however busy the machine is
def test_a_hostile_tenant_causes_no_election_and_no_error_for_its_neighbor(home: Path, budget: Budget) -> None:
    with Cluster(home, 3) as cluster:
        cluster.start("--trash-days", 1, "--capacity", "100GiB")
        top = cluster.mount("all")
        for name in ("hostile", "innocent"):
            (top / "claims" / name).mkdir(parents=True)
        cluster.unmount("all")
        cluster.keelfs("cluster", "certs", "client", "csi", "--dir", cluster.plan.certs)
        cluster.keelfs("grant", "add", "csi", f"{cluster.url}/claims")
        hostile, innocent = mount_tenant(cluster, "hostile"), mount_tenant(cluster, "innocent")
        first_term = term(cluster)
        command = [sys.executable, Path(__file__).with_name("hostile_tenant.py"), hostile, str(budget.seconds)]
        with (home / "attacks").open("w") as report, subprocess.Popen(command, stdout=report) as attacker:
            for number in itertools.count():
                (innocent / str(number)).mkdir()
                (innocent / str(number)).rmdir()
                if attacker.poll() is not None:
                    break
                let_pass(0.05, "a light load")
        attacks = [json.loads(line) for line in (home / "attacks").read_text().splitlines()]
        elections = term(cluster) - first_term
        print(*attacks, sep="\n")
        assert attacker.returncode == 0
        assert {attack["attack"] for attack in attacks if attack["calls"]} == {attack.__name__ for attack in ATTACKS}
        assert {error for attack in attacks for error in attack["errors"]} <= REFUSALS
        refused = {attack["attack"] for attack in attacks if attack["errors"]}
        assert refused >= {"links_in_a_deep_tree", "work_at_the_bottom", "extended_attributes", "locks"}
        assert not elections
        for name in ("hostile", "innocent"):
            cluster.unmount(name)
        cluster.keelfs("backup", "run", cluster.url)
        cluster.keelfs("fsck", cluster.url)
        cluster.same_state()
