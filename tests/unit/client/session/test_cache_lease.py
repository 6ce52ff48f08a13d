"""The lease on a mount's caches: the real client and the real server, with a fake clock."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from keelfs.client.session import meta_stream, receiver, sender
from keelfs.client.session.cache_lease import CacheLease
from keelfs.client.session.events import LOST
from keelfs.client.session.meta_client import MetaClient
from keelfs.client.volume_url import VolumeUrl
from keelfs.protos import meta_pb2 as pb
from keelfs.protos.lease_times import CACHED_S, CLOCK_RATE_MAX, LEASE_S, TRUSTED_S
from tests.kit.servers.stream_peer import serving
from tests.kit.waiting import until


class Time:
    """A fake clock that advances by `step_s` (by default 0) each time it is read."""

    now_s = step_s = 0.0

    def __call__(self) -> float:
        self.now_s += self.step_s
        return self.now_s


@pytest.fixture
def time(monkeypatch: pytest.MonkeyPatch) -> Time:
    time = Time()
    for module in (meta_stream, receiver, sender):
        monkeypatch.setattr(module, "lease_time", time)
    return time


@contextlib.asynccontextmanager
async def attached(directory: Path) -> AsyncIterator[tuple[MetaClient, list[str]]]:
    """Yield a client that has completed one request, and a list that records its resets."""
    async with serving(directory) as harness:
        client = await MetaClient.connect(VolumeUrl.parse(f"keel://{harness.listen}/vol"), "test")
        resets: list[str] = []
        client.events.reset.subscribe(resets.append)
        try:
            await getattr_root(client)
            yield client, resets
        finally:
            await client.close()


def getattr_root(client: MetaClient) -> Any:
    return asyncio.wait_for(client.read(pb.Request(getattr=pb.GetAttr(ino=client.root))), 60)


def test_the_cache_of_the_kernel_expires_within_the_lease_although_clocks_differ() -> None:
    assert (TRUSTED_S + CACHED_S) * CLOCK_RATE_MAX <= LEASE_S


def test_a_renewed_lease_counts_from_when_the_renewal_was_sent() -> None:
    lease = CacheLease(100)
    lease.used()
    assert lease.ask(101)
    assert not lease.ask(103)
    assert lease.lapses_s == 100 + TRUSTED_S
    lease.renewed()
    assert lease.lapses_s == 101 + TRUSTED_S


async def test_a_client_suspended_past_its_lease_resets_its_caches(tmp_path: Path, time: Time) -> None:
    async with attached(tmp_path) as (client, resets):
        client.check_lease()
        assert not resets
        time.now_s += TRUSTED_S
        client.check_lease()
        assert (resets, client.connected) == ([LOST], False)
        await getattr_root(client)
        assert client.connector.reconnects == 1


async def test_an_idle_client_keeps_its_lease(tmp_path: Path, time: Time) -> None:
    async with attached(tmp_path) as (client, resets):
        for _ in range(2):
            time.now_s += TRUSTED_S * 0.75
            await until(lambda: client.receiver.lease.lapses_s == time.now_s + TRUSTED_S)
        client.check_lease()
        assert not resets


async def test_requests_complete_even_if_the_lease_expires_at_every_step(tmp_path: Path, time: Time) -> None:
    time.step_s = LEASE_S
    async with attached(tmp_path) as (client, resets):
        for name in (b"a", b"b", b"c"):
            await asyncio.wait_for(client.change(pb.Request(mkdir=pb.MkDir(parent=client.root, name=name))), 60)
            resets.clear()
            client.check_lease()
            assert resets or not client.connected
            await getattr_root(client)
