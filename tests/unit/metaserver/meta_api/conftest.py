"""A server with a volume, and its administrator's client of the Meta service."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.kit.servers.granted import Site, secured
from tests.kit.servers.meta_calls import MetaCalls, meta_calls


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[Site]:
    async with secured(tmp_path) as site:
        await site.admin.make_volume(acl=True, trash_days=1)
        yield site


@pytest.fixture
async def meta(site: Site) -> AsyncIterator[MetaCalls]:
    async with meta_calls(site.admin) as calls:
        yield calls
