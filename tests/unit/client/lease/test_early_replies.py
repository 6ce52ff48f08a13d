"""A change under a lease returns only when the leader has it, so it survives the death of either (invariant L14)."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import json
import os
import random
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest

from keelfs.base.errors import FsError
from keelfs.client.lease import batcher, packer
from keelfs.client.lease.batch import Batch
from keelfs.core import keys
from keelfs.metaserver.lease import held_changes
from keelfs.metaserver.lease.held_changes import HeldChanges
from keelfs.protos import admin_pb2
from keelfs.protos import meta_pb2 as pb
from tests.kit.client.kernel_calls import answer, close, write
from tests.kit.client.local_mount import USER
from tests.kit.waiting import until
from tests.unit.client.lease_scene import Scene, scene

SIZES = (0, 1, 4096, 20_000, packer.FILE_BYTES_MAX, packer.FILE_BYTES_MAX + 1, 256 << 10)
FILES = {f"d/{size}": random.Random(size).randbytes(size) for size in SIZES}
SMALL = FILES["d/20000"]


@pytest.fixture
async def both(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Scene]:
    """Mount `one` has a lease on the directory `d`. No timer sends a pack or logs a held change."""
    for owner, name in ((packer, "OPEN_S"), (packer, "UPLOAD_S"), (held_changes, "HOLD_S")):
        monkeypatch.setattr(owner, name, 3600)
    async with scene(tmp_path) as mounts:
        await mounts.one.mkdir("d")
        await mounts.one.write("d/first", SMALL)  # it may have to wait for numbers
        await mounts.one.unlink("d/first")
        await mounts.one.sync()
        assert await mounts.one.holds("d")
        yield mounts


@contextlib.asynccontextmanager
async def cut_off(both):
    """Like `Scene.away`, but no change reaches the leader's memory either."""
    async with both.away():
        with mock.patch.object(both.one.meta.sender, "write"):
            yield


async def stays_pending(*tasks):
    done, _ = await asyncio.wait(tasks, timeout=0.1)
    return not done


async def test_every_closed_file_and_every_change_of_names_survives_its_mount(both):
    one = both.one
    for path, data in FILES.items():
        await one.write(path, data)
    await one.write("d/last", SMALL)
    await one.mkdir("d/sub")
    await one.rename("d/last", "d/sub/moved")
    await one.link("d/sub/moved", "d/linked")
    await one.truncate("d/linked", 10_000)
    await one.unlink("d/1")
    assert b"linked" not in both.at_server("d"), "only the leader's memory has the last changes"
    async with both.away():
        await both.expire()
        expected = FILES | {"d/1": None, "d/last": None, "d/sub/moved": SMALL[:10_000], "d/linked": SMALL[:10_000]}
        assert {path: await both.two.read(path) for path in expected} == expected
        await both.two.rename("d", "published")  # no loss is recorded
    await one.sync()


async def test_every_change_survives_its_leader(both):
    for path, data in FILES.items():
        await both.one.write(path, data)
    await both.one.write("d/last", SMALL)
    assert b"last" not in both.at_server("d")
    both.harness.fail_over()
    expected = FILES | {"d/last": SMALL}
    assert {path: await both.two.read(path) for path in expected} == expected


async def test_after_both_failures_a_rename_of_the_directory_fails_once(both):
    await both.one.write("d/lost", SMALL)
    async with both.away():
        before = both.harness.server.leader_state
        both.harness.fail_over()
        await until(lambda: both.harness.server.leader_state not in (None, before))
        await both.expire()
        with pytest.raises(FsError, check=lambda error: error.errno == errno.EIO):
            await both.two.rename("d", "published")
        await both.two.rename("d", "published")
        assert await both.two.read("published/lost") is None
    await both.one.sync()  # this mount was only away, so it still has the file
    assert await both.two.read("published/lost") == SMALL


async def test_a_clean_unmount_after_a_failover_records_no_loss(both):
    await both.one.write("d/f", SMALL)
    await both.one.sync()
    both.harness.fail_over()
    await both.one.meta.close()
    assert not list(both.harness.server.store.scan(keys.LOST_SESSION))
    await both.two.rename("d", "published")


