"""A server with two tenants, for the tests of hostile neighbors."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from keelfs.metaserver.lease import table
from tests.kit.servers.granted import secured
from tests.unit.metaserver.access.intruder import intrude
from tests.unit.metaserver.access.neighbourhood import LEASES, Street


@pytest.fixture
async def street(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Street]:
    monkeypatch.setattr(table, "LEASE_S", 3600)  # these tenants send no heartbeats, so a busy machine would cost them leases
    async with secured(tmp_path) as site:
        scene = Street()
        await scene.build(site)
        await site.grant("bob", path=b"homework")
        async with scene.eve(**LEASES) as scene.hostile, intrude(site, "bob", subdir=b"homework", **LEASES) as scene.bob:
            yield scene
