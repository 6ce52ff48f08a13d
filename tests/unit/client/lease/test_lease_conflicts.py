"""A mount reconnects, and the service refuses one of its changes. Only that file is set aside, in full (invariants L4, L7)."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import json
import os
import stat
import time
from collections.abc import AsyncIterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from keelfs.base.errors import FsError, Refusal
from keelfs.client.data.draft import Draft, DraftPiece
from keelfs.client.data.volume_store import VolumeStore
from keelfs.client.operations import FATTR_GID, FATTR_MODE, FATTR_UID
from keelfs.core import reads
from keelfs.core.entry import RENAME_EXCHANGE
from keelfs.core.inode import acl
from keelfs.core.model import CHUNK_BYTES
from keelfs.metaserver.session import dormant
from keelfs.objects.object_store import ObjectMissing
from keelfs.objects.volume_settings import VolumeSettings
from keelfs.protos import admin_pb2
from keelfs.protos import meta_pb2 as pb
from tests.kit.client.kernel_calls import answer, close, write
from tests.kit.client.local_mount import USER
from tests.kit.logs import capture_logs
from tests.kit.waiting import until
from tests.unit.client.lease_scene import Mount, Scene, renames_directories_locally, scene

pytestmark = pytest.mark.usefixtures("long_hold")

OLD, MINE, THEIRS, OTHER = (letter * 9000 for letter in (b"o", b"m", b"t", b"x"))


@pytest.fixture
async def both(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Scene]:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setattr("keelfs.client.files.set_aside._SHARED", tmp_path / "shared")
    async with scene(tmp_path / "server", sets_aside=True) as mounts:
        for path in ("d", "e"):
            await mounts.one.mkdir(path)
        await mounts.one.write("d/f", OLD)
        await mounts.one.sync()
        yield mounts


@contextlib.asynccontextmanager
async def after_expiry(both: Scene) -> AsyncIterator[None]:
    """Expire the session of mount `one`, then run the block.

    Before that, the mount adds a file that conflicts with nothing to the same pack as its earlier changes.
    """
    await both.one.write("e/other", OTHER)
    both.one.meta.router.journal.packer.close_pack()
    await both.one.data.transfers.pack_uploader.settle()
    await both.expire_with_loss()
    yield


async def set_aside(both: Scene) -> dict[str, bytes | None]:
    """The contents of the files that were set aside, by their paths."""
    await answer(both.one.meta.drained())
    contents = {}
    for path, place in both.one.aside_files.listed.named:
        is_inside = place.startswith("/mnt/")
        contents[path] = await both.two.read(place[5:]) if is_inside else await asyncio.to_thread(Path(place).read_bytes)
    return contents


async def chmod(mount: Mount, path: str, mode: int) -> None:
    await mount.meta.change(pb.Request(setattr={"ino": await mount.ino(path), "valid": FATTR_MODE, "mode": mode}))


@pytest.mark.full
@pytest.mark.parametrize("local_change", ["rewrite", "replace"])
@pytest.mark.parametrize("remote_change", ["rewrite", "replace", "remove"])
async def test_only_the_file_that_both_mounts_have_changed_is_set_aside(
    both: Scene, local_change: str, remote_change: str
) -> None:
    async def change(mount: Mount, operation: str, data: bytes) -> None:
        if operation == "remove":
            await mount.unlink("d/f")
        else:
            await mount.write("d/f" if operation == "rewrite" else f"d/tmp-{data[0]}", data)
        if operation == "replace":
            await mount.rename(f"d/tmp-{data[0]}", "d/f")

    async with both.unlogged():
        await change(both.one, local_change, MINE)
        async with after_expiry(both):
            await change(both.two, remote_change, THEIRS)
    merges = (local_change, remote_change) == ("replace", "remove")
    assert await set_aside(both) == ({} if merges else {"d/f": MINE})
    for mount in (both.one, both.two):
        assert await mount.read("d/f") == (MINE if merges else None if remote_change == "remove" else THEIRS)
        assert await mount.read("e/other") == OTHER


@pytest.mark.full
async def test_a_remote_chmod_create_or_append_does_not_conflict_with_late_changes(both: Scene) -> None:
    await both.one.write("d/log", b"0")
    await both.one.sync()
    async with both.unlogged():
        await both.one.write("d/f", MINE)
        await both.one.write("d/log", b"1", os.O_APPEND)
        await chmod(both.one, "d", 0o700)
        async with after_expiry(both):
            await chmod(both.two, "d/f", 0o600)
            await both.two.write("d/log", b"2", os.O_APPEND)
            await both.two.take("d")
    await both.one.sync()
    assert (await both.two.read("d/f"), await both.two.read("d/log")) == (MINE, b"021")
    assert [stat.S_IMODE((await both.two.find(path)).fields.mode) for path in ("d", "d/f")] == [0o700, 0o600]


async def test_a_late_write_does_not_conflict_with_a_truncation_by_the_same_mount(both: Scene) -> None:
    journal = both.one.meta.router.journal
    both.store.open.clear()
    await both.one.write("d/f", MINE)
    await until(lambda: len(journal) == 1, "the answer to the truncation")
    async with both.unlogged():
        both.store.open.set()
        async with after_expiry(both):
            await chmod(both.two, "d/f", 0o600)
    await both.one.sync()
    assert await both.two.read("d/f") == MINE


async def test_a_late_append_does_not_hide_a_conflicting_remote_write(both: Scene) -> None:
    async with both.unlogged():
        await both.one.write("d/f", b"1", os.O_APPEND)
        await both.one.write("d/slow", OTHER)  # its pack holds the rest back until the append is applied
        both.store.open.clear()
        await both.one.write("d/f", b"mine")
        await both.expire_with_loss()
        await both.two.write("d/f", b"2", os.O_APPEND)
    state, ino = both.harness.server.store, await both.two.ino("d/f")
    await until(lambda: reads.getattr(state, ino).size == len(OLD) + 2, "the append")
    both.store.open.set()
    assert await set_aside(both) == {"d/f": b"mine"}
    assert await both.two.read("d/f") == OLD + b"21"


async def test_late_changes_of_one_mount_do_not_conflict_across_a_failover(both: Scene) -> None:
    both.store.open.clear()
    async with both.unlogged():
        await both.one.write("d/f", MINE)
        await both.expire_with_loss()
    await until(lambda: len(both.one.meta.router.journal) == 1, "the answer to the truncation")
    both.harness.fail_over()
    both.store.open.set()
    await both.one.sync()
    assert await both.two.read("d/f") == MINE


@pytest.mark.full
@pytest.mark.parametrize("remote_data", [b"", b"2"])
async def test_a_new_leader_detects_a_remote_append_that_preceded_a_late_append(both: Scene, remote_data: bytes) -> None:
    journal = both.one.meta.router.journal
    both.store.open.clear()
    with pytest.MonkeyPatch.context() as patch:  # the append does not see the version that the truncation gets
        patch.setattr(both.one.meta.session, "next_frame", lambda due: None)
        await both.one.write("d/f", b"")
        await both.one.write("d/f", MINE, os.O_APPEND)
    append = journal.last
    journal.reached(append)
    await until(lambda: len(journal) == 1, "the answer to the truncation")
    async with both.unlogged():
        both.store.open.set()
        await both.one.data.transfers.pack_uploader.settle()
        both.store.open.clear()
        await both.one.write("d/slow", OTHER)  # its pack holds the rest back
        await both.one.write("d/f", b"mine")
        await both.expire_with_loss()
        if remote_data:
            await both.two.write("d/f", remote_data, os.O_APPEND)
    await until(lambda: journal.has_answers(append), "the answer to the append")
    both.harness.fail_over()
    both.store.open.set()
    assert await set_aside(both) == ({"d/f": b"mine"} if remote_data else {})
    assert await both.two.read("d/f") == (remote_data + MINE if remote_data else b"mine")


@pytest.mark.full
@pytest.mark.parametrize("flags", [os.O_TRUNC, os.O_APPEND])
async def test_a_file_created_by_late_changes_can_be_unlinked_after_a_failover(
    both: Scene, flags: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    journal = both.one.meta.router.journal
    async with both.unlogged():
        await both.one.write("d/new", b"0")
        await both.one.write("d/new", b"1", flags)
        last_write = journal.last
        both.store.open.clear()
        await both.one.write("d/slow", OTHER)  # its pack holds the rest back
        await both.one.unlink("d/new")
        await both.expire_with_loss()
        monkeypatch.setattr("keelfs.metaserver.replica.writes._by_volume", one_entry_each)
    await until(lambda: journal.has_answers(last_write), "the answers")
    both.harness.fail_over()
    both.store.open.set()
    await both.one.sync()
    assert await both.two.read("d/new") is None


def one_entry_each(batch: list[Any], _: object) -> list[tuple[int, list[Any]]]:
    return [(waiting.volume, [waiting]) for waiting in batch]


async def test_a_failover_between_two_late_commits_sets_nothing_aside(both: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    fs, session, failovers = both.one.fs, both.one.meta.session, [both.harness.fail_over]
    ino, take = (await both.two.find("d/f")).ino, session.take  # this ends the lease

    def fail_over_after_a_commit(responses: Any, now_s: float = 0.0) -> None:
        take(responses, now_s)
        if failovers and reads.getattr(both.harness.server.store, ino).size > len(OLD):
            failovers.pop()()

    opened = await answer(fs.io.open(ino, os.O_WRONLY, USER))
    monkeypatch.setattr("keelfs.client.session.slice_service.COMMIT_SLICES_MAX", 1)
    monkeypatch.setattr(session, "_limits", replace(session._limits, in_flight_requests=1))
    monkeypatch.setattr(session, "take", fail_over_after_a_commit)
    async with both.unlogged():
        for chunk in (1, 2):
            await write(fs, ino, opened.fh, chunk * CHUNK_BYTES, MINE)
        await both.expire_with_loss()
    await close(fs, ino, opened.fh)
    assert (await set_aside(both), failovers) == ({}, [])
    assert (await both.two.find("d/f")).fields.size == 2 * CHUNK_BYTES + len(MINE)


async def test_a_late_chmod_does_not_undo_a_newer_one(both: Scene) -> None:
    async with both.unlogged():
        await both.one.write("d/f", MINE)
        await chmod(both.one, "d/f", 0o666)
        async with after_expiry(both):
            await chmod(both.two, "d/f", 0o600)
    assert await set_aside(both) == {}
    assert (stat.S_IMODE((await both.two.find("d/f")).fields.mode), await both.two.read("d/f")) == (0o600, MINE)


@pytest.mark.parametrize("change", ["chmod", "rename", "link"])
async def test_a_dropped_change_fails_an_fsync_of_its_directory_even_after_another_fsync(both: Scene, change: str) -> None:
    await both.one.mkdir("to")
    await both.one.sync()
    directory = await both.one.ino("to" if change == "link" else "d")
    async with both.unlogged():
        await (chmod(both.one, "d/f", 0o666) if change == "chmod" else getattr(both.one, change)("d/f", "to/g"))
        async with after_expiry(both):
            await both.two.unlink("d/f")
            await both.two.write("to/g", THEIRS)
    for ino in (0, directory):
        with pytest.raises(FsError, match="EIO"):
            await answer(both.one.meta.settled(ino))


@pytest.mark.sampled(3)
@pytest.mark.parametrize("is_on_disk", [False, True])
@pytest.mark.parametrize("flaw", ["", "mixed", "cut", "unreadable"])
async def test_a_copy_that_may_differ_from_what_was_written_says_so_in_its_name(
    both: Scene, monkeypatch: pytest.MonkeyPatch, flaw: str, is_on_disk: bool
) -> None:
    async def fail(*_: object) -> bytes:
        raise FsError(errno.EIO, "the store is away")

    aside_files, attr = both.one.aside_files, await both.one.find("d/f")
    await both.two.write("d/f", b"" if flaw == "cut" else THEIRS)
    draft, start = await aside_files.draft(attr, "refused", len(OLD)), 10 * (flaw in ("mixed", "cut"))
    read = fail if flaw == "unreadable" else lambda _, length: asyncio.sleep(0, MINE[:length])
    draft.put(start, len(OLD), [DraftPiece(start, len(OLD), 0, read)])
    if is_on_disk:
        monkeypatch.setattr(aside_files, "_to_volume", fail)
    await aside_files.keep(draft, await both.one.place("d/f"), aside_files.names(), aside_files.names(), None)
    ((_, place),) = aside_files.listed.named
    assert place.endswith(".partial") == bool(flaw)
    assert ((await set_aside(both))["d/f"] == MINE) == (not flaw)


async def test_name_conflicts_are_set_aside_logged_and_reported_by_fsync(both: Scene) -> None:
    with capture_logs() as logs:
        async with both.unlogged():
            await both.one.write("d/new", MINE)
            await both.one.mkdir("d/sub")
            await both.one.write("d/sub/below", OLD)
            await both.one.write("d/tmp", OTHER)
            await both.one.rename("d/tmp", "d/free")
            async with after_expiry(both):
                for name in ("new", "sub", "tmp"):
                    await both.two.write(f"d/{name}", THEIRS)
        with pytest.raises(FsError, match="EIO"):
            await both.one.sync()
    places = dict(both.one.aside_files.listed.named)
    assert list(places) == ["d/new", "d/sub", "d/sub/below"]
    assert [await both.two.read(places[path][5:]) for path in ("d/new", "d/sub/below")] == [MINE, OLD]
    assert [await both.one.read(f"d/{name}") for name in ("new", "tmp", "free")] == [THEIRS, THEIRS, OTHER]
    assert any(event["event"].startswith(f"set aside d/new as {places['d/new']}: ") for event in logs)


async def test_files_of_a_removed_directory_are_set_aside_in_a_private_directory(both: Scene) -> None:
    async with both.unlogged():
        await both.one.write("d/f", MINE)
        await both.one.write("d/new", OLD)
        async with after_expiry(both):
            await both.two.unlink("d/f")
            await answer(both.two.fs.names.rmdir(both.two.fs.root, b"d", USER))
    assert await set_aside(both) == {"d/f": MINE, "d/new": OLD}
    places = {path: (await both.two.find(place.split("/")[2])).fields for path, place in both.one.aside_files.listed.named}
    mode_and_owner = {path: (stat.S_IMODE(fields.mode), fields.uid) for path, fields in places.items()}
    assert mode_and_owner == {"d/f": (0o700, os.geteuid()), "d/new": (0o700, USER.uid)}, (
        "an owner may have had no way to the file"
    )


async def may_read(mount: Mount, path: str, uid: int, gid: int) -> bool:
    cred, names = pb.Cred(uid=uid, gid=gid), path.split("/")
    try:
        for end in range(1, len(names) + 1):
            ino, mask = await mount.ino("/".join(names[:end])), os.R_OK if end == len(names) else os.X_OK
            await mount.meta.read(pb.Request(access=pb.Access(ino=ino, mask=mask, cred=cred)))
    except FsError as error:
        if error.errno != errno.EACCES:
            raise
        return False
    return True


@pytest.mark.full
@pytest.mark.parametrize("barrier", ["ACL", "default ACL", "setgid", "chmod", "chown", "move"])
async def test_a_set_aside_copy_is_no_more_readable_than_the_original(both: Scene, barrier: str) -> None:
    leaseholder, other_mount, path, stranger = both.one, both.two, "d/f", (2000, 2000)

    async def set_acl(path: str, name: bytes, uid: int) -> None:
        entries = [(acl.USER_OBJ, 7), (acl.USER, 7, uid), (acl.GROUP_OBJ, 0), (acl.MASK, 7), (acl.OTHER, 0)]
        value = acl.encode(tuple(acl.AclEntry(*entry) for entry in entries))
        await leaseholder.meta.change(pb.Request(setxattr={"ino": await leaseholder.ino(path), "name": name, "value": value}))

    async def chown(mount: Mount, path: str, uid: int, gid: int) -> None:
        change = {"ino": await mount.ino(path), "valid": FATTR_UID | FATTR_GID, "uid": uid, "gid": gid}
        await mount.meta.change(pb.Request(setattr=change))

    await chmod(leaseholder, "d/f", 0o644 if barrier == "chmod" else 0o640)
    if barrier == "ACL":
        await set_acl("d/f", acl.ACCESS, 3000)
        stranger = (2000, USER.gid)
    elif barrier == "default ACL":
        await set_acl("d", acl.DEFAULT, 2000)
    elif barrier == "setgid":
        await chown(leaseholder, "d", USER.uid, 2000)
        await chmod(leaseholder, "d", 0o2755)
    elif barrier in ("chown", "move"):
        stranger = (USER.uid, 2000)
    await leaseholder.sync()
    async with both.unlogged():
        await leaseholder.write("d/f", b"mine", 0)
        async with after_expiry(both):
            await other_mount.write("d/f", THEIRS)
            if barrier == "chmod":
                await chmod(other_mount, "d/f", 0o600)
            elif barrier == "chown":
                await chown(other_mount, "d/f", 3000, 3000)
            elif barrier == "move":
                await other_mount.mkdir("closed")
                await chmod(other_mount, "closed", 0o700)
                await chown(other_mount, "closed", 3000, 3000)
                await other_mount.rename("d/f", path := "closed/f")
    assert await set_aside(both) == {"d/f": b"mine" + THEIRS[4:]}
    assert not await may_read(other_mount, path, *stranger)
    assert not await may_read(other_mount, leaseholder.aside_files.listed.named[0].place[5:], *stranger)


@pytest.mark.full
@pytest.mark.parametrize("restricted", ["d/sub/f", "d/sub"])
@pytest.mark.parametrize("operation", ["move", "chmod"])
async def test_data_written_after_a_refused_access_restriction_stays_private(
    both: Scene, operation: str, restricted: str
) -> None:
    leaseholder, other_mount = both.one, both.two
    renames_directories_locally(leaseholder)
    for path in ("d/sub", "d/private"):
        await leaseholder.mkdir(path)
    await leaseholder.write("d/sub/f", OLD)
    await chmod(leaseholder, "d/private", 0o700)
    await leaseholder.sync()
    async with both.unlogged():
        if operation == "move":
            await leaseholder.rename(restricted, "d/private/x")
        else:
            await chmod(leaseholder, restricted, 0o700)
        await leaseholder.write(
            path := "d/sub/f".replace(restricted, "d/private/x" if operation == "move" else restricted), MINE
        )
        async with after_expiry(both):
            if operation == "move":
                await answer(other_mount.fs.names.rmdir(*await other_mount.place("d/private"), USER))
            else:
                await chmod(other_mount, restricted, 0o775)
    await answer(leaseholder.meta.drained())
    assert await other_mount.read("d/sub/f") == OLD
    place = dict(leaseholder.aside_files.listed.named)[path].removeprefix("/mnt/")
    assert await other_mount.read(place) == MINE
    assert not await may_read(other_mount, place, 2000, 2000)


@pytest.mark.parametrize("operation", ["rename", "link", "copy"])
async def test_a_file_is_not_moved_or_copied_into_a_directory_whose_chmod_was_refused(both: Scene, operation: str) -> None:
    leaseholder, journal = both.one, both.one.meta.router.journal
    await leaseholder.mkdir("d/sub")
    await leaseholder.write("d/large", OLD * 200)
    await leaseholder.sync()
    async with both.unlogged():
        await chmod(leaseholder, "d/sub", 0o700)
        arrive = {"rename": leaseholder.rename, "link": leaseholder.link, "copy": partial(copy, leaseholder)}[operation]
        arriving = asyncio.ensure_future(arrive("d/large", "d/sub/x"))  # only the copy waits for the service
        await until(lambda: arriving.done() or journal._following or any(change.answer for change in journal._queue))
        async with after_expiry(both):
            await chmod(both.two, "d/sub", 0o775)
    with pytest.raises(FsError, match="set aside") if operation == "copy" else contextlib.nullcontext():
        await arriving
    await answer(leaseholder.meta.drained())
    assert await both.two.read("d/large") == OLD * 200
    assert await both.two.find("d/sub/x") is None or not await both.two.read("d/sub/x")


@pytest.mark.full
@pytest.mark.parametrize("case", ["move in", "exchange", "chmod below", "move out", "move above", "chmod above", "deep"])
async def test_changes_that_rely_on_a_refused_chmod_are_not_applied(
    both: Scene, monkeypatch: pytest.MonkeyPatch, case: str
) -> None:
    """Other users must never be able to read the secret, which either starts in a private directory or is written later."""
    leaseholder, other_mount, secret = both.one, both.two, "d/p/private/in/s"
    renames_directories_locally(leaseholder)
    for path in ("d/p", "d/p/private", "d/p/private/in", "d/p/public", "d/private"):
        await leaseholder.mkdir(path)
    for path, data in ((secret, MINE), ("d/private/s", MINE), ("d/p/public/s", OLD)):
        await leaseholder.write(path, data)
    for path in ("d/p/private", "d/private"):
        await chmod(leaseholder, path, 0o700)
    await leaseholder.sync()
    restricted, place, dependent_change = {
        "move in": ("d/p", "d/p/public/x", partial(leaseholder.rename, secret, "d/p/public/x")),
        "exchange": ("d/p", "d/p/public/s", partial(leaseholder.rename, "d/p/public/s", "d/private/s", RENAME_EXCHANGE)),
        "chmod below": ("d/p", secret, partial(chmod, leaseholder, "d/p/private", 0o755)),
        "move out": (secret, "d/x", partial(leaseholder.rename, secret, "d/x")),
        "move above": (secret, "d/x/s", partial(leaseholder.rename, "d/p/private/in", "d/x")),
        "chmod above": (secret, secret, partial(chmod, leaseholder, "d/p/private", 0o755)),
        "deep": ("d/p", "d/p/public/s", partial(leaseholder.write, "d/p/public/s", MINE)),
    }[case]
    if case == "deep":  # as after a takeover
        monkeypatch.setattr(leaseholder.aside_files, "names", dict)
    async with both.unlogged():
        await chmod(leaseholder, restricted, 0o700)
        await dependent_change()
        async with after_expiry(both):
            await chmod(other_mount, restricted, 0o775)
    await answer(leaseholder.meta.drained())
    assert await other_mount.find(place.removesuffix("/s")) is None or not (
        await other_mount.read(place) == MINE and await may_read(other_mount, place, 2000, 2000)
    )
    if case == "deep":
        assert await set_aside(both) == {place: MINE}


@pytest.mark.full
@pytest.mark.parametrize("path", ["e/f", "e", "d/f"])
async def test_a_waiting_change_fails_only_below_a_refused_chmod_even_if_its_path_is_unknown(
    both: Scene, monkeypatch: pytest.MonkeyPatch, path: str
) -> None:
    leaseholder = both.one
    await leaseholder.write("e/f", OLD)
    ino = await leaseholder.ino(path)
    leaseholder.meta.router.held.hand_over((ino,))
    await leaseholder.sync()
    monkeypatch.setattr(leaseholder.aside_files, "names", dict)
    async with both.unlogged():
        await chmod(leaseholder, "d", 0o700)
        waiting = leaseholder.meta.change(pb.Request(setattr={"ino": ino, "valid": FATTR_MODE, "mode": 0o750}))
        await both.expire_with_loss()
        await chmod(both.two, "d", 0o775)
    with pytest.raises(FsError, match="set aside") if path == "d/f" else contextlib.nullcontext():
        await waiting


async def test_a_late_chmod_that_narrows_access_is_applied_even_if_an_earlier_one_is_refused(both: Scene) -> None:
    async with both.unlogged():
        await chmod(both.one, "d/f", 0o600)
        await chmod(both.one, "d", 0o750)
        async with after_expiry(both):
            await chmod(both.two, "d/f", 0o664)
    await answer(both.one.meta.drained())
    assert stat.S_IMODE((await both.two.find("d")).fields.mode) == 0o750


async def test_buffered_data_that_relies_on_a_refused_chmod_is_set_aside(both: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    """The session does not expire, so only the replay can prevent a later commit of the data."""
    leaseholder, journal = both.one, both.one.meta.router.journal
    await leaseholder.take("d")
    ino, write_back = await leaseholder.ino("d/f"), leaseholder.meta.sender.write_back
    fh = (await answer(leaseholder.fs.io.open(ino, os.O_RDWR, USER))).fh
    await leaseholder.sync()

    def refuse_chmod(request: pb.Request) -> asyncio.Future[pb.Response]:
        if not request.HasField("setattr"):
            return write_back(request)
        refused = asyncio.get_running_loop().create_future()
        refused.set_exception(Refusal(errno.EPERM, "refused"))
        return refused

    monkeypatch.setattr(leaseholder.meta.sender, "write_back", refuse_chmod)
    await write(leaseholder.fs, ino, fh, 0, MINE)
    async with both.unlogged():
        await chmod(leaseholder, "d/f", 0o600)
        await both.fail_over()
    await until(lambda: journal.losses.replays)
    with pytest.raises(FsError):
        await close(leaseholder.fs, ino, fh)
    leaseholder.fs.locks.release(ino, fh)
    assert await set_aside(both) == {"d/f": MINE}
    assert await both.two.read("d/f") == OLD


async def test_failing_an_already_cancelled_request_does_not_raise(both: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    """The request was queued behind the journal. An exception would abort the replay that sends it, and leave the journal
    stopped.
    """
    sender, cancelled = both.one.meta.sender, asyncio.get_running_loop().create_future()
    cancelled.cancel()
    with monkeypatch.context() as patch:
        patch.setattr(sender, "error", FsError(errno.EACCES, "denied"))
        assert sender.send(pb.Request(setattr={"ino": 2}), change=True, answer=cancelled).cancelled()


async def test_setting_a_file_aside_fetches_its_path_from_the_service_if_unknown(
    both: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A mount does not know the paths after a takeover."""
    monkeypatch.setattr(both.one.aside_files, "names", dict)
    both.one.meta.router.state.names.clear()
    async with both.unlogged():
        await both.one.write("d/f", MINE)
        async with after_expiry(both):
            await both.two.write("d/f", THEIRS)
    assert await set_aside(both) == {"d/f": MINE}


