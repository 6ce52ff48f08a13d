"""A leaseholder has created a lock file, but not written it back.

Another mount can take that lock only after the leader has died and the leaseholder has been evicted.
"""

from __future__ import annotations

import errno
import os
import re
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from tests.kit.outcomes import errno_of
from tests.kit.real.held_mounts import Held
from tests.kit.real.kernel_caches import sync_file_system
from tests.kit.waiting import wait_for
from tests.pairs import patient_leader, slow_mount
from tests.pairs.events import Event, another_raft_group, failover, killed_server
from tests.pairs.place import Stage

pytestmark = [pytest.mark.full, pytest.mark.leases]


def take_unsent_lock(stage: Stage, gate: Path) -> Path:
    """Take a lock on the first mount, and return its path on the second."""
    stage.cluster.mount_patch = slow_mount.__name__
    stage.cluster.options += ("--session-ttl", "60s")
    stage.cluster.nodes = {node.name: stage.cluster.process(node) for node in stage.cluster.plan.nodes}
    for server in stage.cluster.nodes.values():
        server.patch = patient_leader.__name__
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
    ("options", "event"), [({"takeover": True}, killed_server), ({"nodes": 3}, failover)], ids=["restart", "failover"]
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


def test_a_held_lock_file_moves_with_its_volume(home: Path) -> None:
    with Stage(home, raft_groups=2) as stage:
        lock = take_unsent_lock(stage, gate := home / "gate")
        another_raft_group(stage)
        assert lock.is_symlink()
        gate.unlink()
        assert errno_of(lock.mkdir) == errno.EEXIST
        sync_file_system(stage.tops[0])
        assert sorted(os.listdir(lock.parent)) == ["job", "lock"]
        stage.assert_consistent()


@pytest.mark.parametrize("is_evicted", [False, True], ids=["silent", "evicted"])
def test_a_held_lock_file_survives_its_mount(home: Path, is_evicted: bool) -> None:
    with Stage(home) as stage:
        lock = take_unsent_lock(stage, home / "gate")
        stage.cluster.kill_mount("one")
        if is_evicted:
            stage.cluster.evict("one")
        assert errno_of(lock.mkdir) == errno.EEXIST
        lock.unlink()
        assert is_evicted or "session expired" not in stage.cluster.log("n1"), "the other mount has waited for the session"


def test_evicting_the_leaseholder_frees_a_lock_file_that_died_with_the_leader(home: Path) -> None:
    with ThreadPoolExecutor() as programs, Stage(home) as stage:
        lock = take_unsent_lock(stage, home / "gate")
        stage.cluster.server.kill()
        stage.cluster.kill_mount("one")
        stage.cluster.server.start()
        taking = programs.submit(lock.mkdir)
        session = blocking_session(stage)
        assert f"(session {session}), which does not answer" in stage.cluster.keelfs("file", "info", lock.parent).stdout
        stage.cluster.keelfs("client", "evict", stage.cluster.url, session)
        taking.result()


def test_a_held_lock_file_is_visible_during_a_takeover(home: Path) -> None:
    with Stage(home, takeover=True) as stage:
        lock = take_unsent_lock(stage, gate := home / "gate")
        with Held(stage.cluster, "one").pause():
            assert errno_of(lock.mkdir) == errno.EEXIST
            lock.unlink()
            gate.unlink()
        sync_file_system(stage.tops[0])
        assert os.listdir(lock.parent) == ["job"], "the next worker has taken the lock again"


def test_an_unsent_lock_file_stays_exclusive_across_a_takeover_and_a_restart(home: Path) -> None:
    with ThreadPoolExecutor() as programs, Stage(home, takeover=True) as stage:
        lock = take_unsent_lock(stage, gate := home / "gate")
        stage.cluster.server.kill()
        with Held(stage.cluster, "one").pause():
            stage.cluster.server.start()
            taking = programs.submit(lock.touch, exist_ok=False)
            blocking_session(stage)
            gate.unlink()
        assert isinstance(taking.exception(), FileExistsError)
