"""One cluster for all tests of takeovers. Its sessions outlast any pause on a busy machine."""

from __future__ import annotations

import tempfile
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from tests.cluster import Cluster

if TYPE_CHECKING:
    from collections.abc import Iterator


@pytest.fixture(scope="session")
def cluster(scratch: Path) -> Iterator[Cluster]:
    with Cluster(Path(tempfile.mkdtemp(dir=scratch)), options=("--session-ttl", "120s")) as running:
        running.start_mounted()
        yield running