@pytest.mark.full
@pytest.mark.parametrize("operation", ["rename", "link", "link and unlink"])
async def test_a_file_that_could_not_be_moved_away_is_not_replaced(both: Scene, operation: str) -> None:
    await both.one.mkdir("d/archive")
    await both.one.sync()
    async with both.unlogged():
        await (both.one.rename if operation == "rename" else both.one.link)("d/f", "d/archive/f")
        if operation == "link and unlink":
            await both.one.unlink("d/f")
        await both.one.write("d/tmp", MINE)
        await both.one.rename("d/tmp", "d/f")
        async with after_expiry(both):
            await answer(both.two.fs.names.rmdir(*await both.two.place("d/archive"), USER))
    assert await set_aside(both) == {"d/archive/f": OLD, "d/f": MINE}


@pytest.mark.parametrize("names", [("d/tmp", "d/f"), ("d/f", "d/tmp")])
async def test_the_unlink_after_a_refused_exchange_does_not_remove_the_new_file(both: Scene, names: tuple[str, str]) -> None:
    async with both.unlogged():
        await both.one.write("d/tmp", MINE)
        await both.one.rename(*names, RENAME_EXCHANGE)
        await both.one.unlink("d/tmp")
        async with after_expiry(both):
            await both.two.unlink("d/f")
    assert await set_aside(both) == {"d/f": MINE}


