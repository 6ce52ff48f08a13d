"""The tests with large libraries are collected only by `make ecosystem`."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.system.ecosystem.container import Team, running

_LARGE = ["test_distributed_checkpoint.py", "test_hugging_face.py", "test_libraries.py", "test_released_guide.py"]
collect_ignore = [] if "KEELFS_TEST_ECOSYSTEM" in os.environ else _LARGE


@pytest.fixture(scope="module")
def team(module_home: Path) -> Iterator[Team]:
    with running(module_home) as running_team:
        yield running_team
