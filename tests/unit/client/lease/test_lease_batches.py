"""New files are sent to the service in batches. A file whose `close` has returned is complete or absent (invariant L8)."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final

import pytest

from keelfs.base.errors import FsError
from keelfs.base.processes import THREAD
from keelfs.base.tasks import result_of
from keelfs.client.attr import Attr
from keelfs.client.lease import batch, batcher, packer
from keelfs.client.operations import FATTR_ATIME, FATTR_GID, FATTR_MODE, FATTR_MTIME, AttrChanges
from keelfs.core import keys, reads
from keelfs.protos import meta_pb2 as pb
from tests.kit import acl_text
from tests.kit.client.kernel_calls import close, read, write
from tests.kit.client.local_mount import USER
from tests.kit.waiting import until
from tests.unit.client.lease_scene import Scene, scene

pytestmark = pytest.mark.usefixtures("long_hold")

PACKED: Final = bytes(range(256)) * 40


@pytest.fixture
async def both(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Scene]:
    """Mount `one` has a lease on the directory `d`. No timer seals a batch or a pack."""
    for module, name in ((packer, "OPEN_S"), (packer, "UPLOAD_S"), (batcher, "WRITE_BACK_S"), (batcher, "GROW_S")):
        monkeypatch.setattr(module, name, 3600)
    async with scene(tmp_path, sets_aside=True) as mounts:
        await mounts.one.mkdir("d")
        await mounts.one.write("d/first", PACKED)
        await mounts.one.sync()
        yield mounts


@pytest.fixture
def sent(both: Scene, monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """A list that records the number of steps in each request that the journal sends, or 0 if the request is not a run."""
    sizes, write_back = [], both.one.meta.sender.write_back

    def recording_write_back(request: pb.Request) -> asyncio.Future[pb.Response]:
        sizes.append(len(request.run.steps))
        return write_back(request)

    monkeypatch.setattr(both.one.meta.sender, "write_back", recording_write_back)
    return sizes


async def create_and_write(both: Scene, name: str, data: bytes = PACKED) -> tuple[int, int]:
    attr, opened = await both.one.fs.io.create(*await both.one.place(f"d/{name}"), 0o600, 0, os.O_RDWR, USER)
    await write(both.one.fs, attr.ino, opened.fh, 0, data)
    return attr.ino, opened.fh


async def link(both: Scene, name: str) -> None:
    """Create a hard link, which is a change of names that cannot be a step of a run."""
    await both.one.fs.names.link((await both.one.find("d/first")).ino, *await both.one.place(f"d/{name}"), USER)


def visible_fields(attr: Attr) -> object:
    return attr.fields._replace(version=0, data_version=0)


async def test_interleaved_files_are_sent_as_one_batch_with_their_local_attributes(both: Scene, sent: list[int]) -> None:
    fs, files = both.one.fs, {"a": PACKED, "b": b"inline", "c": b"", "e": PACKED[1:]}
    opened = [await create_and_write(both, name, data) for name, data in files.items()]
    for ino, fh in reversed(opened):
        for valid in (FATTR_ATIME | FATTR_MTIME, FATTR_GID, FATTR_MODE):
            await fs.attributes.setattr(ino, AttrChanges(valid, 0o751, 0, USER.gid, 0, 5, 7, 0), fh, USER)
        await close(fs, ino, fh)
    assert both.at_server("d") == [b"first"]
    local_attrs = {name: visible_fields(await both.one.find(f"d/{name}")) for name in files}
    assert {name: visible_fields(await both.two.find(f"d/{name}")) for name in files} == local_attrs
    assert {name: await both.two.read(f"d/{name}") for name in files} == files
    assert sent == [4]


async def test_name_changes_are_sent_as_one_run_with_their_local_attributes(both: Scene, sent: list[int]) -> None:
    leaseholder = both.one
    for name in ("d/a", "d/a/b", "d/c"):
        await leaseholder.mkdir(name)
    await leaseholder.write("d/a/b/new", PACKED)
    await leaseholder.rename("d/a/b/new", "d/a/b/done")
    await leaseholder.unlink("d/first")
    await leaseholder.fs.names.rmdir(*await leaseholder.place("d/c"), USER)
    local_attrs = {path: visible_fields(await leaseholder.find(path)) for path in ("d", "d/a", "d/a/b", "d/a/b/done")}
    assert {path: visible_fields(await both.two.find(path)) for path in local_attrs} == local_attrs
    assert (both.at_server("d"), sent) == ([b"a"], [7])


async def test_a_batch_grows_while_files_keep_coming(both: Scene, sent: list[int], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(batcher, "AGE_MAX_S", 3 * 3600)
    timers: list[Callable[[], None]] = []
    loop = asyncio.get_running_loop()
    call_later = loop.call_later

    def recording_call_later(delay_s: float, call: Callable[..., None], *arguments: Any, **options: Any) -> asyncio.TimerHandle:
        if isinstance(getattr(call, "__self__", None), batcher.Batcher):
            timers.append(partial(call, *arguments))
        return call_later(delay_s, call, *arguments, **options)

    monkeypatch.setattr(loop, "call_later", recording_call_later)
    for name in "abc":
        await close(both.one.fs, *await create_and_write(both, name, b"x"))
        timers.pop()()
    assert not sent
    timers.pop()()
    assert sent == [3]


@pytest.mark.full
@pytest.mark.parametrize("between", ["nothing", "fsync", "link", "a larger file", "a paused packer"])
async def test_only_a_burst_of_small_files_goes_to_packs(both: Scene, between: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(batcher, "BURST_FILES", 3)
    monkeypatch.setattr(batch, "STEPS_MAX", 2)  # a burst outlasts its batches
    monkeypatch.setattr(packer.Packer, "is_paused", between == "a paused packer")
    files = {f"f{n}": bytes([n]) * size for n, size in enumerate([4096, 4096, 4096, 4096, 1024, 1025])}
    for name, data in files.items():
        await close(both.one.fs, *await create_and_write(both, name, data))
        if name == "f2" and between == "fsync":
            await both.one.sync()
        elif name == "f2" and between == "link":
            await link(both, "second")
        elif name == "f2" and between == "a larger file":
            await close(both.one.fs, *await create_and_write(both, "large"))
    assert {name: await both.two.read(f"d/{name}") for name in files} == files
    inline = {value for _, value in both.harness.server.store.scan(keys.INLINE)}
    assert [name for name, data in files.items() if data not in inline] == (["f3", "f5"] if between == "nothing" else [])


async def test_an_append_in_a_burst_stays_inline_if_the_file_is_too_large_to_spill(
    both: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(batcher, "BURST_FILES", 0)
    monkeypatch.setattr("keelfs.core.ops.commit_slices.SPILL_MAX", len(PACKED))
    ino, fh = await create_and_write(both, "log")
    await both.one.fs.cache.files.get(ino).data.flush()
    await write(both.one.fs, ino, fh, len(PACKED), PACKED[:2000])
    await close(both.one.fs, ino, fh)
    assert await both.two.read("d/log") == PACKED + PACKED[:2000]


@pytest.mark.full
@pytest.mark.parametrize("cause", ["link", "fsync", "time", "a close of a duplicate"])
async def test_close_waits_for_the_commit_if_the_create_was_already_sent(
    both: Scene, cause: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if cause != "fsync":
        monkeypatch.setattr(batcher, "WRITE_BACK_S", 0.001)
    if cause == "time":
        monkeypatch.setattr(batcher, "AGE_MAX_S", 0.01)
    fs, (ino, fh) = both.one.fs, await create_and_write(both, "f", b"")
    if cause == "a close of a duplicate":  # as a shell does for `> f`
        assert fs.table.flush(ino, fh, 0) is None
    if cause != "time":
        await (both.one.sync() if cause == "fsync" else link(both, "other"))
    await until(lambda: b"f" in both.at_server("d"))
    await write(fs, ino, fh, 0, PACKED)
    await close(fs, ino, fh)
    assert reads.resolve(both.harness.server.store, fs.root, b"d/f").size == len(PACKED)


async def test_creates_resume_after_a_waiting_change_is_refused(both: Scene, sent: list[int]) -> None:
    opened = await create_and_write(both, "a")
    duplicate_link = pb.Link(ino=(await both.one.find("d/first")).ino, parent=(await both.one.find("d")).ino, name=b"first")
    refused = both.one.meta.router.change(pb.Request(link=duplicate_link))
    await close(both.one.fs, *opened)
    with pytest.raises(FsError, match="exists"):
        await refused
    await close(both.one.fs, *await asyncio.wait_for(create_and_write(both, "b"), 30))
    await both.one.sync()
    assert sent == [1, 1]


async def test_a_thread_waits_only_once_for_the_batch_that_holds_its_own_open_file(
    both: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(batcher, "AGE_MAX_S", 3600)
    for name, wait_s in (("a", 0.001), ("b", 3600)):
        monkeypatch.setattr(batcher, "WRITE_BACK_S", wait_s)
        opened = await create_and_write(both, name)
        await asyncio.wait_for(link(both, f"{name}.link"), 30)
        await close(both.one.fs, *opened)


@pytest.mark.full
@pytest.mark.parametrize("disturbance", ["none", "fsync", "renames", "links"])
async def test_concurrent_writers_rarely_send_a_commit_separately_from_its_create(
    both: Scene, sent: list[int], disturbance: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Unless creates wait, some file is open whenever a batch is sealed."""

    async def work(thread: int) -> None:
        for n in range(12):
            opened = await create_and_write(both, f"{thread}-{n}", b"x")
            for _ in range(2 + thread):
                await asyncio.sleep(0)
            await close(both.one.fs, *opened)
            if disturbance == "fsync" and (thread, n) == (0, 1):
                await both.one.sync()
            elif disturbance == "renames":
                await both.one.rename(f"d/{thread}-{n}", f"d/{thread}-{n}.done")
            elif disturbance == "links" and n < 3:
                await link(both, f"{thread}-{n}.link")

    monkeypatch.setattr(batch, "STEPS_MAX", 20)
    await asyncio.gather(*map(work, range(8)))
    await both.one.sync()
    assert sum(sent) == (192 if disturbance == "renames" else 96)
    assert sent.count(0) <= {"none": 0, "fsync": 16, "renames": 1, "links": 24}[disturbance]


