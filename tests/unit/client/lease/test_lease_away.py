"""A mount that is disconnected until its session expires still delivers all its changes, in order and once (invariant L7)."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from keelfs.base.errors import FsError
from keelfs.client.operations import LockRange
from keelfs.core import reads
from keelfs.core.data import slice_allocations
from keelfs.core.model import Ino, SessionRecord
from keelfs.metaserver.session import dormant
from tests.kit.client.kernel_calls import answer, close, write
from tests.kit.client.local_mount import USER
from tests.kit.waiting import until
from tests.unit.client.lease_scene import Scene, scene

DATA = bytes(range(256)) * 40


@pytest.fixture
async def both(tmp_path: Path) -> AsyncIterator[Scene]:
    async with scene(tmp_path) as mounts:
        await mounts.one.mkdir("d")
        await mounts.one.write("d/old", DATA)
        await mounts.one.sync()
        yield mounts


async def test_closed_files_are_written_back_even_after_the_session_has_expired(both: Scene) -> None:
    session = both.one.meta.session_id
    async with both.unlogged():
        await both.one.write("d/tmp", DATA)
        await both.one.rename("d/tmp", "d/new")
        await both.one.write("d/old", b"short")
        await both.expire_with_loss()
        assert slice_allocations.of_session(both.harness.server.store, session), "gc spares its objects"
        assert await both.two.read("d/new") is None
    await both.one.sync()
    assert (await both.two.read("d/new"), await both.two.read("d/old")) == (DATA, b"short")


async def test_changes_whose_answers_were_lost_are_applied_once(both: Scene) -> None:
    async with both.unlogged(can_send=True):
        await both.one.write("d/log", b"once", os.O_APPEND)
        await both.one.rename("d/log", "d/moved")
        both.one.meta.router.journal.hurry()
        await until(lambda: b"moved" in both.at_server("d"))
        await both.expire()
    await both.one.sync()
    assert await both.two.read("d/moved") == b"once"


async def test_session_expiry_keeps_buffered_data_but_drops_locks(both: Scene) -> None:
    fs, lock = both.one.fs, LockRange(7, 1, 1, 0, 2**63 - 1, 0)
    attr, opened = await answer(fs.io.create(fs.root, b"open", 0o644, 0, os.O_RDWR, USER))
    await write(fs, attr.ino, opened.fh, 0, DATA)
    ino = await both.one.ino("d/old")
    locked = await answer(fs.io.open(ino, os.O_RDWR, USER))
    await answer(fs.locks.setlk(ino, locked.fh, lock, wait=False))
    async with both.away():
        await both.expire()
        await answer(both.two.fs.locks.setlk(ino, 0, lock, wait=False))
    await close(fs, attr.ino, opened.fh)
    assert await both.two.read("open") == DATA
    with pytest.raises(FsError, match="EIO"):
        await write(fs, ino, locked.fh, 0, b"without the lock")


async def test_a_session_that_stays_dormant_is_eventually_closed(both: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    session, server = both.one.meta.session_id, both.harness.server
    async with both.away():
        await both.expire()
        monkeypatch.setattr(dormant, "KEPT_S", 0)
        await asyncio.sleep(0)
        await server.leader_state.sessions.sweep()
        assert reads.session(server.store, session) is None
    await until(lambda: both.one.meta.session_id not in (0, session))


def test_an_identity_with_many_dormant_sessions_evicts_only_its_own(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dormant, "WEIGHT_MAX", 4 * dormant.SESSION_WEIGHT)
    table = dormant.DormantSessions()
    for number, (identity, root) in enumerate([("a", 1), ("b", 2), ("b", 3), ("b", 3), ("b", 3)], 1):
        assert not table.next_to_close(0.0)
        table.add(SessionRecord(number, 1, Ino(root), b"", "", 0, 0, identity, dormant=1), 0.0)
    assert table.next_to_close(0.0) == 3
