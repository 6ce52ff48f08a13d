"""What a large state needs: LMDB's copy in state images, digests of key ranges, and a file that grows within bounds."""

from __future__ import annotations

import asyncio
import errno
import os
import struct
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from keelfs.core import codec, keys, reads
from keelfs.core.chain import NO_DIGEST
from keelfs.core.cluster import formats
from keelfs.metaserver import child_process
from keelfs.metaserver.store import disk_space, lmdb_store, marks, state_copy, state_stream
from keelfs.metaserver.store.layered import LayeredStore
from keelfs.protos import admin_pb2
from tests.kit.servers.stream_peer import ino_of, serving
from tests.unit.metaserver.image_nodes import Node, layered, other, pairs_of

__all__ = ["layered", "other"]  # fixtures


async def fill(node: Node, state_format: int = formats.NEWEST) -> None:
    """Checkpoint 4 MiB, which is enough to make LMDB's copy block until its output is read."""
    node.write([(keys.FORMAT, codec.encode_counter(state_format)), (b"Ilarge", bytes(4 << 20)), (b"Igone", b"1")])
    node.apply(100)
    await node.checkpointer.checkpoint_now()


def set_free(monkeypatch: pytest.MonkeyPatch, free_bytes: int) -> None:
    monkeypatch.setattr(disk_space, "MARGIN_BYTES", 1 << 20)
    monkeypatch.setattr(disk_space, "shutil", SimpleNamespace(disk_usage=lambda path: SimpleNamespace(free=free_bytes)))


async def rewrite(node: Node, times: int) -> None:
    for _ in range(times):
        node.write([(b"Ilarge", bytes(4 << 20))])
        await node.checkpointer.checkpoint_now()


async def test_an_lmdb_copy_is_unaffected_by_later_checkpoints(layered: Node, other: Node) -> None:
    await fill(other)
    other.apply(30)
    other.write([(b"Igone", None), (b"Iempty", b"")])
    capture = await other.applier.capture()
    chunks = capture.chunks()
    first_chunks = [next(chunks), next(chunks)]
    assert first_chunks[0] == state_copy.SEPARATOR
    other.apply(30)
    await rewrite(other, 2)  # while the copy waits for its reader
    await layered.applier.install(capture.index, capture.digest, iter([*first_chunks, *chunks]))
    assert pairs_of(layered.store) == other.history[capture.index]
    assert (layered.store.index_durable, layered.store.digest) == (capture.index, capture.digest)


async def test_closing_the_state_store_during_an_image_copy_fails_the_copy_cleanly(layered: Node) -> None:
    await fill(layered)
    chunks = (await layered.applier.capture()).chunks()
    next(chunks), next(chunks)
    layered.store.close()
    with pytest.raises(OSError, match="closed"):
        list(chunks)


@pytest.mark.full
@pytest.mark.parametrize(
    "name", ["no file", "no LMDB file", "a page is missing", "no changes", "a newer format", "an older format"]
)
async def test_an_invalid_lmdb_copy_is_refused(layered: Node, other: Node, tmp_path: Path, name: str) -> None:
    unknown = {"a newer format": formats.NEWEST + 1, "an older format": formats.WITHDRAWN - 1}
    await fill(other, unknown.get(name, formats.NEWEST))
    first, *file, second, changes = (await other.applier.capture()).chunks()
    file = {"no file": [], "no LMDB file": [b"x" * 16384], "a page is missing": [b"".join(file)[:-4096]]}.get(name, file)
    rest = [] if name == "no changes" else [second, changes]
    layered.apply(5)
    with pytest.raises((ValueError, OSError)):
        await layered.applier.install(200, NO_DIGEST, iter([first, *file, *rest]))
    assert (layered.store.index_applied, pairs_of(layered.store)) == (5, layered.model)
    assert not (tmp_path / "state" / "data.mdb.incoming").exists()


def empty_file(page_bytes: int) -> Iterator[bytes]:
    """Yield the pages of the empty file that LMDB creates on a machine with this page size."""
    tree = struct.Struct("<IHH4Qq")
    for number in range(2):
        meta = struct.pack("<QHHIIIQQ", number, 0, 8, 0, 0xBEEFC0DE, 1, 0, 1 << 20)
        meta += tree.pack(page_bytes, 8, 0, 0, 0, 0, 0, -1) + tree.pack(0, 0, 0, 0, 0, 0, 0, -1) + struct.pack("<QQ", 1, 0)
        yield meta.ljust(page_bytes, b"\0")


async def test_an_lmdb_copy_with_another_page_size_can_be_installed_and_sent_on(layered: Node, other: Node) -> None:
    await other.applier.install(0, NO_DIGEST, state_copy.encode(empty_file(32768), []))
    await fill(other)
    assert other.store.stat().file_bytes % 32768 == 0
    capture = await other.applier.capture()
    await layered.applier.install(capture.index, capture.digest, capture.chunks())
    assert pairs_of(layered.store) == other.model


