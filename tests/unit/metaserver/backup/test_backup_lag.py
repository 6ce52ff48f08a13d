"""The lag of the backups across leaders and restarts, and what a silent store does to it."""

from __future__ import annotations

import asyncio
import threading
from pathlib import Path
from typing import Any

import pytest

from keelfs.admin.node import protection
from keelfs.core import keys
from keelfs.core.cluster import backups
from keelfs.core.entry import NoteLag
from keelfs.metaserver.backup import archiver, store_calls
from keelfs.metaserver.node_time import NodeTime
from keelfs.objects.local_dir import LocalDir
from keelfs.objects.object_store import ObjectStoreError
from tests.kit.servers.stream_peer import Harness
from tests.kit.waiting import until
from tests.unit.metaserver.archived import Bucket, ask, flush

pytestmark = [pytest.mark.asyncio(loop_scope="session"), pytest.mark.full]

HOUR_NS = 3600 * 10**9


async def status(site: Harness) -> Any:
    return await ask(site, lambda client: client.status())


def noted(site: Harness) -> Any:
    return backups.noted_lag(site.server.store, site.server.cluster_id)


def fail(*_: object) -> None:
    raise ObjectStoreError("the store is away", transient=False)


@pytest.mark.parametrize("failing", [("put",), ("put", "get", "list")], ids=["readable", "away"])
async def test_the_lag_of_the_backups_continues_after_a_restart(
    bucket: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, failing: tuple[str, ...]
) -> None:
    """Regression: each leader counted from its election, and so understated what a restore would lose."""
    monkeypatch.setattr(archiver, "NOTE_LAG_S", 0.2)
    with monkeypatch.context() as outage:
        async with bucket.served(tmp_path / "data") as site:
            peer = await site.peer()
            await flush(site)
            for method in failing:
                outage.setattr(LocalDir, method, fail)
            assert not (await peer.create(b"file-1")).errno
            await until(lambda: noted(site))
            before = (await status(site)).backup
        async with bucket.served(tmp_path / "data") as site:
            time = site.server.resources.time
            clock_ns = time.clock_ns
            outage.setattr(time, "clock_ns", lambda: clock_ns() + HOUR_NS)  # as if the server had been down for an hour
            await until(lambda: site.server.leader_state.archiver.error)
            after = (await status(site)).backup
            assert after.has_state
            assert 0 <= after.lag_ms - before.lag_ms - HOUR_NS // 10**6 < 120_000
            outage.undo()
            await until(lambda: not noted(site))
            await bucket.assert_restorable(site)
            assert not (await status(site)).backup.lag_ms


@pytest.mark.parametrize("silent_calls", [1, 1000])
async def test_one_silent_connection_does_not_stall_the_backups_and_a_silent_store_is_reported(
    bucket: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, silent_calls: int
) -> None:
    """Regression: an upload waited for the connection's timeout of 20 s, and the verdict was ok meanwhile."""
    monkeypatch.setattr(store_calls, "RESEND_S", (0.05, 0.05))
    has_ended, put, calls = threading.Event(), LocalDir.put, []

    def silent(store: LocalDir, key: str, parts: Any) -> None:
        if "/log/" in key:
            calls.append(key)
            if len(calls) <= silent_calls:
                has_ended.wait()
                return
        put(store, key, parts)

    try:
        async with asyncio.timeout(120), bucket.served(tmp_path / "data") as site:
            peer = await site.peer()
            await flush(site)
            monkeypatch.setattr(LocalDir, "put", silent)
            assert not (await peer.create(b"file-1")).errno
            if silent_calls == 1:
                await bucket.assert_restorable(site)
                return
            monkeypatch.setattr(archiver, "UNANSWERED_S", 0.2)
            await until(lambda: site.server.leader_state.archiver.error)
            group = protection.of_status(await status(site))
            assert group is not None
            assert any("has not answered" in problem.text for problem in protection.problems(group))
            assert len(calls) <= 3
    finally:
        has_ended.set()


async def test_a_lag_that_was_never_noted_continues_after_a_late_election(
    bucket: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: the new leader looked back from its election, instead of from its predecessor's last entry."""
    async with bucket.served(tmp_path / "data") as site:
        peer = await site.peer()
        await flush(site)
        for method in ("put", "get", "list"):
            monkeypatch.setattr(LocalDir, method, fail)
        monkeypatch.setattr(backups, "noted_lag", lambda *_: None)
        assert not (await peer.create(b"file-1")).errno
    steady_ns = NodeTime.steady_ns
    monkeypatch.setattr(NodeTime, "steady_ns", lambda time: steady_ns(time) + HOUR_NS)
    async with bucket.served(tmp_path / "data") as site:
        await until(lambda: site.server.leader_state.archiver.lag_ms > HOUR_NS // 10**6)


async def test_the_owner_removes_the_lag_note_of_another_cluster(bucket: Bucket, tmp_path: Path) -> None:
    """Regression: it survived a switchover, and the former owner inherited it after the way back."""
    async with bucket.served(tmp_path / "data") as site:
        await flush(site)
        assert not (await site.server.leader_state.writes.call(NoteLag("former owner", 1))).errno
        await until(lambda: site.server.store.get(keys.BACKUP_LAG) is None)
