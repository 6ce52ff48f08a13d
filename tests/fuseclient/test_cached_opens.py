"""A mount opens an unchanged file without a request, and the file behaves as if the server knew (invariant L6)."""

from __future__ import annotations

import asyncio
import os
from typing import TYPE_CHECKING
from unittest import mock

import pytest
from lease_scene import Scene, scene
from local_mount import USER
from test_filesystem_files import close, read
from test_filesystem_names import answer

from fuseclient.lease import demand
from fuseclient.warmup.blocks import Blocks
from metaserver.lease import footprint
from metaserver.session.streams import MOVED
from tests.waiting import until

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from pathlib import Path

OLD, NEW = b"old" * 4000, b"new" * 4000  # too large for the metadata


@pytest.fixture
async def both(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Scene]:
    """`one` has read the file `f`, and reports an open only when a test makes it."""
    monkeypatch.setattr(demand.Demand, "count", lambda *_, **__: 0)
    async with scene(tmp_path) as made:
        await made.two.write("f", OLD)
        assert await made.one.read("f") == OLD
        await until(lambda: not len(made.harness.server.leader_state.open_files))
        made.one.fs.known.late_holds._after_s = 3600
        yield made


async def cached_open(both: Scene) -> tuple[int, int]:
    ino = await both.one.ino("f")
    opened = await answer(both.one.fs.open(ino, os.O_RDONLY, USER))
    assert not both.harness.server.leader_state.open_files.held(ino)
    return ino, opened.fh


async def assert_survives(both: Scene, ino: int, fh: int) -> None:
    """The file is not reaped with a file that is removed later, but when it is closed."""
    store, late = both.harness.server.store, both.one.fs.known.late_holds
    await both.two.write("later")
    later = await both.two.ino("later")
    await both.two.unlink("later")
    await until(lambda: footprint.find(store, later) is None)
    await (late.reported() if late.files else asyncio.sleep(0))
    assert await read(both.one.fs, ino, fh, 0, 1 << 20) == OLD
    await close(both.one.fs, ino, fh)
    await until(lambda: footprint.find(store, ino) is None)


async def test_an_unchanged_file_is_read_again_without_a_request(both: Scene) -> None:
    with mock.patch.object(both.one.meta, "read", side_effect=AssertionError):
        assert await both.one.read("f") == OLD


async def test_a_prefetched_file_is_read_without_a_request(both: Scene) -> None:
    await both.two.write("g", NEW)
    service, source, _, settings = both.one.fs.known.data.for_warming()
    await Blocks(service, source, settings, both.one.fs.known).of(await both.one.ino("g"), 0)
    with mock.patch.object(both.one.meta, "read", side_effect=AssertionError):
        assert await both.one.read("g") == NEW


@pytest.mark.parametrize("writer", ["one", "two"])
@pytest.mark.parametrize("is_open", [False, True])
async def test_a_change_of_contents_ends_the_cached_map(both: Scene, writer: str, is_open: bool) -> None:
    ino, fh = await cached_open(both)
    if not is_open:
        await close(both.one.fs, ino, fh)
    await getattr(both, writer).write("f", NEW, flags=0)
    if is_open:
        assert await read(both.one.fs, ino, fh, 0, 1 << 20) == NEW
        await close(both.one.fs, ino, fh)
    assert await both.one.read("f") == NEW


@pytest.mark.parametrize(("remover", "how"), [("one", "unlink"), ("one", "rename"), ("two", "rename")])
async def test_the_file_outlives_its_name(both: Scene, remover: str, how: str) -> None:
    await both.two.write("g", NEW)
    ino, fh = await cached_open(both)
    mount = getattr(both, remover)
    await (mount.unlink("f") if how == "unlink" else mount.rename("g", "f"))
    await assert_survives(both, ino, fh)


async def test_a_file_that_is_only_cached_is_kept_no_longer_than_its_removal_takes(both: Scene) -> None:
    ino = await both.one.ino("f")
    await both.two.unlink("f")
    await until(lambda: not both.harness.server.leader_state.acknowledgements.unfinished)
    assert not both.harness.server.leader_state.open_files.held(ino)


async def test_a_new_stream_lists_the_file(both: Scene) -> None:
    ino, fh = await cached_open(both)
    both.harness.server.leader_state.streams.end_streams(MOVED)
    await until(lambda: both.harness.server.leader_state.open_files.held(ino))
    await both.two.unlink("f")
    await assert_survives(both, ino, fh)


async def test_no_other_mount_gets_a_lease_on_the_file(both: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    """Invariant L1: its changes would not be announced."""
    ino, fh = await cached_open(both)
    monkeypatch.setattr(demand.Demand, "count", lambda *_, **__: 1000)
    await both.two.write("g")
    assert not await both.two.holds("f")
    await close(both.one.fs, ino, fh)
