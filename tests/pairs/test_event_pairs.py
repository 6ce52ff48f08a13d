"""Each event, and each pair of events, happens on one shared stage while every feature is in use."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.pairs.events import (
    EVENTS,
    Event,
    gap_in_the_backups,
)
from tests.pairs.in_use import happen, use_all
from tests.pairs.place import Check, Place, Stage


@pytest.fixture(scope="module")
def stage(module_home: Path) -> Iterator[Stage]:
    with Stage(module_home) as running:
        running.start()
        yield running


@pytest.fixture(scope="module")
def in_use(stage: Stage) -> list[tuple[Place, Check]]:
    return use_all(stage)


@pytest.mark.parametrize("event", EVENTS, ids=lambda event: event.__name__)
@pytest.mark.sampled(2)
def test_an_event_while_everything_is_in_use(stage: Stage, in_use: list[tuple[Place, Check]], event: Event) -> None:
    happen(stage, event, in_use)


@pytest.mark.full
@pytest.mark.timeout(600)
def test_a_gap_in_the_backups_while_everything_is_in_use(stage: Stage, in_use: list[tuple[Place, Check]]) -> None:
    happen(stage, gap_in_the_backups, in_use)


@pytest.mark.full
@pytest.mark.rotating(49)
@pytest.mark.parametrize("after", EVENTS, ids=lambda event: event.__name__)
@pytest.mark.parametrize("event", EVENTS, ids=lambda event: event.__name__)
def test_an_event_after_another_one(stage: Stage, in_use: list[tuple[Place, Check]], event: Event, after: Event) -> None:
    happen(stage, event, in_use)
    happen(stage, after, in_use)
