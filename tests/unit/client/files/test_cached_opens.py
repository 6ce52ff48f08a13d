"""A mount opens an unchanged file without a request, and the file behaves as if the server knew of the open (invariant L6)."""

from __future__ import annotations

import asyncio
import errno
import os
from collections.abc import AsyncIterator
from pathlib import Path
from unittest import mock

import pytest

from keelfs.base.errors import FsError
from keelfs.client.files.namespace import Namespace
from keelfs.client.lease import demand
from keelfs.client.operations import APPEND_FL, IMMUTABLE_FL
from keelfs.client.warmup.blocks import Blocks
from keelfs.core import footprint
from keelfs.metaserver.session.endings import MOVED
from keelfs.metaserver.session.open_files import OpenFiles
from keelfs.protos import admin_pb2
from keelfs.protos import meta_pb2 as pb
from tests.kit.client.kernel_calls import answer, close, read
from tests.kit.client.local_mount import USER, Kernel
from tests.kit.waiting import until
from tests.unit.client.lease_scene import Scene, scene

OLD, NEW = b"old" * 4000, b"new" * 4000  # too large to be inline


@pytest.fixture
async def both(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Scene]:
    """Mount `one` has read the file `f`, and reports its cached opens only when a test forces it to."""
    monkeypatch.setattr(demand.Demand, "count", lambda *_, **__: 0)
    async with scene(tmp_path) as both:
        await both.two.write("f", OLD)
        assert await both.one.read("f") == OLD
        await until(lambda: not len(both.harness.server.leader_state.tables.open_files))
        both.one.fs.cache.late_holds._after_s = 3600
        yield both


async def cached_open(both: Scene, flags: int = os.O_RDONLY) -> tuple[int, int]:
    ino = await both.one.ino("f")
    opened = await answer(both.one.fs.io.open(ino, flags, USER))
    assert not both.harness.server.leader_state.tables.open_files.held(ino)
    return ino, opened.fh


async def test_a_fuse_mount_needs_no_shared_lease_while_nothing_is_open_or_leased(both: Scene) -> None:
    fs, needs_lease = both.one.fs, both.one.meta.events.needs_lease
    assert any(needs_lease.ask())
    fs.attach_kernel(mock.Mock(**{"settled.return_value": None}))
    ino, fh = await cached_open(both)
    assert any(needs_lease.ask())
    await close(fs, ino, fh)
    await until(lambda: not any(needs_lease.ask()), "the end of the open")
    await both.one.mkdir("leased")
    assert any(needs_lease.ask())


async def assert_survives(both: Scene, ino: int, fh: int) -> None:
    """Check that the open, unlinked file stays readable while a later orphan is reaped, and is reaped once it is closed."""
    store, late_holds = both.harness.server.store, both.one.fs.cache.late_holds
    await both.two.write("later")
    later = await both.two.ino("later")
    await both.two.unlink("later")
    await until(lambda: footprint.find(store, later) is None)
    await (late_holds.reported() if late_holds.files else asyncio.sleep(0))
    assert await read(both.one.fs, ino, fh, 0, 1 << 20) == OLD
    await close(both.one.fs, ino, fh)
    await until(lambda: footprint.find(store, ino) is None)


async def test_an_unchanged_file_is_read_again_without_a_request(both: Scene) -> None:
    with mock.patch.object(both.one.meta, "read", side_effect=AssertionError):
        assert await both.one.read("f") == OLD


@pytest.mark.full
async def test_cached_attributes_and_pages_are_enough_for_an_open(both: Scene) -> None:
    """An open needs no cached chunk map, so the size of that cache does not limit the number of cached opens."""
    both.one.fs.cache.kernel = Kernel()
    both.one.fs.cache.opens.clear()
    ino, fh = await cached_open(both)
    await both.two.unlink("f")
    await assert_survives(both, ino, fh)


