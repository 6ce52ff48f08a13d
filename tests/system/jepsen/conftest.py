"""Fixtures for the runs of jepsen."""

from __future__ import annotations

from pathlib import Path

import pytest


@pytest.fixture
def home(home: Path) -> Path:
    """The test's folder, which the plain user who runs the workloads can enter."""
    home.chmod(0o755)
    return home
