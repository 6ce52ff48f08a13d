"""What a mount keeps and what it forgets when a watch ends (docs/internals/decisions.md, invariant L11)."""

from __future__ import annotations

import asyncio
import errno
import os
import random
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from keelfs.base import eager
from keelfs.base.errors import Refusal
from keelfs.client.attr import Attr
from keelfs.client.cache.attr_cache import AttrCache
from keelfs.client.lease import demand
from keelfs.client.operations import FATTR_MODE, AttrChanges
from keelfs.core import footprint
from keelfs.core.ops.fallocate import KEEP_SIZE, PUNCH_HOLE
from keelfs.metaserver.replica.writes import Writes
from keelfs.metaserver.serving import queries
from keelfs.protos import meta_pb2 as pb
from keelfs.protos.attr_layout import ATTR
from tests.kit.budget import Budget
from tests.kit.client.kernel_calls import answer, close, names, read, refusal, walk, write
from tests.kit.client.local_mount import USER, Kernel
from tests.kit.waiting import until
from tests.unit.client.lease_scene import Mount, Scene, change_and_check, scene

FILES = [f"f{number}" for number in range(12)]


@pytest.fixture
async def both(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Scene]:
    """Mount `one` has a kernel, and has listed the files that `two` has written. Neither takes a lease on their directory."""
    monkeypatch.setattr(demand.Demand, "count", lambda *_, **__: 0)
    async with scene(tmp_path) as mounts:
        for name in FILES:
            await mounts.two.write(name, b"old")
        mounts.one.fs.attach_kernel(Kernel())
        mounts.one.fs.cache.late_holds._after_s = 3600
        await walk(mounts.one.fs, mounts.one.fs.root)
        yield mounts


def use_up_credit(both: Scene) -> None:
    """Make the next change in the root directory end the watches on it."""
    both.harness.server.leader_state.tables.interest._table.of(both.one.fs.root).credit = 0


async def open_file(mount: Mount, name: str):
    ino = await mount.ino(name)
    return ino, await answer(mount.fs.io.open(ino, os.O_RDONLY, USER))


async def open_all_files(mount: Mount) -> list[bool]:
    """Open and close every file. Return, for each, whether the kernel may keep its pages."""
    keep_cache_flags = []
    for name in FILES:
        ino, opened = await open_file(mount, name)
        keep_cache_flags.append(opened.keep_cache)
        await close(mount.fs, ino, opened.fh)
    return keep_cache_flags


async def test_a_remote_create_does_not_invalidate_the_rest_of_a_cached_directory(both: Scene) -> None:
    await open_all_files(both.one)
    await both.two.write("new.tmp", b"new")
    await both.two.rename("new.tmp", "new")
    last_id = both.one.meta.session.last_id
    assert all(await open_all_files(both.one))
    assert await both.one.find("missing") is None
    assert both.one.meta.session.last_id == last_id


async def test_the_kernel_driver_learns_of_a_remote_change_to_an_unwatched_name(both: Scene) -> None:
    """Otherwise the kernel keeps caching the directory's names, and invalidating any of them may close its gate."""
    await both.one.mkdir("own")
    both.one.meta.router.held.return_all()
    await both.two.mkdir("shared")
    shared, kernel = await both.one.ino("shared"), both.one.fs.cache.kernel
    await both.two.write("shared/shard")
    assert (shared, b"shard") not in kernel.entries
    assert kernel.remote_changes - {both.one.fs.root} == {shared}


async def test_closed_files_keep_their_pages_unless_they_have_changed(both: Scene) -> None:
    await open_all_files(both.one)
    use_up_credit(both)
    await both.two.write("new")
    await both.two.write("f0", b"longer")
    assert both.one.fs.cache.kernel.directories == [both.one.fs.root]
    assert await open_all_files(both.one) == [name != "f0" for name in FILES]
    assert await both.one.read("f0") == b"longer"


async def miss_a_write(both: Scene, pages: dict[int, bytes]) -> None:
    """Let `one` cache the pages of `f0` and lose their watch, and then let `two` overwrite the file."""
    assert await both.one.read("f0", pages) == b"old"
    use_up_credit(both)
    await both.two.write("new")
    await both.two.write("f0", b"new")


