"""A slow store is not mistaken for a silent connection."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from keelfs.metaserver.backup import store_calls, timeline_end
from keelfs.metaserver.backup.archive import Archive
from keelfs.objects.local_dir import LocalDir
from keelfs.objects.object_store import ObjectInfo
from tests.kit.waiting import let_pass

pytestmark = pytest.mark.asyncio(loop_scope="session")


class SlowClock:
    """Replaces the module `time`. Only the test moves it."""

    now_s = 0.0

    def monotonic(self) -> float:
        return self.now_s

    def spend(self, seconds: float) -> None:
        self.now_s += seconds
        let_pass(0.02, "the caller must not send the call again meanwhile")


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SlowClock:
    monkeypatch.setattr(store_calls, "time", clock := SlowClock())
    monkeypatch.setattr(store_calls, "RESEND_S", (0.01, 0.01))
    return clock


async def test_a_large_upload_to_a_slow_store_is_sent_once(clock: SlowClock) -> None:
    calls, sent = store_calls.StoreCalls(), []

    def upload() -> None:
        with store_calls.transfer(8 << 20):
            clock.spend(16)
            sent.append(calls.late_s)

    for _ in range(3):
        await calls.make(upload)
    assert [late_s < 0 for late_s in sent] == [True] * 3


async def test_a_long_listing_is_neither_repeated_nor_late(
    clock: SlowClock, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls, listings = store_calls.StoreCalls(), []

    def slowly(*arguments: Any) -> Iterator[ObjectInfo]:
        listings.append(arguments)
        for number in range(10):
            clock.spend(0.005)
            yield ObjectInfo(str(number), 0, 0.0)

    monkeypatch.setattr(LocalDir, "list", slowly)
    await calls.make(lambda: timeline_end.find_end(Archive(LocalDir(tmp_path), "a" * 16, bytes(32)), 1))
    assert len(listings) == 1
