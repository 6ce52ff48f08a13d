"""New files go to the service in batches, and one whose `close` has returned is whole or absent (invariant L8)."""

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

PACKED: Final = bytes(range(256)) * 40


@pytest.fixture
async def both(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Scene]:
    """`one` holds the directory `d`. No timer seals a batch or a pack."""
    for module, name in ((packer, "OPEN_S"), (packer, "UPLOAD_S"), (batcher, "WRITE_BACK_S"), (batcher, "GROW_S")):
        monkeypatch.setattr(module, name, 3600)
    async with scene(tmp_path, sets_aside=True) as made:
        await made.one.mkdir("d")
        await made.one.write("d/first", PACKED)
        await made.one.sync()
        yield made


@pytest.fixture
def sent(both: Scene, monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """For each request of the journal: the steps of a run, or 0."""
    sizes, write_back = [], both.one.meta.sender.write_back

    def noted(request: pb.Request) -> asyncio.Future[pb.Response]:
        sizes.append(len(request.run.steps))
        return write_back(request)

    monkeypatch.setattr(both.one.meta.sender, "write_back", noted)
    return sizes


async def begin(both: Scene, name: str, data: bytes = PACKED) -> tuple[int, int]:
    attr, opened = await both.one.fs.io.create(*await both.one.place(f"d/{name}"), 0o600, 0, os.O_RDWR, USER)
    await write(both.one.fs, attr.ino, opened.fh, 0, data)
    return attr.ino, opened.fh


async def link(both: Scene, name: str) -> None:
    """Make a change of names that cannot be a step."""
    await both.one.fs.names.link((await both.one.find("d/first")).ino, *await both.one.place(f"d/{name}"), USER)


def shown(attr: Attr) -> object:
    return attr.fields._replace(version=0, data_version=0)


async def test_interleaved_files_are_one_batch_and_arrive_as_programs_saw_them(both: Scene, sent: list[int]) -> None:
    fs, files = both.one.fs, {"a": PACKED, "b": b"inline", "c": b"", "e": PACKED[1:]}
    opened = [await begin(both, name, data) for name, data in files.items()]
    for ino, fh in reversed(opened):
        for valid in (FATTR_ATIME | FATTR_MTIME, FATTR_GID, FATTR_MODE):
            await fs.attributes.setattr(ino, AttrChanges(valid, 0o751, 0, USER.gid, 0, 5, 7, 0), fh, USER)
        await close(fs, ino, fh)
    assert both.at_server("d") == [b"first"]
    seen = {name: shown(await both.one.find(f"d/{name}")) for name in files}
    assert {name: shown(await both.two.find(f"d/{name}")) for name in files} == seen
    assert {name: await both.two.read(f"d/{name}") for name in files} == files
    assert sent == [4]


async def test_changes_of_names_are_one_run_and_arrive_as_programs_saw_them(both: Scene, sent: list[int]) -> None:
    one = both.one
    for name in ("d/a", "d/a/b", "d/c"):
        await one.mkdir(name)
    await one.write("d/a/b/new", PACKED)
    await one.rename("d/a/b/new", "d/a/b/done")
    await one.rename("d/a", "d/z")
    await one.unlink("d/first")
    await one.fs.names.rmdir(*await one.place("d/c"), USER)
    seen = {path: shown(await one.find(path)) for path in ("d", "d/z", "d/z/b", "d/z/b/done")}
    assert {path: shown(await both.two.find(path)) for path in seen} == seen
    assert (both.at_server("d"), sent) == ([b"z"], [8])


async def test_a_batch_grows_while_files_keep_coming(both: Scene, sent: list[int], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(batcher, "AGE_MAX_S", 3 * 3600)
    timers: list[Callable[[], None]] = []
    loop = asyncio.get_running_loop()
    call_later = loop.call_later

    def noted(delay_s: float, call: Callable[..., None], *arguments: Any, **options: Any) -> asyncio.TimerHandle:
        if isinstance(getattr(call, "__self__", None), batcher.Batcher):
            timers.append(partial(call, *arguments))
        return call_later(delay_s, call, *arguments, **options)

    monkeypatch.setattr(loop, "call_later", noted)
    for name in "abc":
        await close(both.one.fs, *await begin(both, name, b"x"))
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
        await close(both.one.fs, *await begin(both, name, data))
        if name == "f2" and between == "fsync":
            await both.one.sync()
        elif name == "f2" and between == "link":
            await link(both, "second")
        elif name == "f2" and between == "a larger file":
            await close(both.one.fs, *await begin(both, "large"))
    assert {name: await both.two.read(f"d/{name}") for name in files} == files
    inline = {value for _, value in both.harness.server.store.scan(keys.INLINE)}
    assert [name for name, data in files.items() if data not in inline] == (["f3", "f5"] if between == "nothing" else [])


async def test_a_burst_leaves_an_append_inline_that_could_not_spill(both: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(batcher, "BURST_FILES", 0)
    monkeypatch.setattr("keelfs.core.ops.commit_slices.SPILL_MAX", len(PACKED))
    ino, fh = await begin(both, "log")
    await both.one.fs.cache.files.get(ino).data.flush()
    await write(both.one.fs, ino, fh, len(PACKED), PACKED[:2000])
    await close(both.one.fs, ino, fh)
    assert await both.two.read("d/log") == PACKED + PACKED[:2000]


@pytest.mark.full
@pytest.mark.parametrize("cause", ["link", "fsync", "time", "a close of a duplicate"])
async def test_close_waits_if_the_create_has_gone_ahead(both: Scene, cause: str, monkeypatch: pytest.MonkeyPatch) -> None:
    if cause != "fsync":
        monkeypatch.setattr(batcher, "WRITE_BACK_S", 0.001)
    if cause == "time":
        monkeypatch.setattr(batcher, "AGE_MAX_S", 0.01)
    fs, (ino, fh) = both.one.fs, await begin(both, "f", b"")
    if cause == "a close of a duplicate":  # as a shell does for `> f`
        assert fs.table.flush(ino, fh, 0) is None
    if cause != "time":
        await (both.one.sync() if cause == "fsync" else link(both, "other"))
    await until(lambda: b"f" in both.at_server("d"))
    await write(fs, ino, fh, 0, PACKED)
    await close(fs, ino, fh)
    assert reads.resolve(both.harness.server.store, fs.root, b"d/f").size == len(PACKED)


async def test_creates_go_on_after_a_refused_change_has_waited(both: Scene, sent: list[int]) -> None:
    opened = await begin(both, "a")
    again = pb.Link(ino=(await both.one.find("d/first")).ino, parent=(await both.one.find("d")).ino, name=b"first")
    refused = both.one.meta.router.change(pb.Request(link=again))
    await close(both.one.fs, *opened)
    with pytest.raises(FsError, match="exists"):
        await refused
    await close(both.one.fs, *await asyncio.wait_for(begin(both, "b"), 30))
    await both.one.sync()
    assert sent == [1, 1]


async def test_a_thread_waits_for_its_own_open_file_only_once(both: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(batcher, "AGE_MAX_S", 3600)
    for name, wait_s in (("a", 0.001), ("b", 3600)):
        monkeypatch.setattr(batcher, "WRITE_BACK_S", wait_s)
        opened = await begin(both, name)
        await asyncio.wait_for(link(both, f"{name}.link"), 30)
        await close(both.one.fs, *opened)


@pytest.mark.full
@pytest.mark.parametrize("disturbance", ["none", "fsync", "renames", "links"])
async def test_busy_threads_do_not_keep_splitting_files(
    both: Scene, sent: list[int], disturbance: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Some file is always open, unless creates wait."""

    async def work(thread: int) -> None:
        for n in range(12):
            opened = await begin(both, f"{thread}-{n}", b"x")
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
async def test_a_refused_batch_costs_only_the_file_that_conflicts(both: Scene) -> None:
    async with both.away():
        for name in "abc":
            await both.one.write(f"d/{name}", PACKED + name.encode())
        await both.expire()
        await both.two.write("d/b", b"theirs")
    await until(lambda: both.one.meta.router.journal.losses.replays)
    (aside,) = [name.decode() for name in both.at_server("d") if name.startswith(b"b.set-aside")]
    found = [await both.two.read(f"d/{name}") for name in ("a", aside, "c", "b")]
    assert found == [PACKED + b"a", PACKED + b"b", PACKED + b"c", b"theirs"]


async def test_a_file_that_is_still_in_the_journal_stays_open_across_a_reconnect(both: Scene) -> None:
    async with both.away():
        ino, fh = await begin(both, "f", b"")
    await both.one.sync()
    assert both.harness.server.leader_state.tables.open_files.held(ino)
    await close(both.one.fs, ino, fh)


@pytest.mark.full
@pytest.mark.parametrize("offset", [0, 2, 6, 9])
async def test_a_small_file_keeps_its_first_bytes_whatever_follows(both: Scene, offset: int) -> None:
    fs, (ino, fh) = both.one.fs, await begin(both, "f", b"abcdef")
    await write(fs, ino, fh, offset, b"XY")
    wanted = b"abcdef".ljust(offset, b"\0")[:offset] + b"XY" + b"abcdef"[offset + 2 :]
    assert await read(fs, ino, fh, 0, 100) == wanted
    await close(fs, ino, fh)
    assert await both.two.read("d/f") == wanted
    assert not both.one.data.transfers.budget.used


async def test_a_batch_uses_up_the_quota_that_its_files_have_reserved(both: Scene, sent: list[int]) -> None:
    reservation = both.one.data._service._reservation = both.one.fs.cache.reservation
    await both.limit("", bytes=1 << 40)
    await until(lambda: reservation.limited)
    await both.one.take("d")
    await both.one.write("d/asks", PACKED)
    await both.one.sync()
    reservations = both.harness.server.leader_state.tables.reservations
    held = reservations.held
    for name in "ab":
        await both.one.write(f"d/{name}", PACKED)
    await both.one.sync()
    assert (sent[-1], held - reservations.held) == (2, 2 * 12288)


async def test_the_service_holds_an_open_file_of_a_batch(both: Scene) -> None:
    """Otherwise another mount could delete it while this one is cut off."""
    fs, (ino, fh) = both.one.fs, await begin(both, "f", b"")
    leader = both.harness.server.leader_state
    async with both.away(can_send=True):
        both.one.meta.router.journal.hurry()
        await until(lambda: b"f" in both.at_server("d"))
        assert leader.tables.open_files.held(ino)
    await close(fs, ino, fh)
    await until(lambda: not leader.tables.open_files.held(ino))


async def test_a_new_file_is_open_until_its_last_hold_ends(both: Scene) -> None:
    fs, (ino, fh) = both.one.fs, await begin(both, "f", b"")
    both.one.meta.hold(ino)  # as a repeated lookup does
    both.one.meta.release(ino)
    await both.one.sync()
    await write(fs, ino, fh, 0, PACKED)
    await close(fs, ino, fh)
    assert reads.resolve(both.harness.server.store, fs.root, b"d/f").size == len(PACKED)


async def test_a_squashed_root_clears_the_set_id_bits_of_a_small_file(both: Scene) -> None:
    """The service will, so the mount must not show them."""
    fs, attachment = both.one.fs, both.one.meta.attachment
    terms = replace(attachment.terms, users=(USER.uid,), groups=(USER.gid,), squash=True)
    both.one.meta.attachment = replace(attachment, terms=terms)
    attr, opened = await fs.io.create(*await both.one.place("d/f"), 0o4755, 0, os.O_RDWR, USER)
    await write(fs, attr.ino, opened.fh, 0, b"x")
    await close(fs, attr.ino, opened.fh)
    assert (await both.one.find("d/f")).fields.mode == 0o100755


@pytest.mark.full
async def test_new_directories_under_a_long_acl_are_not_too_much_work_for_the_service(both: Scene, sent: list[int]) -> None:
    """After a refusal the mount would return its leases, and send each change by itself."""
    listed = ",".join(f"u:{2000 + n}:rwx" for n in range(40))
    value = acl_text.to_bytes(f"u::rwx,{listed},g::r-x,m::rwx,o::---")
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


async def test_a_full_batch_does_not_make_a_thread_wait_for_the_file_that_it_removes(
    both: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(batch, "STEPS_MAX", 1)
    opened = await begin(both, "temporary", b"")
    await asyncio.wait_for(both.one.unlink("d/temporary"), 10)
    await close(both.one.fs, *opened)


async def test_only_creates_wait_for_the_commit_of_a_split_file(both: Scene) -> None:
    """That takes an upload, and no other step can be split."""
    router, first = both.one.meta.router, await begin(both, "a")
    await both.one.sync()
    second, parent = await begin(both, "b"), await both.one.ino("d")
    both.store.open.clear()
    closing = asyncio.ensure_future(close(both.one.fs, *first))
    await until(lambda: router.journal.batcher.batch is None)
    assert router.change(pb.Request(unlink=pb.Unlink(parent=parent, name=b"first"))).done()
    both.store.open.set()
    await closing
    await close(both.one.fs, *second)


async def test_a_run_of_removals_frees_a_disk_that_is_nearly_full(both: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    """The service refuses every run then, but not its removals."""
    monkeypatch.setattr("keelfs.metaserver.replica.writes.RECALLED_S", 0)
    await both.one.rename("d/first", "d/old")
    await both.one.unlink("d/old")
    both.harness.server.leader_state.writes.set_space_short("the disk is nearly full")
    await both.one.sync()
    assert not both.at_server("d")