@pytest.mark.parametrize("call", ["mkdir", "write", "rename", "unlink", "truncate"])
async def test_no_call_returns_or_is_seen_before_the_leader_has_its_change(both, call):
    one = both.one
    await one.write("d/old", SMALL)
    arguments = {"mkdir": ["d/new"], "write": ["d/new", SMALL], "rename": ["d/old", "d/new"], "truncate": ["d/old", 1]}
    directory, before = await one.ino("d"), one.meta.router.journal.last
    async with cut_off(both):
        change = asyncio.ensure_future(getattr(one, call)(*arguments.get(call, ["d/old"])))
        await until(lambda: one.meta.router.journal.last > before)
        lookup = pb.Lookup(parent=directory, name=b"new" if call in ("mkdir", "write", "rename") else b"old")
        reader = asyncio.ensure_future(one.meta.read(pb.Request(lookup=lookup)))
        assert await stays_pending(change, reader)
    await change
    await asyncio.gather(reader, return_exceptions=True)


async def test_a_change_without_an_early_reply_is_decided_again_after_the_lease_is_lost(both, monkeypatch):
    """Two programs on two machines must not both win a lock directory."""
    monkeypatch.setattr("keelfs.metaserver.lease.table.LEASE_S", 0.3)
    async with cut_off(both):
        attempt = asyncio.ensure_future(both.one.mkdir("d/lock"))
        await both.two.mkdir("d/lock")
    with pytest.raises(FsError, check=lambda error: error.errno == errno.EEXIST):
        await attempt


async def test_a_change_whose_early_reply_is_lost_takes_effect_once(both, monkeypatch):
    async with both.away(can_send=True):
        attempt = asyncio.ensure_future(both.one.mkdir("d/lock"))
        monkeypatch.setattr(held_changes, "HOLD_S", 0)
        await until(lambda: b"lock" in both.at_server("d"))
    await attempt
    await both.one.sync()


async def test_changes_of_concurrent_programs_share_frames(both, monkeypatch):
    frames, hold = [], HeldChanges.hold
    monkeypatch.setattr(HeldChanges, "hold", lambda *args: frames.append(len(args[-1])) or hold(*args))
    directory = await both.one.ino("d")
    await asyncio.gather(*(answer(both.one.fs.names.mkdir(directory, b"%d" % n, 0o755, 0, USER)) for n in range(20)))
    assert sum(frames) == 20
    assert len(frames) <= 2


async def test_at_the_leaders_bound_a_call_waits_for_the_log(both, monkeypatch):
    monkeypatch.setattr(held_changes, "BYTES_MAX", 0)
    for path, data in FILES.items():
        await both.one.write(path, data)
        assert path.removeprefix("d/").encode() in both.at_server("d")
    assert {path: await both.two.read(path) for path in FILES} == FILES


async def test_the_close_of_a_replacing_file_waits_for_its_data_and_not_only_for_its_create(both, monkeypatch):
    one, journal, session = both.one, both.one.meta.router.journal, both.one.meta.session
    await one.write("d/f", SMALL)
    await one.unlink("d/f")
    await one.sync()
    monkeypatch.setattr(batcher, "WRITE_BACK_S", 3600)
    attr, opened = await answer(one.fs.io.create(await one.ino("d"), b"f", 0o644, 0, os.O_WRONLY, USER))
    monkeypatch.setattr(held_changes, "BYTES_MAX", 0)
    monkeypatch.setattr(Batch, "request", lambda batch: None)  # as if too much data had spilled for a run
    monkeypatch.setattr(session, "_limits", replace(session._limits, in_flight_requests=1))
    await write(one.fs, attr.ino, opened.fh, 0, SMALL)
    await close(one.fs, attr.ino, opened.fh)
    assert journal.is_confirmed(journal.last)


async def test_a_larger_file_is_stored_before_its_close_returns(both):
    both.store.open.clear()
    await both.one.write("d/small", bytes(packer.FILE_BYTES_MAX))
    larger = asyncio.ensure_future(both.one.write("d/larger", bytes(packer.FILE_BYTES_MAX + 1)))
    assert await stays_pending(larger)
    both.store.open.set()
    await larger  # although the pack before it has no timer


