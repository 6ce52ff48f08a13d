"""The admin port's calls, made by the sessions of hostile clients."""

from __future__ import annotations

import errno
from typing import Any

import pytest

from keelfs.metaserver.admin import changelog_service, freshness
from keelfs.metaserver.session import admin_calls
from keelfs.protos import changelog_pb2, policy_pb2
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


async def test_the_watches_of_a_user_do_not_block_its_other_commands(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    async def call(method: str, request: Any) -> int:
        peer = await mount_claim(site, "a")
        return (await peer.read(admin_call=pb.AdminCall(method=method, request=request.SerializeToString()))).errno

    monkeypatch.setattr(admin_calls, "USER_CALLS_MAX", 2)
    watch = changelog_pb2.WatchRequest(path="a", from_now=True)
    assert [await call("Changelog.Watch", watch) for _ in range(3)] == [0, 0, errno.EUSERS]
    assert await call("Changelog.Stat", changelog_pb2.StatRequest()) == 0


async def test_a_mount_with_a_token_is_not_told_to_get_a_grant_with_quotas(site: Site) -> None:
    peer, request = await mount_claim(site, "a"), policy_pb2.PreviewRequest(path=b"a", policy="exempt")
    reply = await peer.read(admin_call=pb.AdminCall(method="PreviewPolicy", request=request.SerializeToString()))
    assert "a token never allows this" in reply.detail
