"""A hostile tenant, on a mount or over gRPC, shares three nodes with an innocent one. The attacks grow with the time budget."""

from __future__ import annotations

import itertools
import json
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.kit.budget import Budget
from tests.kit.real.cluster import Cluster
from tests.kit.waiting import let_pass
from tests.system.volume import hostile_batches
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


def start_with_tenants(cluster: Cluster) -> tuple[Path, Path]:
    """Start the cluster, and return the mounts of the hostile and of the innocent tenant."""
    cluster.start("--trash-days", 1, "--capacity", "100GiB")
    top = cluster.mount("all")
    for name in ("hostile", "innocent"):
        (top / "claims" / name).mkdir(parents=True)
    cluster.unmount("all")
    cluster.keelfs("cluster", "certs", "client", "csi", "--dir", cluster.plan.certs)
    cluster.keelfs("grant", "add", "csi", f"{cluster.url}/claims")
    return mount_tenant(cluster, "hostile"), mount_tenant(cluster, "innocent")


def work_until(is_over: Callable[[], bool], innocent: Path) -> None:
    for number in itertools.count():
        (innocent / str(number)).mkdir()
        (innocent / str(number)).rmdir()
        if is_over():
            break
        let_pass(0.05, "a light load")


def require_intact(cluster: Cluster) -> None:
    for name in ("hostile", "innocent"):
        cluster.unmount(name)
    cluster.keelfs("backup", "run", cluster.url)
    cluster.keelfs("fsck", cluster.url)
    cluster.same_state()


@pytest.mark.budget(full_s=45)
@pytest.mark.timeout(1800)  # the deepest trees are built completely, however busy the machine is
def test_a_hostile_tenant_causes_no_election_and_no_error_for_its_neighbor(home: Path, budget: Budget) -> None:
    with Cluster(home, 3) as cluster:
        hostile, innocent = start_with_tenants(cluster)
        first_term = term(cluster)
        command = [sys.executable, Path(__file__).with_name("hostile_tenant.py"), hostile, str(budget.seconds)]
        with (home / "attacks").open("w") as report, subprocess.Popen(command, stdout=report) as attacker:
            work_until(lambda: attacker.poll() is not None, innocent)
        attacks = [json.loads(line) for line in (home / "attacks").read_text().splitlines()]
        elections = term(cluster) - first_term
        print(*attacks, sep="\n")
        assert attacker.returncode == 0
        assert {attack["attack"] for attack in attacks if attack["calls"]} == {attack.__name__ for attack in ATTACKS}
        assert {error for attack in attacks for error in attack["errors"]} <= REFUSALS
        refused = {attack["attack"] for attack in attacks if attack["errors"]}
        assert refused >= {"links_in_a_deep_tree", "work_at_the_bottom", "extended_attributes", "locks"}
        assert not elections
        require_intact(cluster)


@pytest.mark.budget(full_s=15)
@pytest.mark.timeout(900)
def test_hostile_batches_cause_no_election_and_no_error_for_a_neighbor(home: Path, budget: Budget) -> None:
    with Cluster(home, 3) as cluster, ThreadPoolExecutor() as pool:
        _, innocent = start_with_tenants(cluster)
        first_term, token = term(cluster), (home / "hostile.token").read_text().strip()
        attack = pool.submit(hostile_batches.run, cluster.plan, token, budget)
        work_until(attack.done, innocent)
        print(outcomes := attack.result())
        assert outcomes.keys() >= {"OK", "INVALID_ARGUMENT", "NOT_FOUND", "PERMISSION_DENIED", "DEADLINE_EXCEEDED"}
        assert not outcomes.keys() & {"UNKNOWN", "INTERNAL", "DATA_LOSS"}
        assert term(cluster) == first_term
        assert not list(innocent.iterdir())
        require_intact(cluster)
