"""The doctor in a server's pod."""

from __future__ import annotations

import pytest

from keelfs.admin.doctor import facts
from keelfs.admin.doctor.probe import Probes
from keelfs.admin.doctor.probes import machine
from keelfs.admin.doctor.scope import DoctorScope
from tests.kit.waiting import DEADLINE_S


def test_a_servers_pod_need_not_be_able_to_mount(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "10.0.0.1")
    monkeypatch.setenv("POD", "keelfs-meta-1")
    probes = Probes(DEADLINE_S)
    machine.observe(probes, DoctorScope())
    kinds = {observation.kind for observation in probes.observations()}
    assert facts.MemoryFacts in kinds
    assert not kinds & {facts.Fuse, facts.UserMounts}