@pytest.mark.full
async def test_a_refused_batch_sets_aside_only_the_conflicting_file(both: Scene) -> None:
    async with both.unlogged():
        for name in "abc":
            await both.one.write(f"d/{name}", PACKED + name.encode())
        await both.expire_with_loss()
        await both.two.write("d/b", b"theirs")
    await until(lambda: both.one.meta.router.journal.losses.replays)
    (aside,) = [name.decode() for name in both.at_server("d") if name.startswith(b"b.set-aside")]
    contents = [await both.two.read(f"d/{name}") for name in ("a", aside, "c", "b")]
    assert contents == [PACKED + b"a", PACKED + b"b", PACKED + b"c", b"theirs"]


async def test_a_file_that_is_still_in_the_journal_stays_open_across_a_reconnect(both: Scene) -> None:
    async with both.unlogged():
        ino, fh = await create_and_write(both, "f", b"")
    await both.one.sync()
    assert both.harness.server.leader_state.tables.open_files.held(ino)
    await close(both.one.fs, ino, fh)


@pytest.mark.full
@pytest.mark.parametrize("offset", [0, 2, 6, 9])
async def test_a_second_write_to_a_small_file_merges_with_the_first(both: Scene, offset: int) -> None:
    fs, (ino, fh) = both.one.fs, await create_and_write(both, "f", b"abcdef")
    await write(fs, ino, fh, offset, b"XY")
    expected = b"abcdef".ljust(offset, b"\0")[:offset] + b"XY" + b"abcdef"[offset + 2 :]
    assert await read(fs, ino, fh, 0, 100) == expected
    await close(fs, ino, fh)
    assert await both.two.read("d/f") == expected
    assert not both.one.data.transfers.budget.used


