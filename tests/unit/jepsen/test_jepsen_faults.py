"""Each fault must provide evidence of its effect, and each nemesis must declare what its faults need."""

from __future__ import annotations

import random
import re
import signal
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from jepsen.cluster import wait_for
from jepsen.disk import Disk
from jepsen.faults import disks, networks
from jepsen.faults.fault import Fault, NoEffect, describe_effects
from jepsen.janitor import unmount
from jepsen.nemeses import NEMESES
from jepsen.network import Lab
from jepsen.programs import Program
from jepsen.run import Plan, hosts, suits


def test_a_fault_is_reported_with_its_evidence() -> None:
    assert describe_effects([Fault("n1", lambda: "dead")]) == "n1 (dead)"


def test_a_fault_without_evidence_is_reported_as_hidden_by_the_other_faults() -> None:
    """Packet loss leaves no evidence if the node is dead."""
    faults = [Fault("n1", lambda: "dead"), Fault("10% of all packets", lambda: "")]
    assert describe_effects(faults) == "n1 (dead); 10% of all packets (hidden by the others)"


def test_flapping_leaves_the_other_faults_in_place(monkeypatch: pytest.MonkeyPatch) -> None:
    rules: list[tuple[object, ...]] = []

    def iptables(host: str, action: str, *rule: object) -> None:
        assert action in ("-A", "-D")
        (rules.append if action == "-A" else rules.remove)((host, *rule))

    lab = Lab(["n1", "n2", "n3"], [])
    monkeypatch.setattr(lab, "_filter", iptables)
    monkeypatch.setattr(lab, "caught", lambda: 1)
    monkeypatch.setattr(networks, "time", Mock())
    lab.cut("n2", ["n1", "n3"])
    before = sorted(rules)
    networks.flapping(Mock(lab=lab, nodes=["n1", "n2", "n3"]), "n1", random.Random(0))
    assert sorted(rules) == before


def test_injected_faults_without_an_observed_effect_raise_an_error() -> None:
    with pytest.raises(NoEffect, match="n1; n2"):
        describe_effects([Fault("n1", lambda: ""), Fault("n2", lambda: "")])


def test_a_nemesis_declares_the_needs_of_all_its_faults() -> None:
    """`mixed` may inject the faults of any other nemesis, so it has all their needs."""
    for nemesis in NEMESES.values():
        for fault in nemesis.faults:
            alone = [other for other in NEMESES.values() if fault in other.faults and other.at_once == 1]
            needs = [(other.needs.disks, other.needs.clocks, other.needs.store, other.needs.spare) for other in alone]
            declared = (nemesis.needs.disks, nemesis.needs.clocks, nemesis.needs.store, nemesis.needs.spare)
            assert any(all(has or not need for has, need in zip(declared, required, strict=True)) for required in needs), (
                fault.__name__
            )


def test_store_and_mirror_faults_apply_only_to_workloads_with_a_store_or_mirror() -> None:
    assert suits("appends", "mixed-store")
    assert not suits("register", "store")
    assert suits("mirrors", "mirror")
    assert not suits("names", "mirror")
    assert hosts(Plan("mirrors")).mirror
    assert hosts(Plan("names", "members")).spare == "n4"


class Machines:
    """Disks of a cluster whose nodes do not run."""

    def __init__(self, home: Path) -> None:
        self.disks = {name: Disk(home / name) for name in ("n1", "n2")}
        self.nodes = {name: Program((), home / name) for name in self.disks}

    def data(self, name: str) -> Path:
        return self.disks[name].place


@pytest.mark.needs("disks")
def test_a_disk_that_has_failed_can_still_lose_power(home: Path) -> None:
    """Regression: the harness crashed, because the second fault had no witness file on the failed disk."""
    cluster: Any = Machines(home)
    try:
        for disk in cluster.disks.values():
            disk.make()
        assert describe_effects([disks.fail_leader_disk(cluster, "n1", random.Random(1))]) == "n1 (read-only)"
        faults = [
            disks.lose_power_of_all(cluster, "n1", random.Random(1)),
            disks.stall_disks(cluster, "n1", random.Random(1)),
        ]
        assert re.fullmatch(r"n2 \(unsynced data was lost.*\); n2 \(a write took .* s\)", describe_effects(faults))
        with pytest.raises(NoEffect):
            describe_effects([disks.stall_leader_disk(cluster, "n1", random.Random(1))])
    finally:
        unmount(home)


def test_a_killed_program_is_not_reported_as_stopped(tmp_path: Path) -> None:
    """A killed program has no entry in /proc from which its state could be read."""
    ready = "import os, sys, time; os.write(int(sys.argv[-1]), b'ready\\n'); os.close(int(sys.argv[-1])); time.sleep(100)"
    program = Program((), tmp_path / "log", module=("-c", ready))
    program.start()
    assert not program.stopped
    program.send_signal(signal.SIGSTOP)
    wait_for(lambda: program.stopped, "it to stand still")
    program.kill()
    assert not program.stopped
