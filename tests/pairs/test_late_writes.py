"""The leader changes between two late writes to one file. The second must not mistake the first for a conflicting write."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import pytest

from tests.kit.real.held_mounts import Held
from tests.kit.real.kernel_caches import sync_file_system
from tests.kit.waiting import wait_for
from tests.pairs import patient_leader, slow_mount
from tests.pairs.events import Event, another_raft_group, failover, killed_server
from tests.pairs.place import Stage


def takeover(stage: Stage) -> list[Path]:
    """Let the next worker send the second write. The gate opens first, because the worker serves only after the answer."""
    with Held(stage.cluster, "one").pause():
        (stage.cluster.home / "again").unlink()
    return []


@pytest.mark.full
@pytest.mark.leases
@pytest.mark.parametrize(
    ("options", "events"),
    [
        pytest.param({}, [killed_server], id="restart"),
        pytest.param({"nodes": 3}, [failover], id="failover"),
        pytest.param({"takeover": True}, [killed_server, takeover], id="takeover"),
        pytest.param({"raft_groups": 2}, [killed_server, another_raft_group], id="groups"),
    ],
)
def test_two_late_writes_do_not_conflict_across_a_leader_change(
    home: Path, options: dict[str, Any], events: list[Event]
) -> None:
    with Stage(home, **options) as stage:
        stage.cluster.mount_patch = slow_mount.__name__
        for server in stage.cluster.nodes.values():
            server.patch = patient_leader.__name__
        stage.start()
        here, there = (top / "leased" / "file" for top in stage.tops)
        here.parent.mkdir()
        here.write_bytes(b"old")
        sync_file_system(here)
        first, second = gates = home / "first", home / "again"  # of equal length, so that one write replaces the other
        for gate in gates:
            gate.touch()
            with here.open("r+b") as file:
                file.write(slow_mount.held_by(gate))
        events[0](stage)  # it ends the lease, and the leader forgets both writes
        first.unlink()
        wait_for(lambda: there.read_bytes() == slow_mount.held_by(first), "the first late write")
        for event in events:
            event(stage)
        second.unlink(missing_ok=True)
        sync_file_system(here)
        assert (os.listdir(there.parent), there.read_bytes()) == (["file"], slow_mount.held_by(second))
        stage.assert_consistent()