@pytest.mark.parametrize("meanwhile", ["nothing", "link", "rename", "open by the mount"])
async def test_a_truncation_does_not_revive_pages_that_have_missed_a_write(both: Scene, meanwhile: str) -> None:
    pages: dict[int, bytes] = {}
    await both.one.mkdir("d")
    await miss_a_write(both, pages)
    path = "d/f0" if meanwhile in ("link", "rename") else "f0"
    if meanwhile == "link":
        await both.one.link("f0", path)
    elif meanwhile == "rename":
        await both.one.rename("f0", path)
    fh = await both.one.fs.io.open_own(await both.one.ino(path)) if meanwhile == "open by the mount" else 0
    await both.one.truncate(path, 3)
    if fh:
        await close(both.one.fs, await both.one.ino(path), fh)
    assert await both.one.read(path, pages) == b"new"


async def test_a_truncation_under_a_lease_does_not_revive_pages_that_have_missed_a_write(tmp_path: Path) -> None:
    pages: dict[int, bytes] = {}
    async with scene(tmp_path) as both:
        await both.one.mkdir("d")
        await both.one.write("d/f", b"old")
        assert await both.one.read("d/f", pages) == b"old"
        leader = both.harness.server.leader_state
        await both.one.sync()
        leader.tables.interest.evict({leader.sessions.get(both.one.meta.session_id).stream: 0})
        await both.two.write("d/f", b"new")
        await until(lambda: not len(leader.tables.open_files))  # a lease does not cover a file that is open elsewhere
        await both.one.take("d")
        assert await both.one.holds("d/f")
        await both.one.truncate("d/f", 3)
        assert await both.one.read("d/f", pages) == b"new"


@pytest.mark.parametrize("first", ["truncation", "write"])
async def test_a_truncation_does_not_hide_a_write_in_the_same_log_entry(
    both: Scene, monkeypatch: pytest.MonkeyPatch, first: str
) -> None:
    """Both changes have the same version, and the write ends the watch instead of sending an invalidation."""
    pages: dict[int, bytes] = {}
    assert await both.one.read("f0", pages) == b"old"
    ino = await both.two.ino("f0")
    fh = (await both.two.fs.io.open(ino, os.O_WRONLY, USER)).fh
    await write(both.two.fs, ino, fh, 0, b"new")
    submitted, submit = [], Writes.submit
    with monkeypatch.context() as patch:
        patch.setattr(Writes, "submit", lambda *arguments: submitted.append(arguments))
        truncating = eager.start(both.one.truncate("f0", 3))
        await until(lambda: len(submitted) == 1)
        closing = eager.start(close(both.two.fs, ino, fh))
        await until(lambda: len(submitted) == 2)
    use_up_credit(both)
    for arguments in submitted if first == "truncation" else reversed(submitted):
        submit(*arguments)
    await asyncio.gather(truncating, closing)
    assert await both.one.read("f0", pages) == b"new"


async def test_a_truncation_keeps_pages_that_are_current(both: Scene) -> None:
    await open_all_files(both.one)
    use_up_credit(both)
    await both.two.write("new")
    for name in FILES:
        await both.one.truncate(name, 3)
    assert all(await open_all_files(both.one))


