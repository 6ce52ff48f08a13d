"""A leaseholder has created a lock file, but not written it back. Only an eviction lets another mount take that lock."""

from __future__ import annotations

import re
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from tests.kit.real.held_mounts import Held
from tests.kit.real.kernel_caches import sync_file_system
from tests.kit.waiting import wait_for
from tests.pairs import slow_mount
from tests.pairs.events import Event, another_raft_group, failover, killed_server
from tests.pairs.place import Stage

pytestmark = [pytest.mark.full, pytest.mark.leases]


def take_unsent_lock(stage: Stage, gate: Path) -> Path:
    """Take a lock on the first mount, and return its path on the second."""
    stage.cluster.mount_patch = slow_mount.__name__
    stage.cluster.options += ("--session-ttl", "60s")
    stage.cluster.nodes = {node.name: stage.cluster.process(node) for node in stage.cluster.plan.nodes}
    stage.start()
    here, there = (top / "leased" / "lock" for top in stage.tops)
    here.parent.mkdir()
    (here.parent / "job").touch()
    sync_file_system(here.parent)
    gate.touch()
    here.symlink_to(slow_mount.held_by(gate).decode())
    return there


def blocking_session(stage: Stage) -> str:
    def blocking_sessions() -> list[str]:
        return re.findall(r"session (\d+)\) may have unsent", stage.cluster.keelfs("top", stage.cluster.url, "--once").stdout)

    wait_for(blocking_sessions, "the hint about the blocking mount")
    return blocking_sessions()[0]


@pytest.mark.parametrize(
    ("options", "event"),
    [({"takeover": True}, killed_server), ({"nodes": 3}, failover), ({"raft_groups": 2}, another_raft_group)],
    ids=["restart", "failover", "groups"],
)
def test_an_unsent_lock_file_stays_exclusive_across_a_leader_change(home: Path, options: dict[str, Any], event: Event) -> None:
    with ThreadPoolExecutor() as programs, Stage(home, **options) as stage:
        lock = take_unsent_lock(stage, gate := home / "gate")
        event(stage)
        taking = programs.submit(lock.touch, exist_ok=False)
        blocking_session(stage)
        gate.unlink()
        assert isinstance(taking.exception(), FileExistsError)
        stage.assert_consistent()


def test_evicting_the_leaseholder_frees_its_unsent_lock_file(home: Path) -> None:
    with ThreadPoolExecutor() as programs, Stage(home) as stage:
        lock = take_unsent_lock(stage, home / "gate")
        stage.cluster.kill_mount("one")
        taking = programs.submit(lock.mkdir)
        session = blocking_session(stage)
        assert f"(session {session}), which does not answer" in stage.cluster.keelfs("file", "info", lock.parent).stdout
        stage.cluster.keelfs("client", "evict", stage.cluster.url, session)
        taking.result()


def test_an_unsent_lock_file_stays_exclusive_across_a_takeover(home: Path) -> None:
    with ThreadPoolExecutor() as programs, Stage(home, takeover=True) as stage:
        lock = take_unsent_lock(stage, gate := home / "gate")
        with Held(stage.cluster, "one").pause():
            taking = programs.submit(lock.touch, exist_ok=False)
            blocking_session(stage)
            gate.unlink()
        assert isinstance(taking.exception(), FileExistsError)
