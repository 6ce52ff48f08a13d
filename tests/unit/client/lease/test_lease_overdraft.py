"""A journal is written back whole, although a quota has filled up since its changes were answered."""

from __future__ import annotations

from pathlib import Path

import pytest

from keelfs.client.lease import packer
from keelfs.core import entry as ops
from keelfs.core.model import Limits
from tests.unit.client.lease_scene import scene

DATA = bytes(range(256)) * 80


@pytest.mark.parametrize("arrival", ["late", "held"])
async def test_a_journal_overdraws_a_quota_that_was_set_meanwhile(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, arrival: str
) -> None:
    monkeypatch.setattr(packer, "OPEN_S", 3600)
    async with scene(tmp_path) as both:
        await both.one.mkdir("d")
        await both.one.write("d/first", DATA)
        await both.one.sync()
        folder, volume = await both.one.ino("d"), both.one.meta.attachment.volume_id
        async with both.unlogged():
            await both.one.mkdir("d/below")
            for number in range(3):
                await both.one.write(f"d/below/{number}", DATA)
            if arrival == "late":
                await both.expire_with_loss()
            limit = ops.SetQuota(volume, ops.QUOTA_DIRECTORY, folder, Limits(bytes=4096, inodes=1))
            assert not (await both.harness.server.leader_state.writes.call(limit)).errno
            if arrival == "held":
                await both.expire()
                assert len(both.at_server("d/below")) == 3
        await both.one.sync()
        assert [await both.two.read(f"d/below/{number}") for number in range(3)] == [DATA] * 3