async def test_a_late_rename_does_not_replace_the_file_that_it_meant_to_move(both: Scene) -> None:
    """Another mount has swapped the two names, so both still resolve to inodes that the rename expects."""
    await both.one.write("d/next", MINE)
    await both.one.sync()
    async with both.unlogged():
        await both.one.rename("d/next", "d/f")
        async with after_expiry(both):
            await both.two.rename("d/next", "d/f", RENAME_EXCHANGE)
            await both.two.write("d/f", THEIRS)
    await answer(both.one.meta.drained())
    assert (await both.two.read("d/f"), await both.two.read("d/next")) == (THEIRS, OLD)
    assert both.one.meta.router.journal.losses.replays


async def copy(mount: Mount, path: str, target: str) -> None:
    """Copy a file with copy_file_range, as `cp` does."""
    fs, source = mount.fs, await mount.ino(path)
    reading = await answer(fs.io.open(source, os.O_RDONLY, USER))
    attr, opened = await answer(fs.io.create(*await mount.place(target), 0o644, 0, os.O_WRONLY, USER))
    await fs.io.copy_range(source, reading.fh, 0, attr.ino, opened.fh, 0, 1 << 30, USER)
    await close(fs, attr.ino, opened.fh)
    await close(fs, source, reading.fh)


@pytest.mark.full
@pytest.mark.parametrize("remote_change", ["rewrite", "truncate", "remove"])
async def test_a_late_copy_keeps_its_contents_whatever_happens_to_its_source(both: Scene, remote_change: str) -> None:
    async with both.unlogged():
        await copy(both.one, "d/f", "e/copy")
        async with after_expiry(both):
            await (
                both.two.unlink("d/f")
                if remote_change == "remove"
                else both.two.write("d/f", THEIRS * (remote_change == "rewrite"))
            )
    await both.one.sync()
    assert await both.two.read("e/copy") == OLD


