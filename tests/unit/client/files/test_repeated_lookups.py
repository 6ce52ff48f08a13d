"""Linux repeats a call only once after ESTALE, so the second attempt must succeed, however slow the servers are."""

from __future__ import annotations

import os
from types import SimpleNamespace

from keelfs.client.files import repeated_lookups
from tests.kit.client.kernel_calls import close
from tests.kit.client.local_mount import USER
from tests.unit.client.lease_scene import scene


async def test_a_slow_second_attempt_opens_a_file_that_is_replaced_again(tmp_path, monkeypatch) -> None:
    async with scene(tmp_path) as both:
        fs, lookups = both.one.fs, both.one.fs.cache.repeated_lookups
        await both.two.write("f")
        fs.looks_again(USER.pid)
        monkeypatch.setattr(repeated_lookups, "time", SimpleNamespace(monotonic=lambda: float("inf")))
        monkeypatch.setattr(repeated_lookups, "HOLD_S", 3600)
        ino = await both.one.ino("f")
        await both.two.unlink("f")
        await close(fs, ino, (await fs.io.open(ino, os.O_RDONLY, USER)).fh)
        for _ in range(repeated_lookups.LOOKUPS_MIN):
            await both.one.find("f")
        assert not lookups.expected(USER.pid)