async def test_larger_files_share_an_entry_of_the_log(both, monkeypatch):
    for name in ("GROW_S", "AGE_MAX_S", "WRITE_BACK_S"):
        monkeypatch.setattr(batcher, name, 3600)
    for n in range(10):
        await both.one.write(f"d/{n}", FILES[f"d/{256 << 10}"])
    assert both.at_server("d") == []
    assert len(both.one.meta.router.journal.batcher.batch.files) == 10


async def test_files_survive_a_store_that_hangs_and_their_pack_leaves_no_object(both, monkeypatch):
    objects, packs = set(both.store.objects), both.one.meta.router.journal.packer
    both.store.open.clear()
    for n in range(5):
        await both.one.write(f"d/{n}", SMALL[n:])
    packs.close_pack()
    monkeypatch.setattr(held_changes, "HOLD_S", 0)
    await until(lambda: packs.is_paused)
    monkeypatch.setattr(held_changes, "HOLD_S", 3600)
    await both.one.sync()
    assert [await both.two.read(f"d/{n}") for n in range(5)] == [SMALL[n:] for n in range(5)]
    later = asyncio.ensure_future(both.one.write("d/later", SMALL))
    assert await stays_pending(later), "a broken store must not fill the metadata"
    both.store.open.set()
    await later
    await until(lambda: len(set(both.store.objects) - objects) == 1 and both.store.puts >= 3, "only the later file's object")
    assert await both.two.read("d/later") == SMALL


@pytest.mark.parametrize("cause", ["handover", "handover during an upload", "overdue before the upload"])
async def test_the_mount_blames_the_store_only_for_an_overdue_upload(both, monkeypatch, cause):
    journal = both.one.meta.router.journal
    both.store.open.clear()
    await both.one.write("d/f", SMALL)
    if cause == "handover during an upload":
        journal.packer.close_pack()
        monkeypatch.setattr(journal.packer._clock, "time", lambda now=journal.packer._clock.time: now() + 60)
    if cause.startswith("handover"):
        await both.harness.server.leader_state.leasing.held.hand_over()
    else:
        monkeypatch.setattr(held_changes, "HOLD_S", 0)
    await until(lambda: not len(journal))
    both.store.open.set()
    assert not journal.packer.is_paused
    assert await both.two.read("d/f") == SMALL


async def test_a_close_fails_if_its_blocks_are_in_a_store_that_the_volume_has_left(tmp_path):
    """Regression: it got an early reply, and the log then refused the commit and the changes after it."""
    async with scene(tmp_path, sets_aside=True) as both, both.harness.admin_stub() as stub:

        async def change(**settings):
            changed = await stub.SetVolume(admin_pb2.SetVolumeRequest(name="vol", settings_json=json.dumps(settings)))
            return json.loads(changed.settings_json)

        one = both.one
        await one.mkdir("d")
        await one.write("d/f", SMALL)
        await one.sync()
        ino, puts = await one.ino("d/f"), both.store.puts
        opened = await answer(one.fs.io.open(ino, os.O_WRONLY, USER))
        await write(one.fs, ino, opened.fh, 0, bytes(4 << 20))
        await until(lambda: both.store.puts > puts)
        moved = await change(store=f"file://{tmp_path}/new", far_store=f"file://{tmp_path}/old")
        await change(slices_min=moved["store_since"])
        await one.take("d")
        with pytest.raises(FsError, check=lambda error: error.errno == errno.EIO):
            await close(one.fs, ino, opened.fh)


async def test_files_that_a_nearly_full_quota_has_admitted_survive_their_mount(both):
    await both.limit("d", bytes=1 << 30, inodes=100_000)
    await both.one.take("d")
    for n in range(5):
        await both.one.write(f"d/{n}", SMALL)
    async with both.away():
        filling = asyncio.ensure_future(both.limit("d", bytes=4096, inodes=1))
        await both.expire()
        await filling
        assert [await both.two.read(f"d/{n}") for n in range(5)] == [SMALL] * 5


async def test_a_full_quota_refuses_the_call_itself(both):
    await both.limit("d", inodes=20)
    closed = []
    with pytest.raises(FsError, check=lambda error: error.errno == errno.EDQUOT):  # noqa: PT012
        for n in range(30):
            await both.one.write(f"d/{n}", SMALL)
            closed.append(n)
    async with both.away():
        await both.expire()
        assert len(closed) >= 19
        assert [await both.two.read(f"d/{n}") for n in closed] == [SMALL] * len(closed)
