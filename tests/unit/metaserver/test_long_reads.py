"""Dumps, gc and state images have no time limit, and hold an old state no longer than they must."""

from __future__ import annotations

import asyncio
import errno
import threading
from unittest.mock import Mock

import grpc
import pytest

from keelfs.admin.stores.garbage import collect_needed
from keelfs.core import entry as e
from keelfs.core import paging
from keelfs.core.snapshots import catalog
from keelfs.metaserver.admin import cluster_admin, dumps
from keelfs.metaserver.replica import applier, node_state, slices_in_use
from keelfs.metaserver.store import spool
from keelfs.metaserver.store.lmdb_store import LmdbStore
from keelfs.objects.garbage import ObjectKind
from keelfs.protos import admin_pb2
from tests.kit.core.core_world import World
from tests.kit.servers.stream_peer import ino_of, serving
from tests.kit.waiting import until


@pytest.mark.full
@pytest.mark.parametrize("is_full", [False, True])
async def test_a_dump_has_a_snapshot_while_it_runs_if_one_can_be_created(tmp_path, is_full: bool) -> None:
    async with serving(tmp_path) as harness, harness.admin_stub() as stub:
        peer = await harness.peer()
        ino_of(await peer.create(b"f"))
        server, volume = harness.server, peer.attached.volume_id
        if is_full:
            server.leader_state.writes.set_space_short("the disk is full")
            server.leader_state.writes.set_space_short = lambda reason: None
        assert [piece async for piece in stub.Dump(admin_pb2.DumpRequest(volume="vol"))]
        await until(lambda: not catalog.head(server.store, volume, catalog.ANYWHERE).total)
        assert bool(catalog.head(server.store, volume, catalog.ANYWHERE).version) != is_full


async def test_listing_used_slices_fails_when_the_scan_makes_no_progress(tmp_path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dumps, "STALL_S", 0.0)
    async with serving(tmp_path) as harness, harness.admin_stub() as stub:
        with pytest.raises(grpc.aio.AioRpcError, match="made no progress"):
            _ = [piece async for piece in stub.SlicesInUse(admin_pb2.SlicesInUseRequest())]


@pytest.mark.parametrize("is_moved", [True, False])
def test_listing_used_slices_misses_none_while_the_state_changes(
    tmp_path, monkeypatch: pytest.MonkeyPatch, is_moved: bool
) -> None:
    """While the search is at the second file, the fourth is emptied. Its slice goes to the first, or to the delete queue."""
    for module, name in ((slices_in_use, "_RENEW_KEYS"), (slices_in_use, "PIECE_ITEMS"), (paging, "_PAGE")):
        monkeypatch.setattr(module, name, 1)
    world, store = World(), LmdbStore.open(tmp_path / "state")
    files = [world.do(e.Create(world.root, b"%d" % number, 0o644, 0, True, e.ROOT)).inode.ino for number in range(4)]
    first = world.do(e.AllocateIds(e.SLICE_IDS, 3, ())).first
    for number, ino in enumerate(files[1:], first):
        world.do(e.CommitSlices(ino, (e.NewSlice(0, 0, number, 9, 0, 9),), 0, False))
    world.do(e.AllocateIds(e.SLICE_IDS, 3, (first,)))
    store.write(before := dict(world.txn.data), world.index, store.digest)
    store.renew()
    store.spool = spool.Spool(tmp_path, slices_in_use.OWNERS)
    pieces = slices_in_use.pieces(store, store.index, owners=slices_in_use.scan_with_renewals(store, store.spool.path))
    first_piece = next(pieces)
    if is_moved:
        world.do(e.CopyRange(files[3], 0, files[0], 0, 9))
    world.do(e.SetAttr(files[3], e.SetAttrValid.SIZE, 0, 0, 0, 0, 0, 0, 0, e.ROOT))
    changes = dict.fromkeys(before.keys() - world.txn.data.keys()) | dict(world.txn.data.items() - before.items())
    store.write(changes, world.index, store.digest)
    in_use = collect_needed([first_piece, *pieces])
    assert store.index == world.index
    assert [in_use.kind(first + at) for at in range(3)] == [
        ObjectKind.LIVE,
        ObjectKind.LIVE,
        ObjectKind.LIVE if is_moved else ObjectKind.QUEUED,
    ]
    store.close()


