"""A volume object for the test's directory, which the test also sees through a mount (`here`)."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

import keelfs
from tests.kit.real.cluster import Cluster


@pytest.fixture
def url(cluster: Cluster, here: Path) -> str:
    return f"{cluster.url}/{here.name}"


@pytest.fixture
def volume(url: str) -> Iterator[keelfs.Volume]:
    with keelfs.Volume(url) as opened:
        yield opened