async def test_a_hole_that_fails_after_its_first_step_drops_the_pages(both: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    """The kernel drops the pages of the range only if the whole call succeeds."""
    ino = await both.one.ino("f0")
    fh = (await both.one.fs.io.open(ino, os.O_RDWR, USER)).fh
    send = both.one.meta.change

    async def punch_only_the_first_byte(request: pb.Request) -> pb.Response:
        if request.fallocate.offset:
            raise Refusal(errno.ENOSPC)
        request.fallocate.length = 1
        return await send(request)

    invalidations(both.one, ino)
    with monkeypatch.context() as patch:
        patch.setattr(both.one.meta, "change", punch_only_the_first_byte)
        assert await refusal(both.one.fs.io.fallocate(ino, fh, 0, 3, PUNCH_HOLE | KEEP_SIZE, USER)) == errno.ENOSPC
    assert invalidations(both.one, ino) == [True]
    assert await read(both.one.fs, ino, fh) == b"\0ld"


async def test_a_create_that_waits_for_a_permission_check_keeps_no_stale_pages(
    both: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The end of the watch overtakes the create's answer, and another call learns the new version during the check."""
    one = both.one
    assert await one.read("f0") == b"old"
    create, require_open = one.fs.names.create, one.fs.io._require_open

    async def overtaken_create(*arguments):
        created = await create(*arguments)
        use_up_credit(both)
        await both.two.write("new")
        await both.two.write("f0", b"new")
        one.fs.cache.attrs.drop(created[0].ino)  # as `learn` does with an overtaken answer
        return created

    async def slow_check(attr, *arguments):
        await one.fs.attributes.ask_server(attr.ino)
        await require_open(attr, *arguments)

    monkeypatch.setattr(one.fs.names, "create", overtaken_create)
    monkeypatch.setattr(one.fs.io, "_require_open", slow_check)
    _, opened = await one.fs.io.create(one.fs.root, b"f0", 0o644, 0, os.O_RDONLY, USER)
    assert not opened.keep_cache


async def test_open_files_keep_their_pages_until_they_change(both: Scene) -> None:
    (first, _), (second, _) = await open_file(both.one, "f0"), await open_file(both.one, "f1")
    invalidated = both.one.fs.cache.kernel.inodes
    use_up_credit(both)
    await both.two.write("f0", b"more", os.O_APPEND)
    assert {ino for ino, data in invalidated if data} == {first}
    await both.two.write("f1", b"more", os.O_APPEND)
    assert {ino for ino, data in invalidated if data} == {first, second}


def end_watch(mount: Mount, ino: int) -> asyncio.Future[object]:
    """Deliver a WatchEnded notification. Return a future that completes when the mount may acknowledge it."""
    ended = pb.Notification(watch_ended=pb.WatchEnded(ino=ino, entries=ino == mount.fs.root))
    mount.meta.events.notification.emit(ended)
    return asyncio.gather(*filter(None, mount.meta.events.in_effect.ask([ended])))


async def change(mount: Mount, attribute: str) -> None:
    if attribute == "size":
        await mount.write("f0", b"more", os.O_APPEND)
    else:
        await answer(mount.fs.attributes.setattr(await mount.ino("f0"), AttrChanges(FATTR_MODE, 0o600, *[0] * 6), None, USER))


def invalidations(mount: Mount, ino: int) -> list[bool]:
    """Consume the kernel's recorded invalidations. Return, for each invalidation of `ino`, whether it drops the pages."""
    kernel = mount.fs.cache.kernel
    sent, kernel.inodes = kernel.inodes, []
    return [data for invalidated, data in sent if invalidated == ino]


@pytest.mark.sampled(3)
@pytest.mark.parametrize("attribute", ["size", "mode"])
@pytest.mark.parametrize("watched", ["file", "directory"])
@pytest.mark.parametrize("getattr_is", ["unread", "waiting", "answered"])
async def test_the_end_of_a_watch_repeats_no_invalidation(both: Scene, attribute: str, watched: str, getattr_is: str) -> None:
    """A second invalidation would make the kernel ignore the reply to its GETATTR and use the old size or mode."""
    ino, _ = await open_file(both.one, "f0")
    await change(both.two, attribute)
    assert invalidations(both.one, ino)
    getattr_task = None if getattr_is == "unread" else eager.start(both.one.fs.attributes.ask_server(ino))
    if getattr_is == "answered":
        await getattr_task
    await end_watch(both.one, ino if watched == "file" else both.one.fs.root)
    if getattr_is == "waiting":
        await getattr_task
    assert not invalidations(both.one, ino)


@pytest.mark.sampled(3)
@pytest.mark.parametrize("attribute", ["size", "mode"])
@pytest.mark.parametrize("meanwhile", ["nothing", "getattr", "close"])
async def test_a_change_missed_after_a_watch_ended_causes_exactly_one_invalidation(
    both: Scene, attribute: str, meanwhile: str
) -> None:
    ino, opened = await open_file(both.one, "f0")
    await change(both.two, "size")
    await read(both.one.fs, ino, opened.fh)
    leader = both.harness.server.leader_state
    leader.tables.interest._table.remove_streams(leader.sessions.get(both.one.meta.session_id).stream.bit)
    invalidations(both.one, ino)
    await change(both.two, attribute)
    assert not invalidations(both.one, ino)

    async def ask() -> list[bool]:
        await both.one.fs.attributes.ask_server(ino)
        return invalidations(both.one, ino)

    getattr_task = eager.start(ask()) if meanwhile == "getattr" else None
    acknowledgement = end_watch(both.one, ino)
    if meanwhile == "close":
        await close(both.one.fs, ino, opened.fh)
        assert ino not in both.one.fs.cache.files
    await acknowledgement
    assert (await getattr_task if getattr_task else invalidations(both.one, ino)) == [attribute == "size"]
    assert not invalidations(both.one, ino), "the invalidation must not follow the new attributes"


@pytest.mark.parametrize("meanwhile", ["close", "end of the watch"])
async def test_a_late_reply_does_not_replace_attributes_revalidated_after_a_watch_ends(both: Scene, meanwhile: str) -> None:
    """The kernel would cache the stale attributes, unless an invalidation happened to overtake them."""
    ino, opened = await open_file(both.one, "f0")
    cache = both.one.fs.cache
    old, tick = cache.attrs.get(ino), cache.attrs.tick
    await change(both.two, "size")
    await end_watch(both.one, ino)
    acknowledgement = end_watch(both.one, ino)
    if meanwhile == "close":
        await acknowledgement
        await close(both.one.fs, ino, opened.fh)
    assert cache.learn(old.raw, tick).version > old.version
    await acknowledgement


async def test_a_cached_open_survives_the_removal_that_ends_the_watch(both: Scene) -> None:
    """Checks invariant L6."""
    await open_all_files(both.one)
    ino, opened = await open_file(both.one, "f0")
    unopened_ino = await both.two.ino("f1")
    use_up_credit(both)
    for name in ("f0", "f1"):
        await both.two.unlink(name)
    await until(lambda: footprint.find(both.harness.server.store, unopened_ino) is None)
    assert await read(both.one.fs, ino, opened.fh) == b"old"


async def test_an_open_file_stays_watched_while_its_own_rename_is_unanswered(both: Scene) -> None:
    await both.one.mkdir("d")
    both.one.meta.router.held.return_all()
    ino, _ = await open_file(both.one, "f0")
    await both.one.rename("f0", "d/f0")
    leader = both.harness.server.leader_state
    assert leader.tables.interest._table.of(ino).inode & leader.sessions.get(both.one.meta.session_id).stream.bit


async def test_a_mount_whose_lease_is_refused_is_still_notified_of_directory_changes(both: Scene) -> None:
    await both.two.mkdir("d")
    ino, interest = await both.one.ino("d"), both.harness.server.leader_state.tables.interest
    interest._table.include(both.one.fs.root)  # As after many other changes, only the root's watches cover `d`.
    interest._table.end_inode_watches(interest._used_bits, ino)
    interest.make_exclusive(both.one.meta.session_id, footprint.find(both.harness.server.store, ino), [], 1000, lambda _: None)
    await both.two.mkdir("d/sub")
    assert (await both.one.find("d")).fields.nlink == 3


async def test_a_listing_completes_even_if_its_watch_is_evicted_after_every_page(
    both: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    readdir = queries.QUERIES["readdir"]

    def readdir_and_evict(query, session, stream, request):
        size = readdir(query, session, stream, request)
        query.interest.evict({stream: 0})
        return size

    monkeypatch.setitem(queries.QUERIES, "readdir", readdir_and_evict)
    both.two.fs.listings._page_entries = 5
    both.two.fs.cache.dirs.forget(both.two.fs.root)
    async with asyncio.timeout(60):
        assert names(await walk(both.two.fs, both.two.fs.root, take=3)) == [b".", b"..", *map(str.encode, FILES)]


async def test_a_leaseholder_caches_no_stale_name_after_its_watch_is_evicted(both: Scene) -> None:
    await both.one.mkdir("d")
    await both.one.write("d/f", b"old")
    await both.one.sync()
    leader = both.harness.server.leader_state
    leader.tables.interest.evict({leader.sessions.get(both.one.meta.session_id).stream: 0})
    await until(lambda: not leader.tables.acknowledgements.unfinished)
    assert await both.one.find("d/f")
    await both.two.unlink("d/f")
    assert await both.one.find("d/f") is None


@pytest.mark.full
@pytest.mark.budget(full_s=30)
async def test_mounts_with_hardly_any_watches_stay_coherent(tmp_path: Path, budget: Budget) -> None:
    for seed in budget.seeds():
        async with scene(tmp_path / str(seed), watches_max=2 + seed % 8) as mounts:
            for path in ("a", "a/b", "c"):
                await mounts.one.mkdir(path)
            await asyncio.gather(
                *(change_and_check(mounts, random.Random(seed * 3 + worker), worker, 40) for worker in range(3))
            )


def test_the_index_of_children_is_bounded_and_complete() -> None:
    cache = AttrCache(limit=20)
    for ino in range(1, 1000):
        cache.put(ino, Attr(ATTR.pack(ino, *[0] * 16, 5000 + ino % 7, 0, 0, 0, 0)), cache.tick)
    assert sum(len(cache.drop_children(5000 + parent)) for parent in range(7)) <= 50
    assert len(cache) == 0