async def test_a_large_copy_shares_the_source_slices_and_is_committed_before_it_returns(both: Scene) -> None:
    await both.one.write("d/large", OLD * 200)
    await copy(both.one, "d/large", "e/copy")
    state, root = both.harness.server.store, both.one.fs.root
    source, target = (reads.read_slices(state, reads.resolve(state, root, path).ino, 0, 1) for path in (b"d/large", b"e/copy"))
    assert source.chunks == target.chunks != {}


@pytest.mark.full
async def test_a_close_that_waits_for_its_commit_reports_the_refusal(both: Scene) -> None:
    fs, ino = both.one.fs, await both.one.ino("d/f")
    async with both.away():
        opened = await answer(fs.io.open(ino, os.O_WRONLY, USER))
        await write(fs, ino, opened.fh, 0, MINE * 200)
        await both.one.data.store()
        closing = asyncio.ensure_future(close(fs, ino, opened.fh))
        await both.expire_with_loss()
        assert not closing.done()
        await both.two.write("d/f", THEIRS)
    with pytest.raises(FsError, match="EIO"):
        await closing


async def test_a_write_after_the_clock_was_set_back_is_not_overwritten(both: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    async with both.unlogged():
        with monkeypatch.context() as patch:
            patch.setattr(type(both.one.meta.time), "now_ns", lambda _: time.time_ns() + 300 * 10**9)
            await both.one.write("d/f", MINE)
        async with after_expiry(both):
            await both.two.write("d/f", THEIRS)
    assert await set_aside(both) == {"d/f": MINE}
    assert (await both.two.read("d/f"), await both.two.read("e/other")) == (THEIRS, OTHER)


async def test_a_closed_file_replaces_the_old_one_although_a_quota_was_set_meanwhile(both: Scene) -> None:
    async with both.unlogged():
        await both.one.write("d/tmp", MINE * 10)
        await both.one.rename("d/tmp", "d/f")
        async with after_expiry(both):
            await both.limit("d", bytes=40_000)
    assert await set_aside(both) == {}
    assert (await both.two.read("d/f"), await both.two.read("e/other")) == (MINE * 10, OTHER)


async def test_a_copy_that_does_not_fit_in_the_volume_is_set_aside_on_local_disk(both: Scene) -> None:
    async with both.unlogged():
        await both.one.write("d/f", MINE * 10)
        async with after_expiry(both):
            await both.two.write("d/f", THEIRS)
            await both.two.sync()
            await both.limit("", bytes=60_000)
    assert await set_aside(both) == {"d/f": MINE * 10}
    place = Path(both.one.aside_files.listed.named[0].place)
    assert not place.is_relative_to("/mnt")
    assert not place.parent.stat().st_mode & 0o066


async def test_the_changes_of_a_closed_session_are_set_aside(both: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    async with both.unlogged():
        await both.one.write("d/f", MINE)
        async with after_expiry(both):
            monkeypatch.setattr(dormant, "KEPT_S", -1)
            await both.harness.server.leader_state.sessions.sweep()
    assert await set_aside(both) == {"d/f": MINE, "e/other": OTHER}


async def test_a_mount_that_missed_a_store_move_sets_aside_its_data_in_the_old_store(both: Scene, tmp_path: Path) -> None:
    async with both.unlogged(), both.harness.admin_stub() as stub:
        await both.one.write("d/f", MINE)
        async with after_expiry(both):
            for changes in ({"store": f"file://{tmp_path}/new", "far_store": f"file://{tmp_path}/old"}, {"far_store": ""}):
                assert both.harness.server.leader_state.sessions.dormant
                await stub.SetVolume(admin_pb2.SetVolumeRequest(name="vol", settings_json=json.dumps(changes)))
    assert await set_aside(both) == {"d/f": MINE, "e/other": OTHER}


async def test_data_written_to_the_old_store_is_set_aside_if_a_mount_wakes_as_the_move_ends(
    both: Scene, tmp_path: Path
) -> None:
    async def change(**changes: object) -> Any:
        changed = await stub.SetVolume(admin_pb2.SetVolumeRequest(name="vol", settings_json=json.dumps(changes)))
        return json.loads(changed.settings_json)

    async with both.unlogged(), both.harness.admin_stub() as stub:
        await both.one.write("d/new", MINE)
        async with after_expiry(both):
            moving = await change(store=f"file://{tmp_path}/new", far_store=f"file://{tmp_path}/old")
            await change(slices_min=moving["store_since"])
    assert await set_aside(both) == {"d/new": MINE, "e/other": OTHER}


def test_a_mount_that_missed_a_store_move_still_reads_its_objects_in_the_old_store(tmp_path: Path) -> None:
    for name in ("old", "new"):
        (tmp_path / name).mkdir()
    with contextlib.closing(VolumeStore(VolumeSettings(f"file://{tmp_path}/old"))) as store:
        store.put("vol/uncommitted", [MINE])
        store.follow(VolumeSettings(f"file://{tmp_path}/new"))
        assert store.get("vol/uncommitted") == MINE
        with pytest.raises(ObjectMissing):
            store.get("vol/other")


async def test_a_change_that_has_stalled_a_leader_is_not_sent_again(both: Scene) -> None:
    session = both.one.meta.session
    async with both.unlogged():
        await both.one.write("d/new", MINE)
        await until(lambda: session.unanswered, "the batch")
        async with after_expiry(both):
            session.give_up(next(iter(session._pending)), FsError(errno.EIO, "it has stalled the leader"))
    assert await set_aside(both) == {"d/new": MINE}
    assert (await both.two.read("d/new"), await both.two.read("e/other")) == (None, OTHER)


@pytest.mark.parametrize("is_journaled", [False, True])
async def test_an_open_file_is_set_aside_with_its_written_data(both: Scene, is_journaled: bool) -> None:
    fs, ino = both.one.fs, await both.one.ino("d/f")
    async with both.unlogged():
        opened = await answer(fs.io.open(ino, os.O_RDWR | (os.O_TRUNC if is_journaled else 0), USER))
        await write(fs, ino, opened.fh, 0, MINE)
        async with after_expiry(both):
            await both.two.write("d/f", THEIRS)
    with pytest.raises(FsError, match="EIO"):
        await answer(fs.fsync(ino, opened.fh, False))
    with pytest.raises(FsError, match="EIO"):
        await write(fs, ino, opened.fh, 0, MINE)
    await fs.cache.settled()
    assert await set_aside(both) == {"d/f": MINE}
    assert await both.one.read("d/f") == await both.two.read("d/f") == THEIRS


async def test_the_draft_of_a_conflicting_file_can_be_overwritten_shifted_and_resized() -> None:
    async def read(off: int, length: int) -> bytes:
        return b"abcdefghij"[off : off + length]

    draft = Draft(None, "why", 10, [DraftPiece(0, 10, 0, read)])
    draft.put(2, 4, [DraftPiece(2, 4, 8, read)])
    draft.put(5, 6)
    draft.shift(1, -1)
    draft.shift(6, 6)
    draft.resize(14)
    assert [block async for block in draft.blocks(4)] == [(0, b"bije"), (4, b"\0g"), (12, b"hi")]
