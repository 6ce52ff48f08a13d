"""A file system on a metadata service in this process, for the tests of its behaviour."""

from __future__ import annotations

import pytest
from local_meta import LocalMeta
from local_mount import mount

from keelfs.client.filesystem import FileSystem


@pytest.fixture
async def meta() -> LocalMeta:
    return LocalMeta()


@pytest.fixture
async def fs(meta: LocalMeta) -> FileSystem:
    return mount(meta)
