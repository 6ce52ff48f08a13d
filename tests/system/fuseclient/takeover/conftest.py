"""One cluster for all tests of takeovers. Its sessions outlast any pause on a busy machine."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.kit.real.cluster import Cluster


@pytest.fixture(scope="session")
def cluster(scratch: Path) -> Iterator[Cluster]:
    with Cluster(Path(tempfile.mkdtemp(dir=scratch)), options=("--session-ttl", "120s")) as running:
        running.start_mounted()
        yield running


@pytest.fixture(scope="session")
def two_groups(scratch: Path) -> Iterator[Cluster]:
    with Cluster(Path(tempfile.mkdtemp(dir=scratch)), options=("--session-ttl", "120s"), groups=2) as running:
        running.start("--group", 1)
        running.mount("mnt")
        yield running