async def test_a_batch_uses_up_the_quota_that_its_files_have_reserved(both: Scene, sent: list[int]) -> None:
    reservation = both.one.data._service._reservation = both.one.fs.cache.reservation
    await both.limit("", bytes=1 << 40)
    await until(lambda: reservation.limited)
    await both.one.take("d")
    await both.one.write("d/asks", PACKED)
    await both.one.sync()
    reservations = both.harness.server.leader_state.tables.reservations
    reserved_before = reservations.held
    for name in "ab":
        await both.one.write(f"d/{name}", PACKED)
    await both.one.sync()
    assert (sent[-1], reserved_before - reservations.held) == (2, 2 * 12288)


async def test_the_service_registers_an_open_file_created_in_a_batch(both: Scene) -> None:
    """Otherwise another mount could delete it while this one is cut off."""
    fs, (ino, fh) = both.one.fs, await create_and_write(both, "f", b"")
    leader = both.harness.server.leader_state
    async with both.away(can_send=True):
        both.one.meta.router.journal.hurry()
        await until(lambda: b"f" in both.at_server("d"))
        assert leader.tables.open_files.held(ino)
    await close(fs, ino, fh)
    await until(lambda: not leader.tables.open_files.held(ino))


async def test_a_new_file_stays_open_until_its_last_reference_is_released(both: Scene) -> None:
    fs, (ino, fh) = both.one.fs, await create_and_write(both, "f", b"")
    both.one.meta.hold(ino)  # as a repeated lookup does
    both.one.meta.release(ino)
    await both.one.sync()
    await write(fs, ino, fh, 0, PACKED)
    await close(fs, ino, fh)
    assert reads.resolve(both.harness.server.store, fs.root, b"d/f").size == len(PACKED)


