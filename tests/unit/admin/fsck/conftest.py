"""A stopped node with a volume, and a copy of it for each test."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.kit.servers.disk_images import clone_disk
from tests.kit.servers.fsck_scene import Scene, build


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> Scene:
    return build(tmp_path_factory.mktemp("scene"))


@pytest.fixture
def scene(original: Scene, tmp_path: Path) -> Scene:
    """A copy of the node for one test; the objects are shared and not changed."""
    clone_disk(original.data, tmp_path / "meta")
    return original._replace(data=tmp_path / "meta")
