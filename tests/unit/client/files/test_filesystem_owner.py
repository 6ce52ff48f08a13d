"""The mount repeats the kernel's ownership check, and the service verifies that the owner has not changed since."""

from __future__ import annotations

import errno
import os
from collections.abc import Awaitable

import pytest

from keelfs.client.files import permission
from keelfs.client.files.permission import CAP_CHOWN, CAP_FOWNER, CAP_FSETID
from keelfs.client.filesystem import FileSystem
from keelfs.client.operations import (
    FATTR_ATIME_NOW,
    FATTR_GID,
    FATTR_MODE,
    FATTR_MTIME,
    FATTR_MTIME_NOW,
    FATTR_UID,
    AttrChanges,
    Caller,
)
from keelfs.core.inode import acl
from keelfs.protos import meta_pb2 as pb
from tests.kit.client.kernel_calls import answer, refusal
from tests.kit.client.local_meta import ROOT, LocalMeta
from tests.kit.client.local_mount import USER, Kernel, mount

ME, OTHER, MY_GROUP = USER.uid, 3000, 50
#: The pid is above Linux's maximum, so /proc has no real entry for it.
CALLER = Caller(ME, ME, 1 << 23)
OPEN_ACL = acl.encode(tuple(acl.AclEntry(tag, 7) for tag in (acl.USER_OBJ, acl.GROUP_OBJ, acl.OTHER)))


