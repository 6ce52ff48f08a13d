"""Features and events during a lease rotation. This is not in features.py, because a rotation takes seconds to begin."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.kit.real.floods import Flood
from tests.kit.waiting import let_pass
from tests.pairs import events, features, steady_rotation
from tests.pairs.place import Place, Stage

pytestmark = [pytest.mark.full, pytest.mark.rotating(3)]


def flood_in(place: Place, name: str) -> Flood:
    return Flood(
        place.stage.cluster, str(Path(place.stage.directory, place.name, name)), [place.here / name, place.there / name]
    )


@pytest.fixture
def stage(home: Path, request: pytest.FixtureRequest) -> Iterator[Stage]:
    options: dict[str, Any] = getattr(request, "param", {})
    with Stage(home, **options) as running:
        running.cluster.mount_patch = steady_rotation.__name__
        running.start()
        yield running
        running.assert_consistent()


@pytest.mark.parametrize(
    "feature",
    [features.default_list, features.locks, features.user_quota, features.directory_quota, features.python_api],
    ids=lambda feature: feature.__name__,
)
def test_a_feature_works_when_first_used_during_a_lease_rotation(stage: Stage, feature: features.Feature) -> None:
    place = stage.place("flooded")
    with place.held, (flood := flood_in(place, "flood")).running():
        assert flood.rotates()
        feature(place)(place)
        place.check()


def quotas(stage: Stage) -> list[Path]:
    """Set a directory quota and a user quota, both large enough to allow leases."""
    stage.run("quota", "set", stage.tops[1] / "flooded", "--bytes", "100GiB")
    stage.run("quota", "set", stage.tops[1], "--user", 0, "--bytes", "100GiB")
    return []


def frozen_mount(stage: Stage) -> list[Path]:
    os.kill(pid := stage.cluster.mounts["two"].pid, signal.SIGSTOP)
    try:
        let_pass(2, "longer than a quantum may last, and shorter than a lease period")
    finally:
        os.kill(pid, signal.SIGCONT)
    return []


def snapshot(stage: Stage) -> list[Path]:
    stage.volume.create_snapshot("flooded", "v1")
    return []


@pytest.mark.parametrize(
    ("stage", "happenings"),
    [
        pytest.param({}, [frozen_mount, snapshot, quotas, events.sync_and_back, events.garbage_collection], id="plain"),
        pytest.param({"takeover": True}, [events.killed_worker, events.killed_server], id="takeover"),
        pytest.param({"raft_groups": 2, "attached": True}, [events.another_raft_group], id="junction"),
        pytest.param({"directory": "team", "proxied": True}, [events.killed_proxy, events.failover], id="proxies"),
    ],
    indirect=["stage"],
)
def test_lease_rotation_still_works_after_each_disruptive_event(stage: Stage, happenings: list[events.Event]) -> None:
    place = stage.place("flooded")
    for event in happenings:
        with (flood := flood_in(place, event.__name__)).running():
            assert flood.rotates()
            event(stage)
            assert flood.rotates()
