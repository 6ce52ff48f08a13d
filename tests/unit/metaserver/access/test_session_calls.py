"""The admin port's calls, made by the sessions of hostile clients."""

from __future__ import annotations

import errno

import pytest

from keelfs.metaserver.admin import changelog_service, freshness
from keelfs.protos import changelog_pb2
from keelfs.protos import meta_pb2 as pb
from tests.kit.servers.granted import Site
from tests.unit.metaserver.access.token_site import mount_claim, site

__all__ = ["site"]


async def test_one_token_cannot_use_all_changelog_reader_slots(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    async def watch(path: str) -> int:
        peer, request = await mount_claim(site, path), changelog_pb2.WatchRequest(path=path, from_now=True)
        await peer.read(admin_call=pb.AdminCall(method="Changelog.Watch", request=request.SerializeToString()))
        return (await peer.read(admin_call=pb.AdminCall())).errno

    monkeypatch.setattr(changelog_service, "READERS_MAX", changelog_service.READERS_RESERVED + 4)
    monkeypatch.setattr(freshness, "HEARTBEAT_S", 0.01)
    assert [await watch(path) for path in "aaaab"] == [0, 0, 0, errno.EAGAIN, 0]