async def test_a_squashed_root_clears_the_set_id_bits_of_a_small_file(both: Scene) -> None:
    """The service will clear them, so the mount must not show them in the meantime."""
    fs, attachment = both.one.fs, both.one.meta.attachment
    terms = replace(attachment.terms, users=(USER.uid,), groups=(USER.gid,), squash=True)
    both.one.meta.attachment = replace(attachment, terms=terms)
    attr, opened = await fs.io.create(*await both.one.place("d/f"), 0o4755, 0, os.O_RDWR, USER)
    await write(fs, attr.ino, opened.fh, 0, b"x")
    await close(fs, attr.ino, opened.fh)
    assert (await both.one.find("d/f")).fields.mode == 0o100755


@pytest.mark.full
async def test_runs_under_a_long_default_acl_stay_within_the_work_limit(both: Scene, sent: list[int]) -> None:
    """After a refusal the mount would return its leases, and send each change by itself."""
    user_entries = ",".join(f"u:{2000 + n}:rwx" for n in range(40))
    value = acl_text.to_bytes(f"u::rwx,{user_entries},g::r-x,m::rwx,o::---")
    await both.one.meta.change(
        pb.Request(setxattr=pb.SetXattr(ino=await both.one.ino("d"), name=acl_text.DEFAULT.encode(), value=value))
    )
    sent.clear()
    for n in range(40):
        await both.one.mkdir(f"d/{n}")
        await both.one.mkdir(f"d/{n}/below")
        await both.one.write(f"d/{n}/file", b"x")
    await both.one.sync()
    assert (sum(sent), sent.count(0)) == (120, 0)


async def test_unlinking_an_open_file_of_a_full_batch_does_not_wait_for_its_close(
    both: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(batch, "STEPS_MAX", 1)
    opened = await create_and_write(both, "temporary", b"")
    await asyncio.wait_for(both.one.unlink("d/temporary"), 10)
    await close(both.one.fs, *opened)


async def test_an_unlink_does_not_wait_for_a_commit_sent_separately_from_its_create(both: Scene) -> None:
    """That commit needs an upload, so only creates wait for it: no other step can be separated from its data."""
    router, first = both.one.meta.router, await create_and_write(both, "a")
    await both.one.sync()
    second, parent = await create_and_write(both, "b"), await both.one.ino("d")
    both.store.open.clear()
    closing = asyncio.ensure_future(close(both.one.fs, *first))
    await until(lambda: router.journal.batcher.batch is None)
    await router.change(pb.Request(unlink=pb.Unlink(parent=parent, name=b"first")))
    assert not closing.done()
    both.store.open.set()
    await closing
    await close(both.one.fs, *second)


async def test_a_run_of_removals_frees_a_disk_that_is_nearly_full(both: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    """With a nearly full disk the service refuses all runs, but accepts their removals as single changes."""
    monkeypatch.setattr("keelfs.metaserver.replica.writes.RECALLED_S", 0)
    await both.one.rename("d/first", "d/old")
    await both.one.unlink("d/old")
    both.harness.server.leader_state.writes.set_space_short("the disk is nearly full")
    await both.one.sync()
    assert not both.at_server("d")


async def create_in_thread(both: Scene, thread: int) -> tuple[int, int]:
    THREAD.set(thread)
    return await create_and_write(both, str(thread))


async def sync_in_thread(both: Scene, thread: int, opened: tuple[int, int]) -> None:
    THREAD.set(thread)
    await result_of(both.one.fs.fsync(*opened, False))


async def test_threads_that_sync_new_files_share_one_request(both: Scene, sent: list[int]) -> None:
    files = {thread: await create_in_thread(both, thread) for thread in (1, 2, 3, 4)}
    syncs = []
    for thread in (1, 2, 3):
        syncs.append(asyncio.ensure_future(sync_in_thread(both, thread, files[thread])))
        await both.one.meta.read(pb.Request(getattr={"ino": both.one.fs.root}))
    assert not sent
    assert not any(sync.done() for sync in syncs)
    await close(both.one.fs, *files[4])
    await asyncio.wait_for(asyncio.gather(*syncs), 30)
    assert sent == [4]
    assert {b"1", b"2", b"3", b"4"} <= set(both.at_server("d"))
    for thread in (1, 2, 3):
        assert await both.two.read(f"d/{thread}") == PACKED
        await close(both.one.fs, *files[thread])


async def test_an_fsync_waits_only_once_for_a_thread_that_keeps_its_file_open(
    both: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(batcher, "AGE_MAX_S", 3600)
    for thread, wait_s in ((1, 0.001), (3, 3600)):
        monkeypatch.setattr(batcher, "WRITE_BACK_S", 3600)
        idle, synced = await create_in_thread(both, thread), await create_in_thread(both, thread + 1)
        monkeypatch.setattr(batcher, "WRITE_BACK_S", wait_s)
        await asyncio.wait_for(sync_in_thread(both, thread + 1, synced), 30)
        assert b"%d" % (thread + 1) in both.at_server("d")
        for opened in (idle, synced):
            await close(both.one.fs, *opened)
