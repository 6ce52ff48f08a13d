"""The tests with large libraries are collected only by `make ecosystem`."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

import pytest

from tests.ecosystem.container import running

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from tests.ecosystem.container import Team

collect_ignore = [] if "KEELFS_TEST_ECOSYSTEM" in os.environ else ["test_libraries.py"]


@pytest.fixture(scope="module")
def team(module_home: Path) -> Iterator[Team]:
    with running(module_home) as made:
        yield made
