"""A server without any load notices its faults, and their end."""

from __future__ import annotations

import asyncio
import os
import shutil
import threading
from pathlib import Path

import pytest

from keelfs.admin.node import cluster_view, health
from keelfs.admin.node.bucket_keys import BucketKeys
from keelfs.admin.stores import store_owner
from keelfs.admin_client import admin
from keelfs.metaserver import vitals
from keelfs.metaserver.data import store_watch
from tests.kit.servers.stream_peer import Harness, serving
from tests.kit.waiting import until, wait_for


@pytest.fixture(autouse=True)
def quickly(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(vitals, "INTERVAL_S", 0.02)
    monkeypatch.setattr(store_watch, "INTERVAL_S", 0.02)
    monkeypatch.setattr(health, "SYNC_HANGS_S", 0.1)
    monkeypatch.setattr(health, "STORE_FAILING_S", 0.1)


async def await_verdict(site: Harness, words: str, *, present: bool = True) -> None:
    def text() -> str:
        verdict = health.judge(cluster_view.look([site.admin], admin))
        return "\n".join(finding.text for finding in (*verdict.problems, *verdict.warnings))

    await asyncio.to_thread(wait_for, lambda: (words in text()) == present, words, every_s=0.05)


async def test_a_disk_that_hangs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    mended, sync = threading.Event(), os.fdatasync
    async with serving(tmp_path, volume=False) as site:
        await until(lambda: site.server.resources.vitals.described().index_due == site.server.store.index_applied > 0)
        monkeypatch.setattr(os, "fdatasync", lambda descriptor: mended.wait(60) and sync(descriptor))
        try:
            await await_verdict(site, "hangs: a write has been waiting")
        finally:
            mended.set()
        await await_verdict(site, "hangs", present=False)


async def test_a_store_that_is_full_or_gone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (objects := tmp_path / "objects").mkdir()
    async with serving(tmp_path / "data", volume=False, buckets=BucketKeys()) as site:
        await site.make_volume(store=f"file://{objects}")
        with admin(site.admin) as client:
            await asyncio.to_thread(
                lambda: store_owner.take_ownership_at(client, client.volume("vol"), store_owner.Effort.FORCED)
            )
        with monkeypatch.context() as patch:
            usage = shutil.disk_usage(objects)
            patch.setattr(shutil, "disk_usage", lambda path: usage._replace(free=0) if path == str(objects) else usage)
            await await_verdict(site, "the store of volume vol fails: it is full")
        await await_verdict(site, "the store of", present=False)
        objects.rename(tmp_path / "unmounted")
        objects.mkdir()
        await await_verdict(site, "ownership record has disappeared")
        (tmp_path / "unmounted").replace(objects)
        await await_verdict(site, "the store of", present=False)