@pytest.mark.full
async def test_a_cached_open_after_a_returned_lease_survives_an_unlink(both: Scene) -> None:
    both.one.fs.cache.kernel = Kernel()
    await both.one.mkdir("d")
    await both.one.write("d/f", OLD)
    assert await both.one.holds("d/f")
    assert await both.two.read("d/f") == OLD
    ino = await both.one.ino("d/f")
    await until(lambda: not both.harness.server.leader_state.tables.open_files.held(ino))
    opened = await answer(both.one.fs.io.open(ino, os.O_RDONLY, USER))
    assert both.one.fs.cache.late_holds.files
    await both.two.unlink("d/f")
    await assert_survives(both, ino, opened.fh)


async def test_only_long_lived_cached_opens_are_reported(both: Scene) -> None:
    late_holds = both.one.fs.cache.late_holds
    await both.two.write("g", NEW)
    await both.one.read("g")
    first, _ = await cached_open(both)
    second = await both.one.ino("g")
    await answer(both.one.fs.io.open(second, os.O_RDONLY, USER))
    for reported in ([first], [first, second]):
        late_holds._tick()
        assert [file.ino for file, task in late_holds.files.items() if task is not None] == reported


async def test_a_prefetched_file_is_read_without_a_request(both: Scene) -> None:
    await both.two.write("g", NEW)
    service, source, _, settings = both.one.fs.cache.data.for_warming()
    await Blocks(service, source, settings, both.one.fs).of(await both.one.ino("g"), 0)
    with mock.patch.object(both.one.meta, "read", side_effect=AssertionError):
        assert await both.one.read("g") == NEW


@pytest.mark.full
@pytest.mark.parametrize("writer", ["one", "two"])
@pytest.mark.parametrize("is_open", [False, True])
async def test_a_write_invalidates_the_cached_chunk_map(both: Scene, writer: str, is_open: bool) -> None:
    ino, fh = await cached_open(both)
    if not is_open:
        await close(both.one.fs, ino, fh)
    await getattr(both, writer).write("f", NEW, flags=0)
    if is_open:
        assert await read(both.one.fs, ino, fh, 0, 1 << 20) == NEW
        await close(both.one.fs, ino, fh)
    assert await both.one.read("f") == NEW


@pytest.mark.full
@pytest.mark.parametrize(("remover", "operation"), [("one", "unlink"), ("one", "rename"), ("two", "rename")])
async def test_a_cached_open_survives_unlink_and_rename(both: Scene, remover: str, operation: str) -> None:
    await both.two.write("g", NEW)
    ino, fh = await cached_open(both)
    mount = getattr(both, remover)
    await (mount.unlink("f") if operation == "unlink" else mount.rename("g", "f"))
    await assert_survives(both, ino, fh)


async def test_a_cached_but_unopened_file_is_not_held_after_its_removal(both: Scene) -> None:
    ino = await both.one.ino("f")
    await both.two.unlink("f")
    await until(lambda: not both.harness.server.leader_state.tables.acknowledgements.unfinished)
    assert not both.harness.server.leader_state.tables.open_files.held(ino)


async def test_a_reconnect_reports_cached_opens(both: Scene) -> None:
    ino, fh = await cached_open(both)
    both.harness.server.leader_state.tables.streams.end_all(MOVED)
    await until(lambda: both.harness.server.leader_state.tables.open_files.held(ino))
    await both.two.unlink("f")
    await assert_survives(both, ino, fh)


