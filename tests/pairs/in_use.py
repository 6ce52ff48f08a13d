"""Uses all features at once, and checks their promises after an event."""

from __future__ import annotations

from tests.kit.real.kernel_caches import sync_file_system
from tests.pairs.events import (
    Event,
)
from tests.pairs.features import (
    FEATURES,
    mounted_snapshot,
    parts,
    seen,
    small_attributes,
    submount,
)
from tests.pairs.lifecycle import reports
from tests.pairs.place import Check, Place, Stage


def use_all(stage: Stage, title: str = "in-use") -> list[tuple[Place, Check]]:
    """Every feature, each in a place of its own, with what it holds open."""
    used = []
    for feature in FEATURES:
        if feature in (parts, mounted_snapshot, reports):  # their processes have ended, and have left only plain files
            continue
        if feature is submount:  # events unmount the volume; tests/system/whole has submounts under faults
            continue
        place = stage.place(f"{title}-{feature.__name__}")
        stage.held.enter_context(place.held)
        used.append((place, feature(place)))
    return used


def happen(stage: Stage, event: Event, in_use: list[tuple[Place, Check]]) -> None:
    sync_file_system(*stage.tops)
    wanted = {place.name: seen(place.here) for place, _ in in_use}
    for copy in event(stage):
        assert {name: seen(copy / stage.directory / name) for name in wanted} == wanted
        stage.cluster.unmount(copy.name)
    for place, check in in_use:
        place.check()
        check(place)
        small_attributes(place)(place)
    stage.is_whole()