async def test_a_state_copy_that_would_fill_the_disk_is_refused(layered: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    await fill(layered)
    set_free(monkeypatch, 4 << 20)
    with pytest.raises(OSError, match="a copy of the state needs") as refused:
        list((await layered.applier.capture()).chunks())
    assert refused.value.errno == errno.ENOSPC


async def test_the_later_of_two_state_copies_fails_if_they_do_not_both_fit(
    layered: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    await fill(layered)
    first, second = [(await layered.applier.capture()).chunks() for _ in range(2)]
    free = layered.store.stat().used_bytes + (13 << 18)  # the margin, and a little more than two pieces
    for chunks in (first, first, first, second, second):
        set_free(monkeypatch, free)
        free -= len(next(chunks))
    set_free(monkeypatch, free - (1 << 19))
    with pytest.raises(OSError, match="a copy of the state needs"):
        next(second)
    assert state_copy.SEPARATOR in list(first)


async def test_a_state_reader_process_exits_before_the_state_fills_the_disk(layered: Node, tmp_path: Path) -> None:
    await fill(layered)
    code = """if True:
        import pathlib, sys, types
        from keelfs.metaserver.replica import state_reader
        from keelfs.metaserver.store import disk_space
        disk_space.MARGIN_BYTES, disk_space.shutil.disk_usage = 1 << 20, lambda path: types.SimpleNamespace(free=0)
        state_reader.main(pathlib.Path(sys.argv[1]), lambda store: iter([bytes(8 << 20)]))"""
    async with child_process.running([sys.executable, "-c", code, str(tmp_path / "state")], piped=True) as child:
        assert await child.read(1)
        await rewrite(layered, 1)
        assert await asyncio.wait_for(child.wait(), 60) == 1
        assert "disk fills up" in await child.last_error_line()


async def test_a_stalled_copy_is_aborted_before_the_state_fills_the_disk(
    layered: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    await fill(layered)
    set_free(monkeypatch, 8 << 20)
    chunks = (await layered.applier.capture()).chunks()
    next(chunks), next(chunks)
    await rewrite(layered, 4)
    with pytest.raises(OSError, match="closed"):
        list(chunks)


async def test_a_killed_reader_pins_no_lmdb_pages(layered: Node, tmp_path: Path) -> None:
    await fill(layered)
    code = "import lmdb, os, sys; txn = lmdb.open(sys.argv[1], readonly=True, lib_version=0).begin(); os._exit(0)"
    await asyncio.to_thread(subprocess.run, [sys.executable, "-c", code, str(tmp_path / "state")], check=True)
    await rewrite(layered, 7)
    assert layered.store.stat().file_bytes < 24 << 20


def test_the_lmdb_map_grows_with_the_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lmdb_store, "MAP_BYTES", 1 << 20)
    for run in range(2):
        store = LayeredStore.open(tmp_path, map_bytes=1 << 20)
        for index in range(8 * run + 1, 8 * run + 9):
            store.put(b"I%d" % index, bytes(300_000))
            store.mark_applied(index)
            store.checkpoint()
        store.close()


async def test_range_digests_cover_every_key_once(layered: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(marks, "RANGE_KEYS", 70)
    await fill(layered)
    layered.apply(50)
    pairs, after = sorted(layered.model.items()), b""
    for at in range(0, len(pairs) + 1, 70):
        index = layered.store.index_applied + 1
        layered.applier.mark(index, marks.encode(marks.KeyRange(after)))
        digest = await layered.applier.state_digest(index)
        assert (digest.state, digest.keys) == state_stream.digest_of(pairs[at : at + 70])
        after = digest.end
    assert not after


@pytest.mark.full
async def test_the_log_restores_a_checkpoint_that_the_disk_has_lost(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    data, names = tmp_path / "state" / "data.mdb", [b"%0250d" % number for number in range(100)]
    # No timed checkpoints, so the next is written when the server stops.
    monkeypatch.setattr("keelfs.metaserver.store.checkpointer.Alarm", Mock())
    async with serving(tmp_path) as harness, harness.admin_stub() as stub:
        peer = await harness.peer()
        await stub.Checkpoint(admin_pb2.CheckpointRequest())
        size = data.stat().st_size
        created = [ino_of(await peer.create(name)) for name in names]
    assert data.stat().st_size > size
    os.truncate(data, size)
    async with serving(tmp_path, volume=False) as harness:
        store = harness.server.store
        assert [reads.lookup(store, reads.volume_by_name(store, "vol").root, name).ino for name in names] == created