@pytest.fixture(autouse=True)
def status(monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    """What /proc/PID/status shows of the caller."""
    fields = {"Uid": f"{ME} {ME} {ME} {ME}", "Groups": str(MY_GROUP), "CapEff": "0"}
    monkeypatch.setattr(permission, "_status_of", lambda pid: fields)
    return fields


@pytest.fixture
async def fs(meta: LocalMeta) -> FileSystem:
    """A mount that has cached the caller's file `f`."""
    meta.populate(ROOT, [b"f"])
    set_owner_and_mode(meta, ME, ME, 0o755)
    fs = mount(meta, acl=True)
    fs.attach_kernel(Kernel())
    await answer(fs.names.lookup(ROOT, b"f", CALLER))
    return fs


def set_owner_and_mode(meta: LocalMeta, uid: int, gid: int, mode: int, *, notify: bool = True) -> None:
    """Change the owner, group and mode of the file `f` as another mount would."""
    ino = meta.path(b"f").ino
    meta.foreign(setattr=pb.SetAttr(ino=ino, valid=FATTR_UID | FATTR_GID, uid=uid, gid=gid), notify=notify)
    meta.foreign(setattr=pb.SetAttr(ino=ino, valid=FATTR_MODE, mode=mode), notify=notify)


def change(fs: FileSystem, meta: LocalMeta, valid: int, mode: int = 0, uid: int = ME, gid: int = MY_GROUP) -> Awaitable[object]:
    return fs.attributes.setattr(meta.path(b"f").ino, AttrChanges(valid, mode, uid, gid, 0, 0, 5, 0), None, CALLER)


def enter_namespace(monkeypatch: pytest.MonkeyPatch, status: dict[str, str], uids: set[int], gids: set[int]) -> None:
    """Make the caller root of a user namespace that maps these IDs."""
    status["CapEff"] = f"{1 << CAP_CHOWN | 1 << CAP_FOWNER | 1 << CAP_FSETID:x}"
    monkeypatch.setattr(permission, "_maps", lambda pid, table, number: number in (uids if table == "uid_map" else gids))


@pytest.mark.parametrize("valid", [FATTR_MODE, FATTR_UID, FATTR_GID, FATTR_MTIME, FATTR_MTIME_NOW])
async def test_setattr_in_a_user_namespace_fails_after_an_unseen_remote_chown(
    fs: FileSystem, meta: LocalMeta, status: dict[str, str], monkeypatch: pytest.MonkeyPatch, valid: int
) -> None:
    enter_namespace(monkeypatch, status, {ME, ME + 1}, {ME, MY_GROUP})
    set_owner_and_mode(meta, OTHER, OTHER, 0o700, notify=False)
    before = meta.path(b"f")
    assert await refusal(change(fs, meta, valid, 0o6777, uid=ME + 1)) == errno.EPERM
    assert meta.path(b"f") == before


@pytest.mark.parametrize("removes", [False, True])
async def test_an_acl_change_fails_after_an_unseen_remote_chown(fs: FileSystem, meta: LocalMeta, removes: bool) -> None:
    ino, calls = meta.path(b"f").ino, fs.attributes
    await calls.setxattr(ino, acl.ACCESS, OPEN_ACL, 0, CALLER)
    set_owner_and_mode(meta, OTHER, OTHER, 0o700, notify=False)
    call = calls.removexattr(ino, acl.ACCESS, CALLER) if removes else calls.setxattr(ino, acl.ACCESS, OPEN_ACL, 0, CALLER)
    assert await refusal(call) == errno.EPERM


@pytest.mark.parametrize(("gid", "mode"), [(OTHER, 0o755), (MY_GROUP, 0o2755)])
async def test_a_chmod_that_races_with_a_chgrp_is_checked_again(fs: FileSystem, meta: LocalMeta, gid: int, mode: int) -> None:
    set_owner_and_mode(meta, ME, gid, 0o700, notify=False)
    await change(fs, meta, FATTR_MODE, 0o2755)
    assert meta.path(b"f").mode & 0o7777 == mode


@pytest.mark.parametrize("maps_group", [False, True])
async def test_chown_and_setgid_in_a_user_namespace_need_both_owner_and_group_to_be_mapped(
    fs: FileSystem, meta: LocalMeta, status: dict[str, str], monkeypatch: pytest.MonkeyPatch, maps_group: bool
) -> None:
    enter_namespace(monkeypatch, status, {ME, OTHER}, {ME, OTHER} if maps_group else {ME})
    set_owner_and_mode(meta, OTHER, OTHER, 0o700)
    await change(fs, meta, FATTR_MODE, 0o2755)
    assert meta.path(b"f").mode & 0o7777 == (0o2755 if maps_group else 0o755)
    if maps_group:
        await change(fs, meta, FATTR_UID)
    else:
        assert await refusal(change(fs, meta, FATTR_UID)) == errno.EPERM


async def test_a_writer_may_touch_a_file_and_clear_its_set_id_bits(fs: FileSystem, meta: LocalMeta) -> None:
    """Without KILLPRIV_V2, the kernel sends this chmod before a write."""
    set_owner_and_mode(meta, OTHER, OTHER, 0o6777)
    await change(fs, meta, FATTR_ATIME_NOW | FATTR_MTIME_NOW)
    await answer(fs.io.open(meta.path(b"f").ino, os.O_RDONLY, CALLER))
    assert await refusal(change(fs, meta, FATTR_MODE, 0o777)) == errno.EPERM
    await answer(fs.io.open(meta.path(b"f").ino, os.O_WRONLY, CALLER))
    assert await refusal(change(fs, meta, FATTR_MODE, 0o666)) == errno.EPERM
    await change(fs, meta, FATTR_MODE, 0o777)
    assert meta.path(b"f").mode & 0o7777 == 0o777


async def test_setattr_by_the_owner_sends_one_request_and_does_not_read_proc(
    fs: FileSystem, meta: LocalMeta, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(permission, "_status_of", lambda pid: pytest.fail("/proc was read"))
    before = len(meta.sent)
    await change(fs, meta, FATTR_MTIME)
    await change(fs, meta, FATTR_MODE, 0o2700)
    assert len(meta.sent) == before + 2


@pytest.mark.parametrize(("gid", "mode"), [(OTHER, 0o755), (ME, 0o2755)])
async def test_a_caller_in_a_pod_cannot_set_setgid_on_a_file_of_another_group(
    fs: FileSystem, meta: LocalMeta, status: dict[str, str], gid: int, mode: int
) -> None:
    """The mount cannot see the caller's groups, and the kernel may have checked a group that the file no longer has."""
    status.clear()
    set_owner_and_mode(meta, ME, gid, 0o700)
    await change(fs, meta, FATTR_MODE, 0o2755)
    assert meta.path(b"f").mode & 0o7777 == mode


async def test_a_caller_in_a_pod_can_set_the_setgid_bit_of_a_directory(
    fs: FileSystem, meta: LocalMeta, status: dict[str, str]
) -> None:
    """Pods share directories through a supplementary group, their fsGroup."""
    status.clear()
    directory = await answer(fs.names.mkdir(ROOT, b"d", 0o700, 0, CALLER))
    changes = AttrChanges(FATTR_MODE | FATTR_GID, 0o2770, ME, MY_GROUP, 0, 0, 0, 0)
    await fs.attributes.setattr(directory.ino, changes, None, CALLER)
    assert meta.path(b"d").mode & 0o7777 == 0o2770
