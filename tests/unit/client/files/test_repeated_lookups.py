"""Linux repeats a call only once after ESTALE, so the second attempt must succeed, however slow the servers are."""

from __future__ import annotations

import asyncio
import os
from types import SimpleNamespace

import pytest

from keelfs.client.files import repeated_lookups
from tests.kit.client.kernel_calls import at_once, close, lookup, make
from tests.kit.client.local_meta import LocalMeta
from tests.kit.client.local_mount import USER, mount
from tests.kit.waiting import until
from tests.unit.client.lease_scene import scene


async def test_a_slow_estale_retry_can_open_a_file_that_is_unlinked_meanwhile(tmp_path, monkeypatch) -> None:
    async with scene(tmp_path) as both:
        fs, lookups = both.one.fs, both.one.fs.cache.repeated_lookups
        await both.two.write("f")
        fs.expect_repeated_lookups(USER.pid)
        monkeypatch.setattr(repeated_lookups, "time", SimpleNamespace(monotonic=lambda: float("inf")))
        monkeypatch.setattr(repeated_lookups, "HOLD_S", 3600)
        ino = await both.one.ino("f")
        await both.two.unlink("f")
        await close(fs, ino, (await fs.io.open(ino, os.O_RDONLY, USER)).fh)
        for _ in range(repeated_lookups.LOOKUPS_MIN):
            await both.one.find("f")
        assert not lookups.expected(USER.pid)


async def test_a_repeated_lookup_keeps_its_inode_open_during_a_slow_permission_check(monkeypatch: pytest.MonkeyPatch) -> None:
    fs = mount(meta := LocalMeta())
    ino, repeated = await make(fs, fs.root, b"f"), fs.cache.repeated_lookups
    fs.expect_repeated_lookups(USER.pid)

    async def answer_late() -> None:
        await until(lambda: meta.held and not repeated.has_found(ino, USER.pid))
        monkeypatch.setattr(repeated_lookups, "HOLD_S", 3600)
        meta.deliver()

    monkeypatch.setattr(repeated_lookups, "HOLD_S", 0.01)
    await lookup(fs, fs.root, b"f")
    answering = asyncio.create_task(answer_late())
    meta.holding = True
    await fs.attributes.ask_server(ino)
    await answering
    assert repeated.has_found(ino, USER.pid)
    assert meta.holds[ino] == 1


async def test_after_a_file_was_replaced_the_directories_of_a_path_are_still_cached() -> None:
    fs = mount(meta := LocalMeta())
    directory = (await fs.names.mkdir(fs.root, b"d", 0o755, 0, USER)).ino
    ino = await make(fs, directory, b"f")
    fs.expect_repeated_lookups(USER.pid, of_file=True)
    at_once(fs.names.lookup(fs.root, b"d", USER))
    await lookup(fs, directory, b"f")
    assert meta.holds[ino] == 1
    for of_file in (False, True):  # another thread with this ID may still wait for a directory
        fs.expect_repeated_lookups(USER.pid, of_file=of_file)
    await lookup(fs, fs.root, b"d")
    assert meta.holds[directory] == 1
