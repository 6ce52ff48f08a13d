"""Fixtures for a file system on an in-process metadata service."""

from __future__ import annotations

import pytest

from keelfs.client.filesystem import FileSystem
from tests.kit.client.local_meta import LocalMeta
from tests.kit.client.local_mount import mount


@pytest.fixture
async def meta() -> LocalMeta:
    return LocalMeta()


@pytest.fixture
async def fs(meta: LocalMeta) -> FileSystem:
    return mount(meta)