async def test_a_cached_open_keeps_other_mounts_from_leasing_the_file(both: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    """Invariant L1: a leaseholder's changes to the file would cause no invalidation."""
    ino, fh = await cached_open(both)
    monkeypatch.setattr(demand.Demand, "count", lambda *_, **__: 1000)
    await both.two.write("g")
    assert not await both.two.holds("f")
    await close(both.one.fs, ino, fh)


@pytest.mark.full
@pytest.mark.parametrize("operation", ["unlink", "rename"])
async def test_opens_go_to_the_server_while_the_mount_itself_removes_a_name(both: Scene, operation: str) -> None:
    """The leader sends no invalidation to the mount that makes a change, so it would reap the file despite a cached open."""
    await both.two.write("g", NEW)
    ino, fs, change = await both.one.ino("f"), both.one.fs, both.one.meta.change
    applied, may_answer = asyncio.Event(), asyncio.Event()

    async def answer_late(request: pb.Request) -> pb.Response:
        response = await change(request)
        applied.set()
        await may_answer.wait()
        return response

    with mock.patch.object(both.one.meta, "change", lambda request: asyncio.ensure_future(answer_late(request))):
        removing = asyncio.create_task(both.one.unlink("f") if operation == "unlink" else both.one.rename("g", "f"))
        await applied.wait()
    try:
        with pytest.raises(FsError) as refused:
            await answer(fs.io.open(ino, os.O_RDONLY, USER))
    finally:
        may_answer.set()
        await removing
    assert refused.value.errno in (errno.ESTALE, errno.ENOENT)
    await both.two.write("h", NEW)
    await both.one.read("h")
    with mock.patch.object(both.one.meta, "read", side_effect=AssertionError):
        assert await both.one.read("h") == NEW


async def test_a_cached_open_survives_a_server_side_tree_removal(both: Scene) -> None:
    ino, fh = await cached_open(both)
    async with both.harness.admin_stub() as stub:
        await stub.RemoveTree(admin_pb2.RemoveTreeRequest(volume="vol", path=b"/f", skip_trash=True))
    leader = both.harness.server.leader_state
    await until(lambda: not leader.tables.acknowledgements.unfinished)
    assert leader.tables.open_files.held(ino)
    await both.one.fs.cache.late_holds.reported()
    assert await read(both.one.fs, ino, fh, 0, 1 << 20) == OLD
    await close(both.one.fs, ino, fh)


def test_presumed_opens_can_end_in_any_order_and_are_reset_by_an_attach() -> None:
    """The order matters when a file is renamed and then removed, and only the rename has to wait for a report."""
    freed: list[int] = []
    files = OpenFiles()
    files.on_free = freed.append
    end_first, end_second = files.presume(7, {1}), files.presume(7, {1})
    end_second()
    assert files.may_be_open(1, 7)
    files.attach(1, set())
    assert not files.may_be_open(1, 7)
    end_third = files.presume(7, {1})
    end_first()
    assert files.may_be_open(1, 7)
    end_third()
    assert (freed, files.held(7), files.may_be_open(1, 7)) == ([7], False, False)


async def test_a_file_replaced_by_a_racing_rename_is_not_opened_from_the_cache(both: Scene) -> None:
    """Another mount has changed one of the names meanwhile. An open that had looked up the old file may still arrive."""
    await both.two.write("g", NEW)
    ino, change = await both.one.ino("f"), Namespace._change

    async def overtaken(names: Namespace, request: pb.Request, *places: tuple[int, bytes]) -> tuple[pb.Response, bool]:
        return (await change(names, request, *places))[0], True

    with mock.patch.object(Namespace, "_change", overtaken):
        await both.one.rename("g", "f")
    with pytest.raises(FsError):
        await answer(both.one.fs.io.open(ino, os.O_RDONLY, USER))


@pytest.mark.full
async def test_a_cached_open_with_o_rdwr_can_write_and_keeps_the_file(both: Scene) -> None:
    fs = both.one.fs
    ino, fh = await cached_open(both, os.O_RDWR)
    for start in (b"new", b"old"):
        await answer(fs.io.write(ino, fh, 0, memoryview(start), False))
        await answer(fs.table.fsync(ino, fh, False))
        assert await both.two.read("f") == start + OLD[3:]
    await both.two.unlink("f")
    await assert_survives(both, ino, fh)


@pytest.mark.parametrize("flag", [IMMUTABLE_FL, APPEND_FL])
async def test_a_cached_immutable_or_append_only_file_refuses_o_rdwr(both: Scene, flag: int) -> None:
    ino = await both.one.ino("f")
    await both.two.meta.change(pb.Request(set_flags=pb.SetFlags(ino=ino, flags=flag)))
    assert await both.one.read("f") == OLD
    with pytest.raises(FsError) as refused:
        await both.one.fs.io.open(ino, os.O_RDWR, USER)
    assert refused.value.errno == errno.EPERM