def test_a_spool_tolerates_truncation_but_detects_corruption(tmp_path) -> None:
    """If a pair were dropped silently, gc would delete its objects."""
    writer, pairs = spool.Spool(tmp_path, (b"",)), {b"a": b"1", b"b": b"2"}
    for key in pairs:
        writer.add([key], pairs)
    whole = writer.path.read_bytes()
    for at in range(len(whole)):
        writer.path.write_bytes(whole[:at])
        assert list(spool.read(writer.path)) == [(b"a", b"1")] * (at >= len(whole) // 2)
        writer.path.write_bytes(whole[:at] + bytes([whole[at] ^ 1]) + whole[at + 1 :])
        with pytest.raises(OSError, match="damaged"):
            list(spool.read(writer.path))


def test_each_spool_has_its_own_file_which_only_a_writable_store_open_removes(tmp_path) -> None:
    LmdbStore.open(tmp_path).close()
    for _ in range(2):
        spool.Spool(tmp_path, ())
    for readonly, remaining in ((True, 2), (False, 0)):
        LmdbStore.open(tmp_path, readonly=readonly).close()
        assert len(list(tmp_path.glob("spool*"))) == remaining


@pytest.mark.full
async def test_listing_used_slices_fails_on_a_full_disk_without_stopping_the_node(
    tmp_path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def is_full(path, cost_bytes):
        raise OSError(errno.ENOSPC, "full")

    monkeypatch.setattr("keelfs.metaserver.store.checkpointer.Alarm", Mock())  # no timer: the search causes the checkpoint
    monkeypatch.setattr(spool, "fills_disk", is_full)
    monkeypatch.setattr(slices_in_use, "OWNERS", (b"",))  # so that every checkpoint writes to it
    async with serving(tmp_path) as harness, harness.admin_stub() as stub:
        with pytest.raises(grpc.aio.AioRpcError, match=r"cannot write .*spool.*: full"):
            _ = [piece async for piece in stub.SlicesInUse(admin_pb2.SlicesInUseRequest())]
        assert harness.server.store.is_clean
        assert not any(tmp_path.glob("state/spool*"))


async def test_save_image_reports_its_progress(tmp_path, monkeypatch: pytest.MonkeyPatch) -> None:
    reported = threading.Event()

    def chunks(capture):
        yield bytes(1 << 20)
        reported.wait(60)

    monkeypatch.setattr(applier.StateCapture, "chunks", chunks)
    monkeypatch.setattr(cluster_admin, "PROGRESS_S", 0.01)
    async with serving(tmp_path) as harness, harness.admin_stub() as stub:
        saved = sent = 0
        async for piece in stub.SaveImage(admin_pb2.SaveImageRequest()):
            saved, sent = saved + piece.saved, sent + len(piece.data)
            if saved >= 1 << 20:
                reported.set()
        assert 1 << 20 <= saved <= sent == piece.size


async def test_a_cancelled_save_leaves_no_image_open(tmp_path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: a thread opened the image after its caller was cancelled, and nothing closed it."""
    loop, files, saved = asyncio.get_running_loop(), [], node_state.SavedImage

    def cancelling(file, index):
        files.append(file)
        loop.call_soon_threadsafe(call.cancel)
        for task in asyncio.all_tasks(loop):
            if task.get_coro().__qualname__ == "NodeState.save":
                loop.call_soon_threadsafe(task.cancel)
        return saved(file, index)

    monkeypatch.setattr(node_state, "SavedImage", cancelling)
    async with serving(tmp_path) as harness, harness.admin_stub() as stub:
        call = stub.SaveImage(admin_pb2.SaveImageRequest())
        await until(lambda: files and files[0].closed)
